//! An active group at its coordinator: sessions, syncs, leaves and timeouts. `join` has the first phase of a rebalance.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_proto::internal::v1::{
    KafkaGroupError, KafkaGroupResponse, KafkaMemberRecord, KafkaMemberRef, KafkaMembershipRecord, KafkaSync,
};
use weft_proto::v1::KafkaGroupState;

use super::consumer::ConsumerScratch;
use super::leader_watch::LeaderWatch;
use super::limits::MEMBER_OVERHEAD_BYTES;
use super::membership::{Membership, member_bytes};
use super::{CoordinatorEffects, RequestId, response_with};

#[derive(Debug)]
pub(super) struct ActiveGroup {
    pub(super) membership: Membership,
    /// One for each member.
    pub(super) sessions: BTreeMap<String, MemberSession>,
    /// The IDs that were returned with MEMBER_ID_REQUIRED, and when they expire.
    pub(super) pending: BTreeMap<String, Instant>,
    /// When members are removed that have not rejoined or, after the join phase, not synced.
    pub(super) deadline: Option<Instant>,
    pub(super) initial_delay: Option<InitialDelay>,
    pub(super) leader_watch: Option<LeaderWatch>,
    pub(super) scratch: ConsumerScratch,
    /// Set if the membership has changes to replicate: the IDs of added, changed and removed members.
    changes: Option<BTreeSet<String>>,
}

#[derive(Debug)]
pub(super) struct MemberSession {
    timeout: Duration,
    /// Ignored while a request waits, because the client cannot send heartbeats meanwhile.
    expires: Instant,
    /// A join while the group prepares a rebalance, or a sync while it completes one.
    pub(super) waiting: Option<RequestId>,
    /// The member has not yet requested its assignment in this generation.
    pub(super) must_sync: bool,
    /// In the consumer protocol: when the member is removed unless it has released its revoked partitions, or rejoined.
    pub(super) revoke_by: Option<Instant>,
}

/// Postpones the first generation, so that members that start together need only one rebalance.
#[derive(Debug)]
pub(super) struct InitialDelay {
    pub(super) until: Instant,
    pub(super) latest: Instant,
}

impl MemberSession {
    fn new(now: Instant, member: &KafkaMemberRecord) -> Self {
        let timeout = Duration::from_millis(member.session_timeout_ms.into());
        let is_revoking = member.consumer.as_ref().is_some_and(|state| state.revoking.is_some());
        let revoke_by = is_revoking.then(|| now + Duration::from_millis(member.rebalance_timeout_ms.into()));
        MemberSession { timeout, expires: now + timeout, waiting: None, must_sync: false, revoke_by }
    }

    pub(super) fn wait(&mut self, request: RequestId, effects: &mut CoordinatorEffects) {
        effects.replaced.extend(self.waiting.replace(request));
    }

    /// Responds to the waiting request, if there is one, and restarts the session timeout.
    pub(super) fn respond(&mut self, now: Instant, response: KafkaGroupResponse, effects: &mut CoordinatorEffects) {
        if let Some(request) = self.waiting.take() {
            effects.responses.push((request, response));
            self.expires = now + self.timeout;
        }
    }
}

impl ActiveGroup {
    /// Continues from a stored membership. All timeouts restart.
    pub(super) fn new(now: Instant, membership: Membership) -> Self {
        let is_classic = membership.consumer.is_none();
        let must_sync = is_classic && membership.state == KafkaGroupState::CompletingRebalance;
        let is_rebalancing = must_sync || (is_classic && membership.state == KafkaGroupState::PreparingRebalance);
        let session = |member: &KafkaMemberRecord| {
            (member.member_id.clone(), MemberSession { must_sync, ..MemberSession::new(now, member) })
        };
        ActiveGroup {
            sessions: membership.members().map(session).collect(),
            pending: BTreeMap::new(),
            deadline: is_rebalancing.then(|| now + rebalance_timeout(&membership)),
            initial_delay: None,
            leader_watch: LeaderWatch::of(&membership),
            scratch: ConsumerScratch::default(),
            changes: None,
            membership,
        }
    }

    /// Continues as `successor`, which began as a copy of the membership. The clients' nodes repeat the waiting requests.
    pub(super) fn replace_with(&mut self, successor: ActiveGroup, effects: &mut CoordinatorEffects) {
        let previous = std::mem::replace(self, successor);
        effects.replaced.extend(previous.sessions.values().filter_map(|session| session.waiting));
        self.pending = previous.pending;
        self.changes.get_or_insert_default().extend(previous.changes.unwrap_or_default());
    }

    /// Returns whether the shard's state holds everything that is known of the group.
    pub(super) fn is_idle(&self) -> bool {
        self.membership.is_empty() && self.pending.is_empty() && self.changes.is_none()
    }

    /// Returns the size of the members and pending members.
    pub(super) fn bytes(&self) -> usize {
        self.membership.bytes() + self.pending.keys().map(|member_id| pending_bytes(member_id)).sum::<usize>()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let sessions = self.sessions.values().filter(|session| session.waiting.is_none());
        let expiries = sessions.map(|session| session.expires).chain(self.pending.values().copied());
        let expiries = expiries.chain(self.sessions.values().filter_map(|session| session.revoke_by));
        expiries.chain(self.deadline).chain(self.initial_delay.as_ref().map(|delay| delay.until)).min()
    }

    /// Returns the changes since the last call.
    pub(super) fn take_changes(&mut self) -> Option<KafkaMembershipRecord> {
        let mut members = Vec::new();
        let mut removed = Vec::new();
        for member_id in self.changes.take()? {
            match self.membership.member(&member_id) {
                Some(member) => members.push(member.clone()),
                None => removed.push(member_id),
            }
        }
        let subscriptions = std::mem::take(&mut self.scratch.changed_subscriptions);
        Some(self.membership.record(members, removed, |id| subscriptions.contains(&id)))
    }

    /// Restarts a member's session timeout.
    pub(super) fn renew(&mut self, now: Instant, member_id: &str) {
        if let Some(session) = self.sessions.get_mut(member_id) {
            session.expires = now + session.timeout;
        }
    }

    /// Returns whether a classic member's heartbeat can do more than restart its session timeout.
    pub(super) fn can_change_on_heartbeat(&self, sender: &KafkaMemberRef) -> bool {
        self.membership.is_assigned_by_coordinator()
            || (self.leader_watch.is_some() && sender.member_id == self.membership.leader)
    }

    pub(super) fn heartbeat(&mut self, now: Instant, sender: &KafkaMemberRef) -> Result<(), KafkaGroupError> {
        self.membership.check_generation(sender)?;
        self.renew(now, &sender.member_id);
        match self.membership.state {
            KafkaGroupState::PreparingRebalance => Err(KafkaGroupError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Responds with the member's assignment once the group leader has sent it. The group may grow by `capacity` bytes.
    pub(super) fn sync(
        &mut self,
        now: Instant,
        request: RequestId,
        sync: KafkaSync,
        capacity: usize,
        effects: &mut CoordinatorEffects,
    ) -> Result<(), KafkaGroupError> {
        let sender = sync.member.unwrap_or_default();
        self.heartbeat(now, &sender)?;
        if sync.protocol_type.is_some_and(|name| name != self.membership.protocol_type)
            || sync.protocol.is_some_and(|name| name != self.membership.protocol)
        {
            return Err(KafkaGroupError::InconsistentGroupProtocol);
        }
        let is_completing = self.membership.state == KafkaGroupState::CompletingRebalance;
        if is_completing && sender.member_id == self.membership.leader {
            self.assign(sync.assignments, capacity)?;
        }
        if let Some(session) = self.sessions.get_mut(&sender.member_id) {
            session.must_sync = false;
            session.wait(request, effects);
        }
        if self.membership.state == KafkaGroupState::Stable {
            // Both maps are ordered by member ID.
            let members = self.sessions.values_mut().zip(self.membership.members());
            for (session, member) in members.filter(|(session, _)| session.waiting.is_some()) {
                let assignment = member.assignment.clone();
                session.respond(now, KafkaGroupResponse { assignment, ..KafkaGroupResponse::default() }, effects);
            }
        }
        Ok(())
    }

    fn assign(&mut self, mut assignments: BTreeMap<String, Bytes>, capacity: usize) -> Result<(), KafkaGroupError> {
        let assigned = |member: &KafkaMemberRecord| KafkaMemberRecord {
            assignment: assignments.remove(&member.member_id).unwrap_or_default(),
            ..member.clone()
        };
        let members: Vec<_> = self.membership.members().map(assigned).collect();
        if members.iter().map(member_bytes).sum::<usize>() > self.membership.bytes() + capacity {
            return Err(KafkaGroupError::GroupMaxSizeReached);
        }
        members.into_iter().for_each(|member| self.store_member(member));
        self.set_state(KafkaGroupState::Stable);
        Ok(())
    }

    /// Removes members, and returns one result for each.
    pub(super) fn leave(
        &mut self,
        now: Instant,
        members: &[KafkaMemberRef],
        effects: &mut CoordinatorEffects,
    ) -> Vec<i32> {
        let members_before = self.membership.len();
        let results = members.iter().map(|member| self.leave_one(member, effects).err().unwrap_or_default().into());
        let results = results.collect();
        self.after_removals(now, members_before, effects);
        results
    }

    fn leave_one(&mut self, leaving: &KafkaMemberRef, effects: &mut CoordinatorEffects) -> Result<(), KafkaGroupError> {
        if self.pending.remove(&leaving.member_id).is_some() {
            return Ok(());
        }
        // An administrator removes a static member by its instance ID alone.
        let member = match leaving.member_id.is_empty() {
            true => self.membership.static_member(&leaving.instance_id).ok_or(KafkaGroupError::UnknownMemberId)?,
            false => self.membership.identify(leaving)?,
        };
        let member_id = member.member_id.clone();
        self.remove_member(&member_id, KafkaGroupError::UnknownMemberId, effects);
        Ok(())
    }

    /// Handles all timeouts that have passed.
    pub(super) fn tick(&mut self, now: Instant, effects: &mut CoordinatorEffects) {
        self.pending.retain(|_, expires| *expires > now);
        let is_joining = self.membership.state == KafkaGroupState::PreparingRebalance;
        let sync_is_over = !is_joining && self.deadline.take_if(|deadline| *deadline <= now).is_some();
        let has_failed = |session: &MemberSession| {
            (session.waiting.is_none() && session.expires <= now)
                || (sync_is_over && session.must_sync)
                || session.revoke_by.is_some_and(|deadline| deadline <= now)
        };
        let failed = self.sessions.iter().filter(|(_, session)| has_failed(session));
        let failed: Vec<String> = failed.map(|(member_id, _)| member_id.clone()).collect();

        let members_before = self.membership.len();
        for member_id in failed {
            self.remove_member(&member_id, KafkaGroupError::UnknownMemberId, effects);
        }
        self.after_removals(now, members_before, effects);
    }

    fn after_removals(&mut self, now: Instant, members_before: usize, effects: &mut CoordinatorEffects) {
        let has_lost_members = self.membership.len() < members_before;
        if self.membership.consumer.is_some() {
            if has_lost_members {
                self.advance_generation();
            }
            return;
        }
        if has_lost_members {
            self.start_rebalance(now, effects);
        }
        self.try_complete_join(now, effects);
    }

    /// Adds or updates a member, and restarts its session timeout.
    pub(super) fn put_member(&mut self, now: Instant, member: KafkaMemberRecord) {
        let mut session = MemberSession::new(now, &member);
        if let Some(previous) = self.sessions.get(&member.member_id) {
            session.waiting = previous.waiting;
            session.must_sync = previous.must_sync;
            session.revoke_by = previous.revoke_by;
        }
        self.sessions.insert(member.member_id.clone(), session);
        self.store_member(member);
    }

    pub(super) fn store_member(&mut self, member: KafkaMemberRecord) {
        if self.membership.member(&member.member_id) != Some(&member) {
            self.changes.get_or_insert_default().insert(member.member_id.clone());
            self.membership.put(member);
        }
    }

    /// Removes a member. Its waiting request fails with `error`.
    pub(super) fn remove_member(&mut self, member_id: &str, error: KafkaGroupError, effects: &mut CoordinatorEffects) {
        let waiting = self.sessions.remove(member_id).and_then(|session| session.waiting);
        effects.responses.extend(waiting.map(|request| (request, response_with(error))));
        self.membership.remove(member_id);
        self.changes.get_or_insert_default().insert(member_id.to_owned());
    }

    pub(super) fn set_state(&mut self, state: KafkaGroupState) {
        self.membership.state = state;
        self.mark_changed();
    }

    pub(super) fn mark_changed(&mut self) {
        self.changes.get_or_insert_default();
    }
}

/// Returns the longest rebalance timeout of the members.
pub(super) fn rebalance_timeout(membership: &Membership) -> Duration {
    let timeout_ms = membership.members().map(|member| member.rebalance_timeout_ms).max();
    Duration::from_millis(timeout_ms.unwrap_or(0).max(1).into())
}

/// Returns the size of a pending member that counts against the limits.
pub(super) fn pending_bytes(member_id: &str) -> usize {
    MEMBER_OVERHEAD_BYTES + member_id.len()
}
