//! Access rules for Kafka groups. Roles name topics and not groups, so a group is protected by the topics that it uses.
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
//! needs none, so an application keeps its group when its role moves to other topics.
//!
//! A member ID is random, and only a caller that may describe the group can learn it. It therefore proves that the check of the
//! group has passed, which saves a read of the group for each commit and heartbeat.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_cluster_base::caller::{ANONYMOUS, Caller};
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::State;
use weft_kafka_wire::consumer::{self, Subscription};
use weft_proto::internal::v1::{KafkaDescribe, KafkaGroupDescription};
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

    /// Reads a group's members, and its offsets for the topics that the caller may subscribe to.
    pub(super) async fn read_authorized(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
    ) -> Result<Option<KafkaGroupDescription>, v1::Error> {
        self.check_namespace(caller, group)?;
        let Some(mut description) = self.read(group, KafkaDescribe { members: true, offsets: true }).await? else {
            return Ok(None);
        };
        if self.is_enforced() {
            let (registry, topics) = self.used_topics(&description).await?;
            if !description.principals.iter().any(|principal| **principal == *caller.principal) {
                self.check_any_topic(caller, action, group, &topics)?;
            }
            let permitted = topics.iter().filter(|name| self.may_subscribe(caller, group.namespace, name));
            let ids: BTreeSet<u32> =
                permitted.filter_map(|name| Some(registry.topic(group.namespace, name)?.id)).collect();
            description.offsets.retain(|offset| ids.contains(&offset.topic));
            // A token that expired during the read must not yield a group without offsets.
            self.check_namespace(caller, group)?;
        }
        Ok(Some(description))
    }

    /// Checks that a caller may subscribe to every topic of a group.
    pub(super) async fn check_deletion(&self, caller: &Caller, group: KafkaGroupId<'_>) -> Result<(), v1::Error> {
        self.check_namespace(caller, group)?;
        if self.is_enforced()
            && let Some(description) = self.read(group, KafkaDescribe { members: true, offsets: true }).await?
        {
            let (_, topics) = self.used_topics(&description).await?;
            self.check_topics(caller, "delete Kafka group", group, &topics)?;
        }
        Ok(())
    }

    /// Returns the topics that a group's members or offsets refer to, and a registry that knows them.
    async fn used_topics(&self, group: &KafkaGroupDescription) -> Result<(Arc<State>, BTreeSet<String>), v1::Error> {
        let registry = self.store.with(|registry| knows_topics(registry, topic_ids(group))).await?;
        let mut topics = subscribed_topics(&registry, group);
        topics.extend(topic_names(&registry, topic_ids(group)));
        Ok((registry, topics))
    }

    /// Returns the principal for a group to remember with a commit, or an empty string.
    pub(crate) fn committing_principal(&self, caller: &Caller) -> String {
        if self.is_enforced() && *caller.principal != *ANONYMOUS { caller.principal.to_string() } else { String::new() }
    }

    /// Authorizes a request that can disturb the whole group. Without access control, this does not read the group.
    pub(super) async fn check_group(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
    ) -> Result<(), v1::Error> {
        if self.is_enforced() {
            self.read_authorized(caller, action, group).await.map(drop)
        } else {
            self.store.settled()
        }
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
        access::permits(&self.store.view(), caller, Permission::Subscribe, Resource::AnyTopic(namespace))
            && (topics.is_empty() || topics.iter().any(|topic| self.may_subscribe(caller, namespace, topic)))
    }

    pub(super) fn may_subscribe(&self, caller: &Caller, namespace: &str, topic: &str) -> bool {
        access::permits(&self.store.view(), caller, Permission::Subscribe, Resource::Topic(namespace, topic))
    }

    pub(super) fn is_enforced(&self) -> bool {
        self.store.view().enforces_access
    }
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
