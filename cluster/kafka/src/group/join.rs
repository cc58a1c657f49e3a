//! The join phase of a rebalance, which ends with a new generation.
//!
//! The client's node repeats a join until it gets a response. A first join is recognised by its `new_member_id`, so repeating it never
//! adds a second member.

use std::time::{Duration, Instant};

use weft_proto::internal::v1::{
    KafkaGroupError, KafkaGroupResponse, KafkaJoin, KafkaJoined, KafkaMemberRecord, KafkaMemberRef,
};
use weft_proto::v1::KafkaGroupState;

use super::active::{ActiveGroup, InitialDelay, pending_bytes, rebalance_timeout};
use super::consumer::GroupTopics;
use super::leader_watch::LeaderWatch;
use super::limits::{
    INITIAL_DELAY, INITIAL_DELAY_MAX, MEMBERS_MAX, PROTOCOL_NAME_BYTES_MAX, PROTOCOLS_MAX, SESSION_TIMEOUTS_MS,
};
use super::membership::{Membership, is_classic, member_bytes};
use super::{CoordinatorEffects, RequestId, response_with};

impl ActiveGroup {
    /// Responds with the member's generation, after a rebalance if one is needed. The group may grow by `capacity` bytes.
    pub(super) fn join(
        &mut self,
        now: Instant,
        request: RequestId,
        mut join: KafkaJoin,
        capacity: usize,
        topics: GroupTopics<'_>,
        effects: &mut CoordinatorEffects,
    ) -> Result<(), KafkaGroupError> {
        let is_mixed = self.membership.is_assigned_by_coordinator();
        let sender = join.member.take().unwrap_or_default();
        let is_first = sender.member_id.is_empty();
        let member_id = if is_first { join.new_member_id.clone() } else { sender.member_id.clone() };
        let previous = self.previous_record(&sender, &member_id)?.cloned();
        if previous.as_ref().is_some_and(|it| it.member_id == member_id && !is_classic(it)) {
            return Err(KafkaGroupError::UnknownMemberId);
        }
        self.check_join(&join, previous.as_ref())?;

        let is_pending = self.pending.contains_key(&member_id);
        if previous.is_none() && !is_pending && self.membership.len() + self.pending.len() >= MEMBERS_MAX {
            return Err(KafkaGroupError::GroupMaxSizeReached);
        }
        let needs_member_id = is_first && sender.instance_id.is_empty() && join.requires_member_id;
        let can_skip_assignment = join.can_skip_assignment;
        // A repeated join finds its own record, so it does not start a second rebalance.
        let must_rebalance =
            join.assignment_is_outdated && previous.as_ref().is_some_and(|it| it.member_id != member_id);
        let protocol_type = std::mem::take(&mut join.protocol_type);
        let member = member_record(member_id.clone(), sender.instance_id, join, previous.as_ref());
        let released = previous.as_ref().map_or(0, member_bytes) + usize::from(is_pending) * pending_bytes(&member_id);
        let remaining =
            (capacity + released).checked_sub(member_bytes(&member)).ok_or(KafkaGroupError::GroupMaxSizeReached)?;

        if needs_member_id {
            if previous.is_none() {
                let timeout = Duration::from_millis(member.session_timeout_ms.into());
                self.pending.insert(member_id.clone(), now + timeout);
            }
            let joined = Some(KafkaJoined { member_id, ..KafkaJoined::default() });
            let response = KafkaGroupResponse { joined, ..response_with(KafkaGroupError::MemberIdRequired) };
            effects.responses.push((request, response));
            return Ok(());
        }
        if is_mixed {
            return self.join_mixed(now, request, (member, previous), remaining, topics, effects);
        }
        self.pending.remove(&member_id);
        self.membership.protocol_type = protocol_type;
        self.membership.consumer = None;
        if self.admit(now, member, previous.as_ref(), is_first, effects) && !must_rebalance {
            effects.responses.push((request, joined(&self.membership, &member_id, can_skip_assignment)));
            if member_id == self.membership.leader && !can_skip_assignment && self.leader_watch.is_none() {
                self.leader_watch = LeaderWatch::of(&self.membership);
                self.check_watched_topics(now, topics, effects);
            }
            return Ok(());
        }

        self.start_rebalance(now, effects);
        if let Some(delay) = self.initial_delay.as_mut().filter(|_| previous.is_none()) {
            delay.until = delay.latest.min(now + INITIAL_DELAY);
        }
        if let Some(session) = self.sessions.get_mut(&member_id) {
            session.wait(request, effects);
        }
        self.try_complete_join(now, effects);
        Ok(())
    }

    /// Returns the record that a join updates or, if a static member has restarted, replaces.
    fn previous_record(
        &self,
        sender: &KafkaMemberRef,
        member_id: &str,
    ) -> Result<Option<&KafkaMemberRecord>, KafkaGroupError> {
        let is_first = sender.member_id.is_empty();
        let is_static = !sender.instance_id.is_empty();
        match (is_first, is_static) {
            _ if member_id.is_empty() => Err(KafkaGroupError::UnknownMemberId),
            (true, true) => match self.membership.static_member(&sender.instance_id) {
                // The repeated join of a replaced process must not fence its successor.
                Some(current) if current.previous_id == member_id => Err(KafkaGroupError::FencedInstanceId),
                current => Ok(current),
            },
            (true, false) => Ok(self.membership.member(member_id)),
            (false, false) if self.pending.contains_key(member_id) => Ok(None),
            (false, _) => self.membership.identify(sender).map(Some),
        }
    }

    fn check_join(&self, join: &KafkaJoin, previous: Option<&KafkaMemberRecord>) -> Result<(), KafkaGroupError> {
        if !SESSION_TIMEOUTS_MS.contains(&join.session_timeout_ms) {
            return Err(KafkaGroupError::InvalidSessionTimeout);
        }
        let is_consistent = (1..=PROTOCOL_NAME_BYTES_MAX).contains(&join.protocol_type.len())
            && join.protocols.len() <= PROTOCOLS_MAX
            && join.protocols.iter().all(|protocol| protocol.name.len() <= PROTOCOL_NAME_BYTES_MAX)
            && (self.membership.is_empty() || self.membership.protocol_type == join.protocol_type)
            && self.membership.supports(&join.protocols, previous.map(|member| member.member_id.as_str()));
        if is_consistent { Ok(()) } else { Err(KafkaGroupError::InconsistentGroupProtocol) }
    }

    /// Stores a member, and returns whether it can continue in the current generation.
    fn admit(
        &mut self,
        now: Instant,
        member: KafkaMemberRecord,
        previous: Option<&KafkaMemberRecord>,
        is_first: bool,
        effects: &mut CoordinatorEffects,
    ) -> bool {
        let Some(previous) = previous else {
            self.put_member(now, member);
            return false;
        };
        let has_restarted = previous.member_id != member.member_id;
        let is_unchanged = !has_restarted && previous.protocols == member.protocols;
        let is_leader = self.membership.leader == previous.member_id;
        if has_restarted {
            self.remove_member(&previous.member_id, KafkaGroupError::FencedInstanceId, effects);
            if is_leader {
                self.membership.leader.clone_from(&member.member_id);
            }
        }
        self.put_member(now, member);
        match self.membership.state {
            // The group leader is assigning partitions to the IDs and subscriptions that it was given.
            KafkaGroupState::CompletingRebalance => is_unchanged,
            KafkaGroupState::Stable if is_first => self.membership.select_protocol() == self.membership.protocol,
            // The group leader rejoins to request a rebalance, for example when a new topic matches a subscription.
            KafkaGroupState::Stable => is_unchanged && !is_leader,
            _ => false,
        }
    }

    /// Requires all members to rejoin, unless they already have to.
    pub(super) fn start_rebalance(&mut self, now: Instant, effects: &mut CoordinatorEffects) {
        if self.membership.state == KafkaGroupState::PreparingRebalance {
            return;
        }
        for session in self.sessions.values_mut() {
            session.respond(now, response_with(KafkaGroupError::RebalanceInProgress), effects);
        }
        let deadline = now + rebalance_timeout(&self.membership);
        if self.membership.state == KafkaGroupState::Empty {
            self.initial_delay = Some(InitialDelay { until: now, latest: deadline.min(now + INITIAL_DELAY_MAX) });
        }
        self.deadline = Some(deadline);
        self.leader_watch = None;
        self.set_state(KafkaGroupState::PreparingRebalance);
    }

    /// Starts the next generation if all members have rejoined, or the rebalance timeout has passed.
    pub(super) fn try_complete_join(&mut self, now: Instant, effects: &mut CoordinatorEffects) {
        if self.membership.state != KafkaGroupState::PreparingRebalance {
            return;
        }
        self.initial_delay.take_if(|delay| delay.until <= now);
        let all_joined = self.pending.is_empty() && self.sessions.values().all(|session| session.waiting.is_some());
        let has_timed_out = self.deadline.is_none_or(|deadline| deadline <= now);
        if !self.membership.is_empty() && (self.initial_delay.is_some() || !(all_joined || has_timed_out)) {
            return;
        }

        // Static members stay until their sessions expire.
        let members = self.sessions.values().zip(self.membership.members());
        let late = members.filter(|(session, member)| session.waiting.is_none() && member.instance_id.is_empty());
        for member_id in late.map(|(_, member)| member.member_id.clone()).collect::<Vec<_>>() {
            self.remove_member(&member_id, KafkaGroupError::UnknownMemberId, effects);
        }
        self.initial_delay = None;
        self.deadline = (!self.membership.is_empty()).then(|| now + rebalance_timeout(&self.membership));

        let rejoined = self.sessions.iter().filter(|(_, session)| session.waiting.is_some());
        let leader = rejoined.map(|(member_id, _)| member_id).min_by_key(|id| **id != self.membership.leader).cloned();
        match leader {
            Some(leader) => self.start_generation(now, leader, effects),
            None if self.membership.is_empty() => self.start_generation(now, String::new(), effects),
            None => {}
        }
    }

    fn start_generation(&mut self, now: Instant, leader: String, effects: &mut CoordinatorEffects) {
        self.membership.generation = self.membership.generation.checked_add(1).unwrap_or(1);
        self.membership.protocol = self.membership.select_protocol();
        self.membership.leader = leader;
        if self.membership.is_empty() {
            return self.set_state(KafkaGroupState::Empty);
        }
        self.set_state(KafkaGroupState::CompletingRebalance);
        effects.rebalances += 1;
        for (member_id, session) in &mut self.sessions {
            session.must_sync = true;
            session.respond(now, joined(&self.membership, member_id, false), effects);
        }
    }
}

fn member_record(
    member_id: String,
    instance_id: String,
    join: KafkaJoin,
    previous: Option<&KafkaMemberRecord>,
) -> KafkaMemberRecord {
    // Version 0 of the request has no rebalance timeout.
    let rebalance_timeout_ms = Some(join.rebalance_timeout_ms).filter(|ms| *ms > 0).unwrap_or(join.session_timeout_ms);
    let previous_id = previous.map(|previous| match previous.member_id == member_id {
        true => previous.previous_id.clone(),
        false => previous.member_id.clone(),
    });
    KafkaMemberRecord {
        member_id,
        instance_id: previous.map_or(instance_id, |previous| previous.instance_id.clone()),
        client_id: join.client_id,
        client_host: join.client_host,
        session_timeout_ms: join.session_timeout_ms.unsigned_abs(),
        rebalance_timeout_ms: rebalance_timeout_ms.unsigned_abs(),
        protocols: join.protocols,
        assignment: previous.map(|previous| previous.assignment.clone()).unwrap_or_default(),
        previous_id: previous_id.unwrap_or_default(),
        consumer: None,
    }
}

fn joined(membership: &Membership, member_id: &str, can_skip_assignment: bool) -> KafkaGroupResponse {
    let mut joined = KafkaJoined {
        generation: membership.generation,
        protocol: membership.protocol.clone(),
        leader: membership.leader.clone(),
        member_id: member_id.to_owned(),
        ..KafkaJoined::default()
    };
    if let Some(leader) = membership.member(member_id).filter(|_| member_id == membership.leader) {
        match membership.state {
            // A restarted static leader must go on watching the members' topics, but a stable group would ignore its assignments.
            KafkaGroupState::Stable if can_skip_assignment => {
                joined.members = membership.describe();
                joined.skip_assignment = true;
            }
            // Older clients would assign, so their response names their former ID as leader.
            KafkaGroupState::Stable => joined.leader.clone_from(&leader.previous_id),
            _ => joined.members = membership.describe(),
        }
    }
    KafkaGroupResponse { joined: Some(joined), ..KafkaGroupResponse::default() }
}
