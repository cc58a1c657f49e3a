//! Access rules for Kafka groups. Roles name topics and not groups, so a group is protected by the topics that it uses.
//!
//! | Request | Requires permission to subscribe to |
//! |---|---|
//! | any | at least one topic of the namespace |
//! | read, commit or delete an offset | its topic |
//! | join | the topics of the member's subscription |
//! | describe, delete, or act without a member ID | every topic that the group's members or offsets refer to |
//!
//! A member ID is random, and only a caller that may describe the group can learn it. It therefore proves that the last check
//! has passed, which saves a read of the group for each commit and heartbeat.

use std::collections::BTreeSet;

use weft_cluster_base::caller::Caller;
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
        self.check_available()?;
        self.store.check(caller, Permission::Subscribe, Resource::AnyTopic(group.namespace))
    }

    /// Checks that a caller may subscribe to all of `topics`. A denial is audited as `action` on the group.
    pub(super) fn check_topics(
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
        })
    }

    /// Reads a group's members and offsets, if the caller may subscribe to every topic that they refer to.
    pub(super) async fn read_authorized(
        &self,
        caller: &Caller,
        action: &str,
        group: KafkaGroupId<'_>,
    ) -> Result<Option<KafkaGroupDescription>, v1::Error> {
        self.check_namespace(caller, group)?;
        let Some(description) = self.read(group, KafkaDescribe { members: true, offsets: true }).await? else {
            return Ok(None);
        };
        if self.is_enforced() {
            let ids = || description.offsets.iter().map(|offset| offset.topic);
            let registry = self.store.with(|registry| knows_topics(registry, ids())).await?;
            let mut topics = subscribed_topics(&description);
            topics.extend(topic_names(&registry, ids()));
            self.check_topics(caller, action, group, &topics)?;
        }
        Ok(Some(description))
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
            self.check_available()
        }
    }

    /// Authorizes a request by its member ID, which the coordinator verifies. Without one, checks the whole group.
    pub(super) async fn check_member(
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
        let view = self.store.view();
        let permits = |on: Resource<'_>| access::permits(&view, caller, Permission::Subscribe, on);
        permits(Resource::AnyTopic(namespace)) && topics.iter().all(|topic| permits(Resource::Topic(namespace, topic)))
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
pub(super) fn subscribed_topics(group: &KafkaGroupDescription) -> BTreeSet<String> {
    group.members.iter().flat_map(|member| subscription_topics(&group.protocol_type, &member.metadata)).collect()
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
