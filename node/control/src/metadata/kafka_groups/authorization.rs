//! Access rules for Kafka groups. A group is protected by the topics that it uses, and belongs to the principals that have
//! committed its offsets (`access::check_group`).
//!
//! | Request | Requires permission to subscribe to |
//! |---|---|
//! | any | at least one topic of the namespace |
//! | commit or delete an offset | its topic |
//! | join | at least one topic of the member's subscription |
//! | join, describe, or act without a member ID | at least one topic that the group's members or offsets refer to |
//! | delete the group | every such topic |
//!
//! One topic is enough because each offset and each fetch is authorized by its own topic. A principal that has committed offsets
//! needs none, so an application keeps its group when its role moves to other topics. To describe a group or read its offsets, the
//! permission to read is enough.
//!
//! A member ID is random, and only a caller that may join the group can learn it. It therefore proves that the check of the
//! group has passed, which saves a read of the group for each commit and heartbeat.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_cluster_base::caller::{ANONYMOUS, Caller};
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::{self, GroupRequest, GroupUse, Resource};
use weft_cluster_registry::registry::State;
use weft_kafka_wire::consumer::{self, Subscription};
use weft_proto::internal::v1::{KafkaDescribe, KafkaGroupDescription, KafkaOffset};
use weft_proto::v1::{self, Permission};

use super::{KafkaGroupAdmin, KafkaGroupId};

impl KafkaGroupAdmin {
    /// Checks that a caller may use Kafka groups in a namespace. Denials are audited.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn check_namespace(&self, caller: &Caller, group: KafkaGroupId<'_>) -> Result<(), v1::Error> {
        self.store.settled()?;
        self.store.check(caller, Permission::Subscribe, Resource::AnyTopic(group.namespace))
    }

    /// Checks that a caller may read about Kafka groups in a namespace. Denials are audited.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn check_readable(&self, caller: &Caller, group: KafkaGroupId<'_>) -> Result<(), v1::Error> {
        self.store.settled()?;
        self.store.check(caller, Permission::Read, Resource::AnyTopic(group.namespace))
    }

    /// Checks that a caller may subscribe to all of `topics`. A denial is audited as `action` on the group.
    fn check_topics(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
        topics: &BTreeSet<String>,
    ) -> Result<(), v1::Error> {
        let view = self.store.view();
        let check = |topic: &String| {
            access::check(&view, caller, Permission::Subscribe, Resource::Topic(group.namespace, topic))
        };
        topics.iter().try_for_each(check).map_err(|denial| {
            self.store.audit.record(caller, action, || group.to_string(), Some(&denial));
            v1::Error { message: format!("{group} uses a topic that is not permitted: {}", denial.message), ..denial }
        })?;
        self.record_subscription(caller, group, topics);
        Ok(())
    }

    /// Records the use of those `topics` that the caller may subscribe to. A standby member never fetches from them.
    pub(super) fn record_subscription<'a>(
        &self,
        caller: &Caller,
        group: KafkaGroupId<'_>,
        topics: impl IntoIterator<Item = &'a String>,
    ) {
        for topic in topics {
            self.store.record_use(caller, Permission::Subscribe, Resource::Topic(group.namespace, topic));
        }
    }

    /// Checks that a caller may subscribe to at least one of `topics`, if there are any.
    pub(super) fn check_any_topic(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
        topics: &BTreeSet<String>,
    ) -> Result<(), v1::Error> {
        let permitted: Vec<&str> = topics
            .iter()
            .map(String::as_str)
            .filter(|topic| self.may_subscribe(caller, group.namespace, topic))
            .collect();
        if !permitted.is_empty() {
            self.store.audit.ledger().record_any_topic(&self.store.view(), caller, group.namespace, &permitted);
            return Ok(());
        }
        self.check_topics(caller, action, group, topics)
    }

    /// Reads a group's members, and its offsets for the topics that the caller may read. Omits the members' IDs unless the
    /// caller may join.
    pub(super) async fn read_authorized(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
    ) -> Result<Option<KafkaGroupDescription>, v1::Error> {
        self.check_readable(caller, group)?;
        let Some(mut description) = self.read(group, KafkaDescribe { members: true, offsets: true }).await? else {
            return Ok(None);
        };
        if !self.is_enforced() {
            return Ok(Some(description));
        }

        let (registry, topics) = self.used_topics(&description).await?;
        let namespace = group.namespace;
        let readable: Vec<&String> = topics.iter().filter(|name| self.may_read(caller, namespace, name)).collect();
        let is_subscriber = topics.iter().any(|name| self.may_subscribe(caller, namespace, name));
        let is_owner = has_committed(&description, caller);
        match readable.first() {
            _ if is_owner => {}
            Some(name) if !is_subscriber => {
                self.store.record_use(caller, Permission::Read, Resource::Topic(namespace, name))
            }
            _ => self.check_any_topic(caller, action, group, &topics)?,
        }

        let ids: BTreeSet<u32> = readable.iter().filter_map(|name| Some(registry.topic(namespace, name)?.id)).collect();
        description.offsets.retain(|offset| ids.contains(&offset.topic));
        let view = self.store.view();
        let request = self.group_request(caller, group, &description.principals, &topics, GroupUse::Join);
        let uses_topics = is_subscriber || topics.is_empty();
        if !(is_owner || uses_topics && access::check_group(&view, caller, request).is_ok()) {
            description.members.iter_mut().for_each(|member| member.member_id.clear());
        }
        // A token that expired during the read must not yield a group without offsets.
        self.check_readable(caller, group)?;
        Ok(Some(description))
    }

    /// Checks that a caller may manage a group, and subscribe to each of its topics.
    pub(super) async fn check_deletion(&self, caller: &Caller, group: KafkaGroupId<'_>) -> Result<(), v1::Error> {
        self.check_namespace(caller, group)?;
        if self.is_enforced()
            && let Some(description) = self.read(group, KafkaDescribe { members: true, offsets: true }).await?
        {
            let (_, topics) = self.used_topics(&description).await?;
            self.check_topics(caller, "delete Kafka group", group, &topics)?;
            // A group has no owner until its first commit, and nothing to lose.
            let usage = if description.offsets.is_empty() { GroupUse::Join } else { GroupUse::Manage };
            self.check_ownership(caller, group, &description.principals, &topics, usage)?;
        }
        Ok(())
    }

    /// Checks that a group with these owners and topics is the caller's to use. Denials are audited.
    pub(super) fn check_ownership(
        &self,
        caller: &Caller,
        group: KafkaGroupId<'_>,
        owners: &[String],
        topics: &BTreeSet<String>,
        usage: GroupUse,
    ) -> Result<(), v1::Error> {
        let request = self.group_request(caller, group, owners, topics, usage);
        self.store.audit.check_group(&self.store.view(), caller, request)
    }

    /// Describes a use of a group on one of the topics that the caller may subscribe to, preferring one on which it is permitted.
    fn group_request<'a>(
        &self,
        caller: &Caller,
        group: KafkaGroupId<'a>,
        owners: &'a [String],
        topics: &'a BTreeSet<String>,
        usage: GroupUse,
    ) -> GroupRequest<'a> {
        let view = self.store.view();
        let request = GroupRequest { topic: Resource::AnyTopic(group.namespace), name: group.name, owners, usage };
        topics
            .iter()
            .filter(|topic| self.may_subscribe(caller, group.namespace, topic))
            .map(|topic| GroupRequest { topic: Resource::Topic(group.namespace, topic), ..request })
            .min_by_key(|request| access::check_group(&view, caller, *request).is_err())
            .unwrap_or(request)
    }

    /// Returns the topics that a group's members or offsets refer to, and a registry that knows them.
    async fn used_topics(&self, group: &KafkaGroupDescription) -> Result<(Arc<State>, BTreeSet<String>), v1::Error> {
        let registry = self.store.with(|registry| knows_topics(registry, topic_ids(group))).await?;
        let mut topics = subscribed_topics(&registry, group);
        topics.extend(topic_names(&registry, topic_ids(group)));
        Ok((registry, topics))
    }

    /// Returns the principal for a group to remember with a commit, or an empty string. Without a member ID, an administrator of the
    /// offsets' topics sets them for others, and must not take their group.
    pub(crate) fn committing_principal(&self, caller: &Caller, member_id: &str, offsets: &[KafkaOffset]) -> String {
        let view = self.store.view();
        if !self.is_enforced() {
            return access::new_group_owner(&view, caller);
        }
        let administers = |offset: &KafkaOffset| {
            view.registry.topic_by_id(TopicId(offset.topic)).is_none_or(|topic| {
                access::permits(&view, caller, Permission::Admin, Resource::Topic(&topic.namespace, &topic.name))
            })
        };
        let acts_for_others = member_id.is_empty() && offsets.iter().all(administers);
        if acts_for_others || *caller.principal == *ANONYMOUS { String::new() } else { caller.principal.to_string() }
    }

    /// Authorizes a request that can disturb the whole group. Without access control, this does not read the group.
    pub(super) async fn check_group(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
    ) -> Result<(), v1::Error> {
        if !self.is_enforced() {
            return self.store.settled();
        }
        self.check_namespace(caller, group)?;
        let description = self.read(group, KafkaDescribe { members: true, offsets: true }).await?.unwrap_or_default();
        if has_committed(&description, caller) {
            return Ok(());
        }
        let (_, topics) = self.used_topics(&description).await?;
        self.check_any_topic(caller, action, group, &topics)?;
        self.check_ownership(caller, group, &description.principals, &topics, GroupUse::Join)
    }

    /// Authorizes a request by its member ID, which the coordinator verifies. Without one, checks the whole group.
    pub(crate) async fn check_member(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
        member_id: &str,
    ) -> Result<(), v1::Error> {
        if member_id.is_empty() {
            self.check_group(caller, action, group).await
        } else {
            self.check_namespace(caller, group)
        }
    }

    /// Returns whether a list shows the caller a group that has offsets for `topics`.
    pub fn may_list(&self, caller: &Caller, namespace: &str, topics: &[String]) -> bool {
        access::permits(&self.store.view(), caller, Permission::Read, Resource::AnyTopic(namespace))
            && (topics.is_empty() || topics.iter().any(|topic| self.may_read(caller, namespace, topic)))
    }

    pub(super) fn may_read(&self, caller: &Caller, namespace: &str, topic: &str) -> bool {
        access::permits(&self.store.view(), caller, Permission::Read, Resource::Topic(namespace, topic))
    }

    pub(super) fn may_subscribe(&self, caller: &Caller, namespace: &str, topic: &str) -> bool {
        access::permits(&self.store.view(), caller, Permission::Subscribe, Resource::Topic(namespace, topic))
    }

    pub(super) fn is_enforced(&self) -> bool {
        self.store.view().enforces_access
    }
}

fn has_committed(group: &KafkaGroupDescription, caller: &Caller) -> bool {
    group.principals.iter().any(|principal| **principal == *caller.principal)
}

/// Returns the topics that a member's metadata subscribes to. Other kinds of member, such as Kafka Connect workers, have none.
pub(super) fn subscription_topics(protocol_type: &str, metadata: &bytes::Bytes) -> Vec<String> {
    if protocol_type != consumer::PROTOCOL_TYPE {
        return Vec::new();
    }
    Subscription::decode(metadata.clone()).map(|subscription| subscription.topics).unwrap_or_default()
}

/// Returns the topics that a group's members subscribe to.
pub(super) fn subscribed_topics(registry: &State, group: &KafkaGroupDescription) -> BTreeSet<String> {
    let subscriptions = || group.consumer.iter().flat_map(|consumer| consumer.subscriptions.values());
    let mut topics = topic_names(registry, subscriptions().flat_map(|it| it.topics.keys().copied()));
    topics.extend(subscriptions().flat_map(|subscription| subscription.names.iter().cloned()));
    topics.extend(group.members.iter().flat_map(|member| subscription_topics(&group.protocol_type, &member.metadata)));
    topics
}

/// Returns the IDs of the topics that a group's offsets or, in the consumer protocol, its subscriptions refer to.
pub(super) fn topic_ids(group: &KafkaGroupDescription) -> impl Iterator<Item = u32> {
    let subscriptions = group.consumer.iter().flat_map(|consumer| consumer.subscriptions.values());
    group.offsets.iter().map(|offset| offset.topic).chain(subscriptions.flat_map(|it| it.topics.keys().copied()))
}

/// Returns whether each topic either exists or was deleted, and none is newer than this state.
pub(super) fn knows_topics(registry: &State, mut ids: impl Iterator<Item = u32>) -> bool {
    ids.all(|id| registry.topic_by_id(TopicId(id)).is_some() || registry.topic_gone(TopicId(id)))
}

/// Returns the names of the topics that still exist.
pub(super) fn topic_names(registry: &State, ids: impl Iterator<Item = u32>) -> BTreeSet<String> {
    let ids: BTreeSet<u32> = ids.collect();
    ids.into_iter().filter_map(|id| Some(registry.topic_by_id(TopicId(id))?.name.clone())).collect()
}
