//! Moves members towards their targets, one heartbeat at a time.
//!
//! A member first releases the partitions that are not in its target. Only then does it enter the new generation, and receive
//! those partitions of its target that no other member still has. A partition therefore never has two owners.

use std::time::{Duration, Instant};

use weft_proto::internal::v1::{
    KafkaConsumerRecord, KafkaConsumerResponse, KafkaGroupError, KafkaMemberRecord, KafkaPartitions,
};
use weft_proto::v1::KafkaGroupState;

use super::partitions::{PartitionSet, partitions_in, stored};
use super::{AWAY_EPOCH, GroupTopics, JOIN_EPOCH, assignors, response};
use crate::group::active::ActiveGroup;
use crate::group::limits::{HEARTBEAT_INTERVAL_MS, WAITING_HEARTBEAT_INTERVAL_MS};
use crate::group::{CoordinatorEffects, RequestId, response_with};

/// A valid heartbeat that gets its response at the end of the round.
#[derive(Debug)]
pub(in crate::group) struct PendingHeartbeat {
    pub(super) request: RequestId,
    pub(super) member_id: String,
    pub(super) member_epoch: i32,
    pub(super) owned: Option<KafkaPartitions>,
}

impl ActiveGroup {
    /// Computes new targets if they are outdated, and responds to the round's heartbeats and joins.
    pub(in crate::group) fn settle(&mut self, now: Instant, topics: GroupTopics<'_>, effects: &mut CoordinatorEffects) {
        self.try_downgrade(now, topics, effects);
        let generation = self.membership.generation;
        if let Some(group) = self.membership.consumer.as_mut().filter(|group| group.assignment_epoch != generation) {
            group.assignment_epoch = generation;
            self.compute_targets();
            effects.rebalances += u64::from(!self.membership.is_empty());
        }
        for heartbeat in std::mem::take(&mut self.scratch.heartbeats) {
            effects
                .responses
                .push((heartbeat.request, self.reconcile(now, &heartbeat).map_or_else(response_with, response)));
        }
        for join in std::mem::take(&mut self.scratch.joins) {
            effects.responses.push((join.request, self.complete_mixed_join(now, join).unwrap_or_else(response_with)));
        }

        if self.membership.is_assigned_by_coordinator() {
            let is_stable = self
                .membership
                .members()
                .flat_map(|member| &member.consumer)
                .all(|it| has_reached_target(it, generation));
            let state = if is_stable { KafkaGroupState::Stable } else { KafkaGroupState::CompletingRebalance };
            if state != self.membership.state {
                self.set_state(state);
            }
        }
    }

    fn compute_targets(&mut self) {
        let Some(group) = &self.membership.consumer else { return };
        let mut members: Vec<KafkaMemberRecord> = self.membership.members().cloned().collect();
        // A static member keeps its position when it returns with another member ID.
        members.sort_by(|one, other| one.instance_id.cmp(&other.instance_id));
        let states: Vec<&KafkaConsumerRecord> =
            members.iter_mut().map(|it| &*it.consumer.get_or_insert_default()).collect();
        let (name, targets) = assignors::assign(&group.subscriptions, &states);
        name.clone_into(&mut self.membership.protocol);
        self.mark_changed();
        for (mut member, target) in members.into_iter().zip(targets) {
            member.consumer.get_or_insert_default().target = stored(&target);
            self.store_member(member);
        }
    }

    fn reconcile(
        &mut self,
        now: Instant,
        heartbeat: &PendingHeartbeat,
    ) -> Result<KafkaConsumerResponse, KafkaGroupError> {
        // A later request of this round may have removed the member.
        let member = self.membership.member(&heartbeat.member_id).ok_or(KafkaGroupError::UnknownMemberId)?;
        let before =
            member.consumer.as_ref().filter(|it| it.epoch != AWAY_EPOCH).ok_or(KafkaGroupError::UnknownMemberId)?;
        let owned: Option<PartitionSet> = heartbeat.owned.as_ref().map(|owned| partitions_in(Some(owned)).collect());
        let mut state = self.next_state(before, owned.as_ref());
        if state.epoch != before.epoch {
            // The member continues with its present epoch if this response is lost.
            let known = if heartbeat.member_epoch == JOIN_EPOCH { state.epoch } else { heartbeat.member_epoch };
            state.heartbeat_epoch_min = state.heartbeat_epoch_min.max(known);
        }
        state.is_confirmed = match &owned {
            Some(owned) => stored(owned) == state.assigned,
            None => before.is_confirmed && before.assigned == state.assigned,
        };

        let is_informed = state.is_confirmed && owned.is_none() && heartbeat.member_epoch == state.epoch;
        let is_waiting = state.assigned != state.target && state.revoking.is_none();
        let response = KafkaConsumerResponse {
            unresolved: None,
            member_epoch: state.epoch,
            heartbeat_interval_ms: if is_waiting { WAITING_HEARTBEAT_INTERVAL_MS } else { HEARTBEAT_INTERVAL_MS },
            assignment: (!is_informed).then(|| state.assigned.clone().unwrap_or_default()),
        };
        if state.revoking != before.revoking
            && let Some(session) = self.sessions.get_mut(&heartbeat.member_id)
        {
            let timeout = Duration::from_millis(member.rebalance_timeout_ms.into());
            session.revoke_by = state.revoking.as_ref().map(|_| now + timeout);
        }
        if state != *before {
            self.store_member(KafkaMemberRecord { consumer: Some(state), ..member.clone() });
        }
        Ok(response)
    }

    /// Returns a member's state after a heartbeat. Without `owned`, the member may have everything that it was ever given.
    pub(super) fn next_state(&self, before: &KafkaConsumerRecord, owned: Option<&PartitionSet>) -> KafkaConsumerRecord {
        let generation = self.membership.generation;
        let may_own =
            |partitions: &PartitionSet| !partitions.is_empty() && owned.is_none_or(|it| !it.is_disjoint(partitions));
        let mut state = before.clone();
        if has_reached_target(before, generation) || may_own(&partitions_in(before.revoking.as_ref()).collect()) {
            return state;
        }

        let target: PartitionSet = partitions_in(before.target.as_ref()).collect();
        let (mut assigned, surplus): (PartitionSet, PartitionSet) =
            partitions_in(before.assigned.as_ref()).partition(|partition| target.contains(partition));
        let mut has_released = state.revoking.take().is_some();
        if may_own(&surplus) {
            state.revoking = stored(&surplus);
            state.epoch = state.epoch.saturating_add(has_released.into());
        } else {
            has_released |= !surplus.is_empty();
            state.epoch = generation;
            let mut free = &target - &assigned;
            let others = self.membership.members().filter_map(|member| member.consumer.as_ref());
            for other in others.filter(|other| !std::ptr::eq(*other, before)) {
                for partition in partitions_in(other.assigned.as_ref()).chain(partitions_in(other.revoking.as_ref())) {
                    free.remove(&partition);
                }
            }
            assigned.append(&mut free);
        }
        if has_released || before.epoch == JOIN_EPOCH {
            state.commit_epoch_min = state.epoch;
        }
        state.assigned = stored(&assigned);
        state
    }
}

fn has_reached_target(state: &KafkaConsumerRecord, generation: i32) -> bool {
    state.epoch == generation && state.revoking.is_none() && state.assigned == state.target
}
