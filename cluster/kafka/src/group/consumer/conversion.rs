//! Changes the protocol of a group that has members.
//!
//! The first member of the consumer protocol upgrades a classic group, and the group is downgraded once the last one has left. In both
//! directions, members keep their partitions and can commit offsets until they rejoin.

use std::time::Instant;

use bytes::Bytes;
use weft_kafka_wire::consumer::Assignment;
use weft_proto::internal::v1::{
    KafkaConsumerHeartbeat, KafkaConsumerRecord, KafkaGroupError, KafkaMemberRecord, KafkaStamp,
};
use weft_proto::v1::KafkaGroupState;

use super::partitions::stored;
use super::{GroupTopics, JOIN_EPOCH};
use crate::group::active::ActiveGroup;
use crate::group::membership::is_classic;
use crate::group::{CONSUMER_PROTOCOL_TYPE, CoordinatorEffects, RequestId};

/// The assignors of the common clients. Some of those copy user data into assignments, but none depends on it.
const STANDARD_ASSIGNORS: [&str; 5] = ["range", "roundrobin", "sticky", "cooperative-sticky", "RoundRobinAssigner"];

impl ActiveGroup {
    /// Handles a heartbeat of the consumer protocol in a classic group with members. Only a successful join changes the group.
    pub(in crate::group) fn upgrade(
        &mut self,
        now: Instant,
        request: RequestId,
        (heartbeat, stamp): (KafkaConsumerHeartbeat, Option<KafkaStamp>),
        capacity: usize,
        topics: GroupTopics<'_>,
        effects: &mut CoordinatorEffects,
    ) -> Result<(), KafkaGroupError> {
        if heartbeat.member_epoch != JOIN_EPOCH {
            return Err(KafkaGroupError::UnknownMemberId);
        }
        // A topic that only the new member's node knows would seem to have no owners.
        if topics.registry_index() < heartbeat.registry_index {
            return Err(KafkaGroupError::Overtaken);
        }
        if self.membership.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return Err(KafkaGroupError::InconsistentGroupProtocol);
        }

        let mut upgraded = ActiveGroup::new(now, self.membership.clone());
        upgraded.deadline = None;
        upgraded.leader_watch = None;
        upgraded.adopt_consumer_protocol();
        for member in self.membership.members() {
            upgraded.upgrade_member(member, topics)?;
        }
        upgraded.advance_generation();

        let remaining = (self.membership.bytes() + capacity).checked_sub(upgraded.membership.bytes());
        let remaining = remaining.ok_or(KafkaGroupError::GroupMaxSizeReached)?;
        upgraded.consumer_heartbeat(now, request, (heartbeat, stamp), remaining, effects)?;
        if !upgraded.scratch.heartbeats.is_empty() {
            self.replace_with(upgraded, effects);
        }
        Ok(())
    }

    fn upgrade_member(&mut self, member: &KafkaMemberRecord, topics: GroupTopics<'_>) -> Result<(), KafkaGroupError> {
        let classic = topics.subscription(&member.protocols)?;
        let assignment =
            Assignment::decode(member.assignment.clone()).map_err(|_| KafkaGroupError::InconsistentGroupProtocol)?;
        // Kafka Streams, for example, cannot work without the data of its own assignor.
        let has_user_data = assignment.user_data.is_some_and(|data| !data.is_empty());
        if has_user_data && !STANDARD_ASSIGNORS.contains(&self.membership.protocol.as_str()) {
            return Err(KafkaGroupError::InconsistentGroupProtocol);
        }

        let assigned = topics.partitions(&assignment.assigned_partitions);
        let subscription = self.look_up_names(None, classic.names, topics);
        let id = subscription.id;
        let epoch = self.membership.generation;
        let state = KafkaConsumerRecord {
            epoch,
            commit_epoch_min: epoch,
            subscription: id,
            target: stored(&assigned),
            assigned: stored(&assigned),
            // Between the two rounds of a cooperative rebalance, a member still has partitions that are assigned to nobody.
            revoking: stored(&(&classic.owned - &assigned)),
            ..KafkaConsumerRecord::default()
        };
        self.store_member(KafkaMemberRecord { consumer: Some(state), assignment: Bytes::new(), ..member.clone() });
        self.store_subscription(subscription, Some(id));
        Ok(())
    }

    /// Returns to the classic protocol if all members use it. A classic group has one generation, so this waits until they are all in the
    /// same epoch. The commits of the others would be rejected.
    pub(super) fn try_downgrade(&mut self, now: Instant, topics: GroupTopics<'_>, effects: &mut CoordinatorEffects) {
        let Some(epoch) = self.membership.consumer.as_ref().map(|group| group.assignment_epoch) else { return };
        if self.membership.is_empty() || !self.scratch.joins.is_empty() || !self.membership.members().all(is_classic) {
            return;
        }
        let members = self.membership.members().map(|member| downgraded(member, epoch, topics));
        let Some(members) = members.collect::<Option<Vec<_>>>() else { return };

        members.into_iter().for_each(|member| self.store_member(member));
        self.sessions.values_mut().for_each(|session| session.revoke_by = None);
        self.membership.consumer = None;
        self.prune_subscriptions();
        self.membership.generation = epoch;
        self.membership.protocol = self.membership.select_protocol();

        // Only a rebalance gives the group a leader, which watches the topics from now on.
        self.set_state(KafkaGroupState::Stable);
        self.start_rebalance(now, effects);
    }
}

fn downgraded(member: &KafkaMemberRecord, epoch: i32, topics: GroupTopics<'_>) -> Option<KafkaMemberRecord> {
    let state = member.consumer.as_ref().filter(|state| state.epoch == epoch)?;
    let assignment = topics.assignment(state.assigned.as_ref())?;
    Some(KafkaMemberRecord { consumer: None, assignment, ..member.clone() })
}
