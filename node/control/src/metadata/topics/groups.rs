//! The admin API for consumer groups.

use std::collections::BTreeMap;

use weft_api::records::group;
use weft_api::{checks, error};
use weft_cluster_base::Feature;
use weft_cluster_base::caller::{ANONYMOUS, Caller};
use weft_cluster_base::filter::Filter;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::flow;
use weft_cluster_registry::access::{GroupRequest, GroupUse, Resource, new_group_owner, permits};
use weft_cluster_registry::group_config::{Config, add_default_backoff};
use weft_cluster_registry::registry::{State, check_principal, names};
use weft_cluster_registry::view::ClusterView;
use weft_common::NO_GROUP_OWNER;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    ConfigureGroup, CreateGroup, DeleteGroup, FlowCounts, GroupMember, GroupRecord, GroupStat, PartitionStat, Settle,
    TopicRecord,
};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{CHANGE_TIMEOUT, Stats, TopicAdmin, unexpected, unknown_topic};

impl TopicAdmin {
    /// Lists the groups of a topic or a namespace, sorted by topic and name.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`.
    pub fn groups<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ListGroupsRequest,
    ) -> BoxFuture<'a, Result<Vec<v1::Group>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::ListGroupsRequest { namespace, topic, .. } = request;
            checks::name("namespace", names::namespace_or_default(&namespace))?;
            if !topic.is_empty() {
                checks::topic(&namespace, &topic)?;
            }
            self.store.check_namespace(caller, &namespace)?;
            let registry = self.store.newest().await;
            let topics: Vec<&TopicRecord> = if topic.is_empty() {
                registry.topics(&namespace).collect()
            } else {
                vec![registry.topic(&namespace, &topic).ok_or_else(|| unknown_topic(&namespace, &topic))?]
            };
            let of = |topic: &&TopicRecord| {
                registry.groups_of(TopicId(topic.id)).map(|record| group(record, topic)).collect::<Vec<_>>()
            };
            Ok(topics.iter().flat_map(of).collect())
        })
    }

    /// Returns a group with its cursors and members.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `UNKNOWN_TOPIC` or `UNKNOWN_GROUP`.
    pub fn describe_group<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DescribeGroupRequest,
    ) -> BoxFuture<'a, Result<v1::GroupDescription, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::DescribeGroupRequest { topic, namespace, group } = request;
            self.store.check_topic(caller, &namespace, &topic)?;
            check(&namespace, &topic, &group)?;
            let registry = self.store.with(|registry| find(registry, &namespace, &topic, &group).is_ok()).await?;
            let (record, group) = find(&registry, &namespace, &topic, &group)?;
            let stats = self.stats(caller, record).await;
            Ok(described_group(&self.store.view(), group, record, &stats))
        })
    }

    /// Returns flow statistics for one group or all groups of a topic.
    ///
    /// # Errors
    /// As for `describe_group`.
    pub fn flow<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DescribeFlowRequest,
    ) -> BoxFuture<'a, Result<Vec<v1::GroupFlow>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::DescribeFlowRequest { topic, namespace, group, response_ms } = request;
            checks::topic(&namespace, &topic)?;
            self.store.check_topic(caller, &namespace, &topic)?;
            let one = (!group.is_empty()).then_some(group);
            one.iter().try_for_each(|group| checks::name("group", group))?;
            let is_there = |registry: &State| match &one {
                Some(group) => find(registry, &namespace, &topic, group).is_ok(),
                None => registry.topic(&namespace, &topic).is_some(),
            };
            let registry = self.store.with(is_there).await?;
            let record = registry.topic(&namespace, &topic).ok_or_else(|| unknown_topic(&namespace, &topic))?;
            let groups: Vec<&GroupRecord> = match &one {
                Some(group) => vec![find(&registry, &namespace, &topic, group)?.1],
                None => registry.groups_of(TopicId(record.id)).collect(),
            };
            let view = self.store.view();
            let stats = self.stats(caller, record).await;
            let flow = |group: &GroupRecord| {
                let described = described_group(&view, group, record, &stats);
                let lag = described.cursors.iter().map(|cursor| cursor.lag).sum();
                let consumers = u32::try_from(described.members.len()).unwrap_or(u32::MAX);
                let mut shards = BTreeMap::<_, Vec<FlowCounts>>::new();
                for stat in stats.values() {
                    let partition = PartitionId { topic: TopicId(record.id), index: stat.partition };
                    let measured = group_stat(stat, group).and_then(|stat| stat.flow);
                    shards.entry(view.shard_of(partition)).or_default().extend(measured);
                }
                let shards: Vec<_> = shards.into_values().collect();
                flow::report(&group.name, &shards, lag, consumers, response_ms)
            };
            Ok(groups.into_iter().map(flow).collect())
        })
    }

    /// Deletes a group and its cursors.
    ///
    /// # Errors
    /// As for `describe_group`.
    pub fn delete_group<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DeleteGroupRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::DeleteGroupRequest { topic, namespace, group } = request;
            check(&namespace, &topic, &group)?;
            let registry = self.store.with(|registry| find(registry, &namespace, &topic, &group).is_ok()).await?;
            let (record, stored) = find(&registry, &namespace, &topic, &group)?;
            self.store.check_group(caller, GroupRequest::of(record, stored, GroupUse::Manage))?;
            let delete = DeleteGroup { topic: record.id, name: group };
            self.store.change(caller, Command::DeleteGroup(delete)).await.map(drop)
        })
    }

    /// Creates a group without consumers.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`. `FAILED_PRECONDITION` if the group exists.
    pub fn create_group<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::CreateGroupRequest,
    ) -> BoxFuture<'a, Result<v1::Group, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::CreateGroupRequest { topic, namespace, group: name, start, mut settings, owner } = request;
            check(&namespace, &topic, &name)?;
            let start = checks::group_start(start)? as u32;
            checks::check_accept(settings.as_ref())?;
            let on = Resource::Topic(&namespace, &topic);
            self.store.check_group(caller, GroupRequest::to_create(on, &name))?;
            let owner = group_owner(&self.store.view(), caller, on, owner)?;
            if let Some(settings) = &mut settings {
                // A restore creates its groups paused, and must keep the filters that older releases accepted.
                if !settings.paused() {
                    checks::filter(settings.filter())?;
                }
                add_default_backoff(settings, &v1::GroupSettings::default());
            }
            let registry = self.store.read().await?;
            let record = registry.topic(&namespace, &topic).ok_or_else(|| unknown_topic(&namespace, &topic))?;
            if registry.group(TopicId(record.id), &name).is_some() {
                let message = format!(
                    "topic {topic} already has a group {name:?}: configure the group to change its settings; \
             its start position is unchanged"
                );
                return Err(error(ErrorCode::FailedPrecondition, message));
            }
            self.prepare_results(record, &name, settings.as_ref()).await?;
            let command = CreateGroup { topic: record.id, name, start, settings, ack_deadline_ms: 0, owner };
            match self.store.change(caller, Command::CreateGroup(command)).await? {
                Outcome::Group(made) => Ok(group(&made, record)),
                _ => Err(unexpected()),
            }
        })
    }

    /// Changes a group's settings.
    ///
    /// # Errors
    /// As for `describe_group`.
    pub fn configure_group<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ConfigureGroupRequest,
    ) -> BoxFuture<'a, Result<v1::Group, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::ConfigureGroupRequest { topic, namespace, group: name, mut settings, widen_only } = request;
            check(&namespace, &topic, &name)?;
            checks::check_accept(settings.as_ref())?;
            // This node's view may lack a recent change, so a comparison with the stored settings needs the current registry.
            let compares = widen_only || settings.as_ref().is_some_and(|changes| changes.max_deliveries() > 0);
            let is_usable = |registry: &State| !compares && find(registry, &namespace, &topic, &name).is_ok();
            let registry = self.store.with(is_usable).await?;
            let (record, stored) = find(&registry, &namespace, &topic, &name)?;
            let usage = if widen_only && settings.as_ref().is_some_and(is_declaration) {
                GroupUse::Join
            } else {
                GroupUse::Manage
            };
            self.store.check_group(caller, GroupRequest::of(record, stored, usage))?;
            let stored = stored.settings.clone().unwrap_or_default();
            if let Some(changes) = &mut settings {
                if changes.filter != stored.filter {
                    checks::filter(changes.filter())?;
                }
                if widen_only {
                    widen(changes, &stored)?;
                }
                add_default_backoff(changes, &stored);
            }
            self.prepare_results(record, &name, settings.as_ref()).await?;
            let command = ConfigureGroup { topic: record.id, name, settings };
            match self.store.change(caller, Command::ConfigureGroup(command)).await? {
                Outcome::Group(changed) => Ok(group(&changed, record)),
                _ => Err(unexpected()),
            }
        })
    }

    /// Skips, retries, dead-letters or redelivers events for a group, or retries its dead letters. Returns the number of events affected.
    ///
    /// # Errors
    /// As for `describe_group`, and errors from the partition leaders.
    pub fn settle<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SettleEventsRequest,
    ) -> BoxFuture<'a, Result<u64, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::SettleEventsRequest { topic, namespace, group, .. } = &request;
            check(namespace, topic, group)?;
            let registry = self.store.with(|registry| find(registry, namespace, topic, group).is_ok()).await?;
            let (topic, group) = find(&registry, namespace, topic, group)?;
            self.store.check_group(caller, GroupRequest::of(topic, group, GroupUse::Manage))?;
            if request.settlement() == v1::Settlement::RetryParked {
                return self.retry_parked(caller, topic, group, &request).await;
            }
            let settlement = checks::settle_events(&request, topic.partitions)?;
            let mut partitions = BTreeMap::<u32, Vec<v1::AckedRange>>::new();
            for v1::OffsetRange { partition, first, last, .. } in request.ranges {
                partitions.entry(partition).or_default().push(v1::AckedRange { first, last });
            }
            let mut events = 0;
            for (index, ranges) in partitions {
                let settle = Settle {
                    topic: topic.id,
                    partition: index,
                    group: group.id,
                    ranges,
                    settlement: settlement.into(),
                    ..Settle::default()
                };
                let partition = PartitionId { topic: TopicId(topic.id), index };
                events += self.owners.settle(caller, partition, settle, CHANGE_TIMEOUT).await?;
            }
            Ok(events)
        })
    }
}

/// Returns the owner of a new group. Only an administrator of the topic can choose it, as a restore does.
fn group_owner(view: &ClusterView, caller: &Caller, topic: Resource<'_>, chosen: String) -> Result<String, v1::Error> {
    if chosen.is_empty()
        || !view.registry.supports(Feature::GroupOwners)
        || !permits(view, caller, Permission::Admin, topic)
    {
        return Ok(new_group_owner(view, caller));
    }
    if chosen == NO_GROUP_OWNER {
        return Ok(String::new());
    }
    if chosen != ANONYMOUS {
        check_principal(&chosen)?;
    }
    Ok(chosen)
}

/// Whether a change has only the settings that a worker declares when it joins. Widening those discards no event.
fn is_declaration(changes: &v1::GroupSettings) -> bool {
    v1::GroupSettings { filter: None, ack_deadline_ms: None, ..changes.clone() } == v1::GroupSettings::default()
}

pub(super) fn check(namespace: &str, topic: &str, group: &str) -> Result<(), v1::Error> {
    checks::topic(namespace, topic)?;
    checks::name("group", group)
}

pub(super) fn find<'a>(
    registry: &'a State,
    namespace: &str,
    topic: &str,
    group: &str,
) -> Result<(&'a TopicRecord, &'a GroupRecord), v1::Error> {
    let record = registry.topic(namespace, topic).ok_or_else(|| unknown_topic(namespace, topic))?;
    let unknown = || error(ErrorCode::UnknownGroup, format!("topic {topic} has no group {group:?}"));
    Ok((record, registry.group(TopicId(record.id), group).ok_or_else(unknown)?))
}

/// Converts a connected subscriber to its API type.
pub(super) fn subscriber(view: &ClusterView, member: &GroupMember) -> v1::GroupMember {
    v1::GroupMember {
        id: member.consumer,
        node: view.name_of(NodeId(member.node)),
        address: member.address.clone(),
        principal: member.principal.clone(),
        name: member.name.clone(),
    }
}

/// Returns a group's statistics in one partition.
pub(super) fn group_stat<'a>(stat: &'a PartitionStat, group: &GroupRecord) -> Option<&'a GroupStat> {
    // A partition lists its groups by ID. A scan for each of 1,000 groups in 1,024 partitions would take seconds.
    stat.groups.get(stat.groups.binary_search_by_key(&group.id, |it| it.group).ok()?)
}

/// Describes a group with its cursors and members, from the leaders that have responded.
pub(super) fn described_group(
    view: &ClusterView,
    record: &GroupRecord,
    topic: &TopicRecord,
    stats: &Stats,
) -> v1::GroupDescription {
    let of_group = stats.values().filter_map(|stat| Some((stat, group_stat(stat, record)?)));
    let cursors = of_group.clone().map(|(stat, cursor)| {
        let lag = stat.end_offset.saturating_sub(cursor.acked_below).saturating_sub(cursor.acked_above);
        let partition = stat.partition;
        let acked_below = cursor.acked_below;
        let end_offset = stat.end_offset;
        let acked = cursor.acked.clone();
        let retrying = cursor.retrying;
        let expired = cursor.expired;
        let missed = cursor.missed;
        let in_flight = cursor.flow.map_or(0, |flow| flow.in_flight);
        v1::GroupCursor { partition, acked_below, lag, end_offset, acked, retrying, expired, missed, in_flight }
    });
    let groups = of_group.map(|(_, group)| group);
    let failing = groups.clone().filter_map(|group| group.failing).max_by_key(|event| event.failures);
    // A consumer is connected to every shard leader, so deduplicate by ID.
    let members: BTreeMap<u64, &GroupMember> =
        groups.flat_map(|group| &group.members).map(|member| (member.consumer, member)).collect();
    let members = members.into_values().map(|member| subscriber(view, member));
    v1::GroupDescription {
        name: record.name.clone(),
        cursors: cursors.collect(),
        group: Some(group(record, topic)),
        members: members.collect(),
        failing,
    }
}

/// Adjusts the changes so that the group skips no event that either filter matches, and redelivers none sooner.
fn widen(changes: &mut v1::GroupSettings, stored: &v1::GroupSettings) -> Result<(), v1::Error> {
    match (Filter::of(changes), Filter::of(stored).unwrap_or_default()) {
        (Ok(None) | Err(_), _) => {}
        (Ok(Some(declared)), Some(stored)) if declared.covers(&stored) => {}
        (Ok(Some(declared)), Some(stored)) if !stored.covers(&declared) => {
            let union = declared.union(&stored).ok_or_else(|| {
                let message = format!(
                    "the filter `{declared}` cannot be combined with the group's filter `{stored}`, which would skip some of its \
                     events; change the group's filter with `weft group configure`"
                );
                error(ErrorCode::InvalidArgument, message)
            })?;
            changes.filter = Some(union.to_string());
        }
        (Ok(Some(_)), _) => changes.filter = None,
    }
    if Config::of(changes).ack_deadline < Config::of(stored).ack_deadline {
        changes.ack_deadline_ms = None;
    }
    Ok(())
}
