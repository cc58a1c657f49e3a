//! Serves classic members in a group that uses the consumer protocol.
//!
//! A join reports the member's partitions and moves it towards its target, without waiting for other members. A sync returns its
//! assignment, and a heartbeat makes it rejoin when it can take another step. Its generation is its epoch, and no member is the leader.

use std::time::{Duration, Instant};

use weft_proto::internal::v1::{
    KafkaConsumerRecord, KafkaGroupError, KafkaGroupResponse, KafkaJoined, KafkaMemberRecord, KafkaMemberRef, KafkaSync,
};

use super::partitions::PartitionSet;
use super::{GroupTopics, JOIN_EPOCH};
use crate::group::active::ActiveGroup;
use crate::group::membership::is_classic;
use crate::group::{CONSUMER_PROTOCOL_TYPE, CoordinatorEffects, RequestId};

/// A valid join that gets its response at the end of the round.
#[derive(Debug)]
pub(super) struct PendingJoin {
    pub(super) request: RequestId,
    member_id: String,
    owned: PartitionSet,
}

impl ActiveGroup {
    /// Stores a member that has passed the checks of a join. Its subscription may add `capacity` bytes.
    pub(in crate::group) fn join_mixed(
        &mut self,
        now: Instant,
        request: RequestId,
        (member, previous): (KafkaMemberRecord, Option<KafkaMemberRecord>),
        capacity: usize,
        topics: GroupTopics<'_>,
        effects: &mut CoordinatorEffects,
    ) -> Result<(), KafkaGroupError> {
        let classic = topics.subscription(&member.protocols)?;
        let before = previous.as_ref().and_then(|previous| previous.consumer.clone());
        let current = before.as_ref().map(|state| state.subscription);
        let subscription = self.look_up_names(current, classic.names, topics);
        if subscription.growth > capacity {
            return Err(KafkaGroupError::GroupMaxSizeReached);
        }

        let member_id = member.member_id.clone();
        self.pending.remove(&member_id);
        if let Some(replaced) = previous.filter(|previous| previous.member_id != member_id) {
            self.remove_member(&replaced.member_id, KafkaGroupError::FencedInstanceId, effects);
        }
        let mut state = before.unwrap_or_default();
        state.epoch = state.epoch.max(JOIN_EPOCH);
        state.subscription = subscription.id;
        self.put_member(now, KafkaMemberRecord { consumer: Some(state), ..member });

        let needs_targets = subscription.changes_topics;
        self.store_subscription(subscription, current);
        if needs_targets {
            self.advance_generation();
        }
        self.scratch.joins.push(PendingJoin { request, member_id, owned: classic.owned });
        Ok(())
    }

    /// Returns the response to a join, once the targets are current.
    pub(super) fn complete_mixed_join(
        &mut self,
        now: Instant,
        join: PendingJoin,
    ) -> Result<KafkaGroupResponse, KafkaGroupError> {
        // A later request of this round may have removed the member.
        let sender = KafkaMemberRef { member_id: join.member_id, ..KafkaMemberRef::default() };
        let (member, before) = self.classic_member(&sender)?;
        let mut state = self.next_state(before, Some(&join.owned));
        state.is_confirmed &= state.assigned == before.assigned;
        let joined = KafkaJoined {
            generation: state.epoch,
            protocol: preferred_protocol(member).to_owned(),
            member_id: sender.member_id,
            ..KafkaJoined::default()
        };

        let is_revoking = state.revoking.is_some();
        let has_progressed = state.revoking != before.revoking;
        self.store_member(KafkaMemberRecord { consumer: Some(state), ..member.clone() });
        if has_progressed {
            self.expect_rejoin(now, &joined.member_id, false);
        }
        self.expect_rejoin(now, &joined.member_id, is_revoking);
        Ok(KafkaGroupResponse { joined: Some(joined), ..KafkaGroupResponse::default() })
    }

    /// Returns the member's assignment.
    pub(in crate::group) fn sync_mixed(
        &mut self,
        now: Instant,
        sync: KafkaSync,
        topics: GroupTopics<'_>,
    ) -> Result<KafkaGroupResponse, KafkaGroupError> {
        let sender = sync.member.unwrap_or_default();
        self.membership.check_generation(&sender)?;
        self.renew(now, &sender.member_id);
        let (member, state) = self.classic_member(&sender)?;
        if sync.protocol_type.is_some_and(|name| name != CONSUMER_PROTOCOL_TYPE) {
            return Err(KafkaGroupError::InconsistentGroupProtocol);
        }
        // A join from before the upgrade may have selected any of the member's protocols.
        if sync.protocol.is_some_and(|name| member.protocols.iter().all(|offered| offered.name != name)) {
            return Err(KafkaGroupError::InconsistentGroupProtocol);
        }
        // A member learns from its assignment which partitions it must release.
        let is_revoking = state.revoking.is_some();
        if state.epoch != self.membership.generation && !is_revoking {
            return Err(KafkaGroupError::RebalanceInProgress);
        }

        let assignment = topics.assignment(state.assigned.as_ref()).ok_or(KafkaGroupError::RebalanceInProgress)?;
        let state = KafkaConsumerRecord { is_confirmed: true, ..state.clone() };
        self.store_member(KafkaMemberRecord { consumer: Some(state), ..member.clone() });
        self.expect_rejoin(now, &sender.member_id, is_revoking);
        Ok(KafkaGroupResponse { assignment, ..KafkaGroupResponse::default() })
    }

    /// Fails with `RebalanceInProgress` if the member must rejoin. New topics and partitions may add `capacity` bytes.
    pub(in crate::group) fn heartbeat_mixed(
        &mut self,
        now: Instant,
        sender: &KafkaMemberRef,
        capacity: usize,
        topics: GroupTopics<'_>,
    ) -> Result<KafkaGroupResponse, KafkaGroupError> {
        self.membership.check_generation(sender)?;
        self.renew(now, &sender.member_id);
        // If the subscription has outgrown the limits, the next join reports that.
        let subscription = self.classic_member(sender)?.1.subscription;
        let fits = self.refresh_subscription(subscription, capacity, topics);

        let (_, state) = self.classic_member(sender)?;
        let must_rejoin = !fits
            || state.epoch != self.membership.generation
            || state.revoking.is_some()
            || !state.is_confirmed
            // Most assignors stop all partitions to rejoin, so the member waits until its whole target is free.
            || (state.assigned != state.target && self.next_state(state, None).assigned == state.target);
        self.expect_rejoin(now, &sender.member_id, must_rejoin);
        if must_rejoin { Err(KafkaGroupError::RebalanceInProgress) } else { Ok(KafkaGroupResponse::default()) }
    }

    fn classic_member(
        &self,
        sender: &KafkaMemberRef,
    ) -> Result<(&KafkaMemberRecord, &KafkaConsumerRecord), KafkaGroupError> {
        let member = self.membership.identify(sender)?;
        let state = member.consumer.as_ref().filter(|_| is_classic(member)).ok_or(KafkaGroupError::UnknownMemberId)?;
        Ok((member, state))
    }

    /// Starts the member's rebalance timeout unless it is running, or stops it.
    fn expect_rejoin(&mut self, now: Instant, member_id: &str, is_expected: bool) {
        if let Some((session, member)) = self.sessions.get_mut(member_id).zip(self.membership.member(member_id)) {
            let deadline = session.revoke_by.unwrap_or(now + Duration::from_millis(member.rebalance_timeout_ms.into()));
            session.revoke_by = is_expected.then_some(deadline);
        }
    }
}

fn preferred_protocol(member: &KafkaMemberRecord) -> &str {
    member.protocols.first().map_or("", |protocol| &protocol.name)
}
