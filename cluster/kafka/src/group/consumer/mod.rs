//! The consumer protocol (KIP-848), in which the coordinator assigns the partitions and members only send heartbeats.
//!
//! A change of members or topics starts a generation, for which an assignor computes each member's target. Members then approach
//! their targets independently (`reconcile`). During a change of protocol (`conversion`), the group also has `classic_members`.

mod assignors;
mod classic_members;
mod conversion;
mod partitions;
mod reconcile;
mod subscriptions;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_proto::internal::v1::{
    KafkaConsumerGroupRecord, KafkaConsumerHeartbeat, KafkaConsumerRecord, KafkaConsumerResponse, KafkaGroupError,
    KafkaGroupResponse, KafkaMemberRecord, KafkaMemberRef, KafkaPartitions, KafkaStamp,
};
use weft_proto::v1::KafkaGroupState;

use super::active::ActiveGroup;
use super::limits::{CONSUMER_SESSION_TIMEOUT_MS, MEMBERS_MAX, REBALANCE_TIMEOUT_MS_DEFAULT};
use super::membership::{is_classic, member_bytes};
use super::{CONSUMER_PROTOCOL_TYPE, CoordinatorEffects, RequestId};
use classic_members::PendingJoin;
use reconcile::PendingHeartbeat;
use subscriptions::SubscriptionLookup;
pub(super) use subscriptions::subscription_bytes;
pub(super) use topics::GroupTopics;

/// The member epoch of a heartbeat that joins a group.
pub const JOIN_EPOCH: i32 = 0;
/// The member epoch of a static member that leaves, and keeps its partitions until it returns or its session expires.
pub const AWAY_EPOCH: i32 = -2;

/// The coordinator's state of a group that is not replicated.
#[derive(Debug, Default)]
pub(super) struct ConsumerScratch {
    /// The heartbeats of this round. They share one run of the assignor at its end.
    pub(super) heartbeats: Vec<PendingHeartbeat>,
    /// The joins of classic members in this round.
    joins: Vec<PendingJoin>,
    /// The subscriptions with changes to replicate.
    pub(super) changed_subscriptions: BTreeSet<u32>,
    /// The registry index at which each subscription's topics were looked up.
    lookups: BTreeMap<u32, u64>,
}

/// Returns whether a heartbeat needs a stamp. A delayed copy of such a heartbeat could release partitions that the member has
/// received since, or restore an earlier subscription.
pub fn reports_change(heartbeat: &KafkaConsumerHeartbeat) -> bool {
    let KafkaConsumerHeartbeat { member_epoch, names, regex, assignor, owned, .. } = heartbeat;
    *member_epoch <= JOIN_EPOCH || names.is_some() || regex.is_some() || assignor.is_some() || owned.is_some()
}

impl ActiveGroup {
    /// Handles a heartbeat. The group may grow by `capacity` bytes.
    pub(super) fn consumer_heartbeat(
        &mut self,
        now: Instant,
        request: RequestId,
        (mut heartbeat, stamp): (KafkaConsumerHeartbeat, Option<KafkaStamp>),
        capacity: usize,
        effects: &mut CoordinatorEffects,
    ) -> Result<(), KafkaGroupError> {
        let previous = self.find_consumer(&heartbeat)?.cloned();
        let mut state = previous.as_ref().and_then(|member| member.consumer.clone()).unwrap_or_default();
        if reports_change(&heartbeat) {
            let stamp = stamp.map(|stamp| (stamp.epoch, stamp.sequence)).unwrap_or_default();
            if stamp <= (state.stamp_epoch, state.stamp_sequence) {
                return Err(KafkaGroupError::Overtaken);
            }
            (state.stamp_epoch, state.stamp_sequence) = stamp;
        }
        let member_epoch = heartbeat.member_epoch;
        if let Some(member) = previous.as_ref().filter(|_| member_epoch < JOIN_EPOCH) {
            self.leave_consumer(now, member.clone(), state, member_epoch, effects);
            effects.responses.push((request, response(KafkaConsumerResponse { member_epoch, ..Default::default() })));
            return Ok(());
        }
        if member_epoch > JOIN_EPOCH && !(state.heartbeat_epoch_min..=state.epoch).contains(&member_epoch) {
            return Err(KafkaGroupError::FencedMemberEpoch);
        }

        let current = previous.is_some().then_some(state.subscription);
        let subscription = match self.look_up_subscription(current, &mut heartbeat) {
            SubscriptionLookup::Found(subscription) => subscription,
            SubscriptionLookup::Required(unresolved) => {
                let unresolved = KafkaConsumerResponse { unresolved: Some(unresolved), ..Default::default() };
                effects.responses.push((request, response(unresolved)));
                return Ok(());
            }
        };
        let assignor = heartbeat.assignor.unwrap_or(if member_epoch == JOIN_EPOCH { 0 } else { state.assignor });
        let needs_targets = previous.is_none() || assignor != state.assignor || subscription.changes_topics;
        state.assignor = assignor;
        state.subscription = subscription.id;
        let member = member_record(&heartbeat, state, previous.as_ref());
        if member_bytes(&member) + subscription.growth > capacity + previous.as_ref().map_or(0, member_bytes) {
            return Err(KafkaGroupError::GroupMaxSizeReached);
        }

        self.adopt_consumer_protocol();
        if let Some(replaced) = previous.filter(|previous| previous.member_id != member.member_id) {
            self.remove_member(&replaced.member_id, KafkaGroupError::FencedInstanceId, effects);
        }
        self.put_member(now, member);
        self.store_subscription(subscription, current);
        if needs_targets {
            self.advance_generation();
        }
        // A member joins without any partitions, even if it had some before it was fenced.
        let owned = if member_epoch == JOIN_EPOCH { Some(KafkaPartitions::default()) } else { heartbeat.owned };
        self.scratch.heartbeats.push(PendingHeartbeat { request, member_id: heartbeat.member_id, member_epoch, owned });
        Ok(())
    }

    /// Returns the member that a heartbeat updates or, if a static member returns, replaces. Only a join can have none.
    fn find_consumer(&self, heartbeat: &KafkaConsumerHeartbeat) -> Result<Option<&KafkaMemberRecord>, KafkaGroupError> {
        let KafkaConsumerHeartbeat { member_id, instance_id, .. } = heartbeat;
        let is_join = heartbeat.member_epoch == JOIN_EPOCH;
        if !is_join {
            let sender =
                KafkaMemberRef { member_id: member_id.clone(), instance_id: instance_id.clone(), generation: 0 };
            let member = self.membership.identify(&sender)?;
            return if is_classic(member) { Err(KafkaGroupError::UnknownMemberId) } else { Ok(Some(member)) };
        }
        let is_away = |member: &KafkaMemberRecord| member.consumer.as_ref().is_some_and(|it| it.epoch == AWAY_EPOCH);
        match self.membership.static_member(instance_id).or_else(|| self.membership.member(member_id)) {
            // A static member of the classic protocol stops without leaving.
            Some(member) if member.member_id != *member_id && !is_away(member) && !is_classic(member) => {
                Err(KafkaGroupError::UnreleasedInstanceId)
            }
            None if self.membership.len() >= MEMBERS_MAX => Err(KafkaGroupError::GroupMaxSizeReached),
            member => Ok(member),
        }
    }

    fn leave_consumer(
        &mut self,
        now: Instant,
        member: KafkaMemberRecord,
        state: KafkaConsumerRecord,
        member_epoch: i32,
        effects: &mut CoordinatorEffects,
    ) {
        if member_epoch == AWAY_EPOCH && !member.instance_id.is_empty() {
            // Its target reserves its partitions.
            let state = KafkaConsumerRecord { epoch: AWAY_EPOCH, assigned: None, revoking: None, ..state };
            self.sessions.remove(&member.member_id);
            self.put_member(now, KafkaMemberRecord { consumer: Some(state), ..member });
        } else {
            self.remove_member(&member.member_id, KafkaGroupError::UnknownMemberId, effects);
            self.advance_generation();
        }
    }

    fn adopt_consumer_protocol(&mut self) {
        if self.membership.consumer.is_none() {
            let assignment_epoch = self.membership.generation;
            self.membership.consumer = Some(KafkaConsumerGroupRecord { assignment_epoch, ..Default::default() });
            CONSUMER_PROTOCOL_TYPE.clone_into(&mut self.membership.protocol_type);
            self.membership.leader.clear();
            self.pending.clear();
        }
    }

    /// Marks the members' targets as outdated.
    pub(super) fn advance_generation(&mut self) {
        self.prune_subscriptions();
        self.membership.generation = self.membership.generation.checked_add(1).unwrap_or(1);
        let is_empty = self.membership.is_empty();
        self.set_state(if is_empty { KafkaGroupState::Empty } else { KafkaGroupState::PreparingRebalance });
    }
}

fn member_record(
    heartbeat: &KafkaConsumerHeartbeat,
    mut state: KafkaConsumerRecord,
    previous: Option<&KafkaMemberRecord>,
) -> KafkaMemberRecord {
    state.epoch = state.epoch.max(JOIN_EPOCH);
    state.rack = heartbeat.rack.clone().unwrap_or(state.rack);
    let unchanged = previous.filter(|_| heartbeat.member_epoch != JOIN_EPOCH);
    let rebalance_timeout_ms = heartbeat.rebalance_timeout_ms.or(previous.map(|member| member.rebalance_timeout_ms));
    // The repeated join of a classic predecessor must not fence this member.
    let previous_id = previous.map(|member| if is_classic(member) { &member.member_id } else { &member.previous_id });
    KafkaMemberRecord {
        member_id: heartbeat.member_id.clone(),
        instance_id: unchanged.map_or(&heartbeat.instance_id, |member| &member.instance_id).clone(),
        client_id: heartbeat.client_id.clone(),
        client_host: heartbeat.client_host.clone(),
        session_timeout_ms: CONSUMER_SESSION_TIMEOUT_MS,
        rebalance_timeout_ms: rebalance_timeout_ms.unwrap_or(REBALANCE_TIMEOUT_MS_DEFAULT),
        previous_id: previous_id.cloned().unwrap_or_default(),
        consumer: Some(state),
        ..KafkaMemberRecord::default()
    }
}

fn response(consumer: KafkaConsumerResponse) -> KafkaGroupResponse {
    KafkaGroupResponse { consumer: Some(consumer), ..KafkaGroupResponse::default() }
}
