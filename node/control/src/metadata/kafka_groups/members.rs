//! The requests by which members join, stay in and leave a Kafka group.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_cluster_base::caller::Caller;
use weft_host::BoxFuture;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaDescribe, KafkaGroupError, KafkaGroupResponse, KafkaJoin, KafkaLeave, KafkaMemberRef, KafkaSync,
};
use weft_proto::v1;

use super::authorization::subscription_topics;
use super::restarts::is_assignment_outdated;
use super::{COORDINATOR_TIMEOUT, KafkaGroupAdmin, KafkaGroupId};

/// How long a member waits for the group leader's assignment before it has to join again. It is Kafka's default rebalance timeout.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);

impl KafkaGroupAdmin {
    /// Joins a group, and waits until all members have joined the new generation.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for all topics of the subscription, or for the group.
    pub fn join<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        mut join: KafkaJoin,
    ) -> BoxFuture<'a, Result<KafkaGroupResponse, v1::Error>> {
        Box::pin(async move {
            const ACTION: &str = "join Kafka group";
            let member_id = join.member.as_ref().map_or("", |member| &member.member_id);
            let protocols = join.protocols.iter().filter(|_| self.is_enforced());
            let topics: BTreeSet<String> =
                protocols.flat_map(|protocol| subscription_topics(&join.protocol_type, &protocol.metadata)).collect();
            self.record_subscription(caller, group, &topics);
            self.check_member(caller, ACTION, group, member_id).await?;
            self.check_any_topic(caller, ACTION, group, &topics)?;
            let may_be_restart =
                join.member.as_ref().is_some_and(|it| it.member_id.is_empty() && !it.instance_id.is_empty());
            if may_be_restart
                && let Some(current) = self.read(group, KafkaDescribe { members: true, offsets: false }).await?
            {
                let view = self.store.view();
                let partitions_of = |topic: &str| view.registry.topic(group.namespace, topic).map(|it| it.partitions);
                join.assignment_is_outdated = is_assignment_outdated(&current, &join, partitions_of);
            }

            let wait_ms = join.rebalance_timeout_ms.max(join.session_timeout_ms).max(0);
            let timeout = Duration::from_millis(wait_ms.unsigned_abs().into()) + COORDINATOR_TIMEOUT;
            self.send(group, Request::Join(join), timeout).await
        })
    }

    /// Waits for a member's assignment. The group leader's request carries those of all members.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn sync<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        sync: KafkaSync,
    ) -> BoxFuture<'a, Result<KafkaGroupResponse, v1::Error>> {
        Box::pin(async move {
            let member_id = sync.member.as_ref().map_or("", |member| &member.member_id);
            self.check_member(caller, "sync Kafka group", group, member_id).await?;
            self.send(group, Request::Sync(sync), SYNC_TIMEOUT).await
        })
    }

    /// Extends a member's session.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn heartbeat<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        member: KafkaMemberRef,
    ) -> BoxFuture<'a, Result<KafkaGroupError, v1::Error>> {
        Box::pin(async move {
            self.check_member(caller, "send heartbeat to Kafka group", group, &member.member_id).await?;
            Ok(self.send(group, Request::Heartbeat(member), COORDINATOR_TIMEOUT).await?.error())
        })
    }

    /// Removes members, each identified by its member ID or its instance ID.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn leave<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        members: Vec<KafkaMemberRef>,
    ) -> BoxFuture<'a, Result<KafkaGroupResponse, v1::Error>> {
        Box::pin(async move {
            // An instance ID is easy to guess, so it proves nothing.
            if members.iter().any(|member| member.member_id.is_empty()) {
                self.check_group(caller, "remove members of Kafka group", group).await?;
            } else {
                self.check_namespace(caller, group)?;
            }
            self.send(group, Request::Leave(KafkaLeave { members }), COORDINATOR_TIMEOUT).await
        })
    }
}
