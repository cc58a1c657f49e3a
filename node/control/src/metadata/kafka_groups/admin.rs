//! Lists, describes, repositions and deletes Kafka groups.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_api::{checks, error};
use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::history;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::{State, names};
use weft_host::BoxFuture;
use weft_kafka_wire::consumer::{self, Assignment};
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaDeleteGroup, KafkaGroupDescription, KafkaGroupError, KafkaListQuery, KafkaMemberDescription, KafkaMemberRef,
    KafkaOffset, PartitionStat,
};
use weft_proto::v1::{self, ErrorCode};

use super::authorization::{knows_topics, topic_ids, topic_names};
use super::{COORDINATOR_TIMEOUT, KafkaGroupAdmin, KafkaGroupId, unexpected_response};

/// How long to wait for the end offsets of partitions before their lag is reported as unknown.
const END_OFFSETS_TIMEOUT: Duration = Duration::from_secs(2);

/// A group in a list.
#[derive(Clone, Debug, PartialEq)]
pub struct ListedKafkaGroup {
    /// Has only the topics that the caller may read.
    pub summary: v1::KafkaGroupSummary,
    /// Whether the group's members use `group.protocol=consumer`, or its last ones did.
    pub uses_consumer_protocol: bool,
}

impl KafkaGroupAdmin {
    /// Lists a namespace's groups by name, or those of all namespaces with `*`. Omits groups that have offsets only for topics that
    /// the caller may not read.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`. Fails if any coordinator does not respond.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<v1::KafkaGroupSummary>, v1::Error>> {
        Box::pin(async move {
            Ok(self.list_with_protocols(caller, namespace).await?.into_iter().map(|it| it.summary).collect())
        })
    }

    /// Lists groups like [`Self::list`], and tells the two group protocols apart.
    ///
    /// # Errors
    /// As for [`Self::list`].
    pub fn list_with_protocols<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ListedKafkaGroup>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let namespace = (namespace != names::ALL_NAMESPACES).then(|| names::namespace_or_default(namespace));
            if let Some(namespace) = namespace {
                checks::name("namespace", namespace)?;
                if !self.may_list(caller, namespace, &[]) {
                    return Ok(Vec::new());
                }
            }
            let query = KafkaListQuery { namespace: namespace.map(str::to_owned), ..KafkaListQuery::default() };
            let listings = Box::pin(self.forward.kafka_groups(query, COORDINATOR_TIMEOUT)).await?;
            let ids = || listings.iter().flat_map(|listing| listing.topics.iter().copied());
            let registry = self.store.with(|registry| knows_topics(registry, ids())).await?;

            let mut groups = Vec::new();
            for listing in listings {
                let mut topics = Vec::from_iter(topic_names(&registry, listing.topics.into_iter()));
                if !self.may_list(caller, &listing.namespace, &topics) {
                    continue;
                }
                topics.retain(|topic| self.may_read(caller, &listing.namespace, topic));
                let summary = v1::KafkaGroupSummary {
                    topics,
                    name: listing.group,
                    namespace: listing.namespace,
                    state: listing.state,
                    protocol_type: listing.protocol_type,
                    members: listing.members,
                    commits_in_transactions: listing.commits_in_transactions,
                };
                groups.push(ListedKafkaGroup { summary, uses_consumer_protocol: listing.uses_consumer_protocol });
            }
            Ok(groups)
        })
    }

    /// Returns a group as its coordinator holds it, or `None` if it does not exist.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for the group.
    pub fn describe_raw<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
    ) -> BoxFuture<'a, Result<Option<KafkaGroupDescription>, v1::Error>> {
        Box::pin(async move { self.read_authorized(caller, "describe Kafka group", group).await })
    }

    /// Returns a group with its members' assignments, its offsets and their lag.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, or `PERMISSION_DENIED` for the group.
    pub fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
    ) -> BoxFuture<'a, Result<v1::KafkaGroup, v1::Error>> {
        Box::pin(async move {
            let description = self.describe_raw(caller, group).await?.ok_or_else(|| unknown_group(group))?;
            let registry = self.store.with(|registry| knows_topics(registry, topic_ids(&description))).await?;
            let KafkaGroupDescription { state, protocol_type, mut protocol, generation, members, offsets, .. } =
                description;
            if description.consumer.is_some() {
                protocol.insert_str(0, "server/");
            }
            let ranges = offset_ranges(&self.forward, caller, offsets.iter().map(partition_of).collect()).await;

            let with_lag = |offset: KafkaOffset| {
                let stat = ranges.get(&partition_of(&offset));
                Some(v1::KafkaGroupOffset {
                    topic: registry.topic_by_id(TopicId(offset.topic))?.name.clone(),
                    partition: offset.partition,
                    offset: offset.offset,
                    metadata: offset.metadata,
                    end_offset: stat.map(|stat| stat.end_offset),
                    lag: stat.and_then(|stat| kafka_lag(offset.offset, stat)),
                })
            };
            let mut offsets: Vec<_> = offsets.into_iter().filter_map(with_lag).collect();
            offsets.sort_by(|one, other| (&one.topic, one.partition).cmp(&(&other.topic, other.partition)));
            Ok(v1::KafkaGroup {
                name: group.name.to_owned(),
                namespace: group.namespace.to_owned(),
                state,
                members: members.into_iter().map(|member| public_member(&registry, &protocol_type, member)).collect(),
                protocol_type,
                protocol,
                generation,
                offsets,
            })
        })
    }

    /// Commits offsets for a group without members, and creates the group if necessary.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `TOO_LARGE` or `PERMISSION_DENIED`. `FAILED_PRECONDITION` if the
    /// group has members. No offset has changed after these errors.
    pub fn set_offsets<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        offsets: Vec<v1::KafkaGroupOffset>,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            let names: Vec<&str> = offsets.iter().map(|offset| offset.topic.as_str()).collect();
            let topics = self.consumable_topics(caller, group, &names).await?;
            if offsets.is_empty() {
                return Err(error(ErrorCode::InvalidArgument, "offsets is empty: specify at least one partition"));
            }
            let mut validated = Vec::with_capacity(offsets.len());
            for (topic, offset) in topics.into_iter().zip(offsets) {
                if offset.offset < 0 {
                    let message = format!("offset is {}: use 0 or more", offset.offset);
                    return Err(error(ErrorCode::InvalidArgument, message));
                }
                validated.push(topic?.native_offset(offset.partition, offset.offset, offset.metadata)?);
            }

            let non_member = KafkaMemberRef { generation: -1, ..KafkaMemberRef::default() };
            match self.commit(caller, group, non_member, validated).await? {
                KafkaGroupError::None => Ok(()),
                KafkaGroupError::UnknownMemberId
                | KafkaGroupError::IllegalGeneration
                | KafkaGroupError::RebalanceInProgress
                | KafkaGroupError::NonEmptyGroup => Err(has_members(group)),
                KafkaGroupError::InvalidCommitOffsetSize | KafkaGroupError::GroupMaxSizeReached => {
                    let message = format!(
                        "the offsets of {group} exceed its coordinator's limits: commit fewer offsets or less metadata, or delete \
                     unused Kafka groups"
                    );
                    Err(error(ErrorCode::TooLarge, message))
                }
                other => Err(unexpected_response(group, other)),
            }
        })
    }

    /// Deletes a group and its offsets.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `PERMISSION_DENIED` for a topic of the group, or `FAILED_PRECONDITION` if the group has members.
    pub fn delete<'a>(&'a self, caller: &'a Caller, group: KafkaGroupId<'a>) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.check_deletion(caller, group).await?;
            match self.send(group, Request::Delete(KafkaDeleteGroup {}), COORDINATOR_TIMEOUT).await?.error() {
                KafkaGroupError::None => Ok(()),
                KafkaGroupError::NonEmptyGroup => Err(has_members(group)),
                KafkaGroupError::GroupIdNotFound => Err(unknown_group(group)),
                other => Err(unexpected_response(group, other)),
            }
        })
    }
}

fn unknown_group(group: KafkaGroupId<'_>) -> v1::Error {
    error(ErrorCode::UnknownGroup, format!("there is no {group}"))
}

fn has_members(group: KafkaGroupId<'_>) -> v1::Error {
    error(ErrorCode::FailedPrecondition, format!("{group} has members: stop its consumers first"))
}

pub(super) fn partition_of(offset: &KafkaOffset) -> PartitionId {
    PartitionId { topic: TopicId(offset.topic), index: offset.partition }
}

/// Returns the lag of a committed offset. A negative offset means that the group has no position. Events that retention
/// has deleted are not lag, because no consumer can read them.
pub fn kafka_lag(committed: i64, stat: &PartitionStat) -> Option<u64> {
    u64::try_from(committed)
        .ok()
        .map(|committed| history::count(committed.max(stat.start_offset)..stat.end_offset, &stat.gaps))
}

/// Returns the retained offsets of the partitions whose leaders respond, without waking quiescent shards.
pub(super) async fn offset_ranges(
    forward: &Forwarder,
    caller: &Caller,
    mut partitions: Vec<PartitionId>,
) -> BTreeMap<PartitionId, PartitionStat> {
    partitions.sort_unstable();
    partitions.dedup();
    let stats = forward.progress(caller, &partitions, END_OFFSETS_TIMEOUT).await;
    stats.into_iter().map(|it| (PartitionId { topic: TopicId(it.topic), index: it.partition }, it)).collect()
}

fn public_member(registry: &State, protocol_type: &str, member: KafkaMemberDescription) -> v1::KafkaGroupMember {
    let KafkaMemberDescription { member_id, instance_id, client_id, client_host, assignment, .. } = member;
    let assignment = (protocol_type == consumer::PROTOCOL_TYPE).then(|| Assignment::decode(assignment).ok()).flatten();
    let topics = assignment.into_iter().flat_map(|assignment| assignment.assigned_partitions);
    let assignments = topics.map(|topic| v1::KafkaAssignment {
        topic: topic.topic,
        partitions: topic.partitions.into_iter().filter_map(|index| u32::try_from(index).ok()).collect(),
    });
    let assigned =
        member.consumer.and_then(|state| state.assigned).unwrap_or_default().topics.into_iter().filter_map(|it| {
            Some(v1::KafkaAssignment {
                topic: registry.topic_by_id(TopicId(it.topic))?.name.clone(),
                partitions: it.partitions,
            })
        });
    v1::KafkaGroupMember {
        member_id,
        instance_id,
        client_id,
        client_host,
        assignments: assignments.chain(assigned).collect(),
    }
}
