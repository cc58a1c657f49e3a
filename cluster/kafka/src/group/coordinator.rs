//! The coordinator of all Kafka groups of one shard, for one epoch of its leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_cluster_base::ids::Epoch;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::kafka_group_command::Command;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaCommit, KafkaExpire, KafkaGroupCommand, KafkaGroupError, KafkaGroupRequest, KafkaGroupResponse, KafkaStamp,
};

use super::active::ActiveGroup;
use super::consumer::GroupTopics;
use super::limits::{MEMBERS_BYTES_MAX, ShardLimits};
use super::membership::clear_unused_id;
use super::store::key_bytes;
use super::{GroupKey, GroupStore, offsets, response_with};

/// Identifies a request until it has a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// The results of one round of requests.
#[derive(Debug, Default)]
pub struct CoordinatorEffects {
    /// To be applied in order. The result of a command is the response to its request, if it has one.
    pub commands: Vec<(Option<RequestId>, KafkaGroupCommand)>,
    /// To be sent only after all commands are applied.
    pub responses: Vec<(RequestId, KafkaGroupResponse)>,
    /// Waiting requests that get no response, because the member has sent another one or the group has changed its protocol.
    pub replaced: Vec<RequestId>,
    /// The number of generations with members that have started.
    pub rebalances: u64,
}

/// The limits that replicas apply to this coordinator's commands.
const LIMITS: ShardLimits = ShardLimits::new(true);

/// Runs the group protocol in rounds: any number of calls to `handle`, then `finish_round`.
///
/// A round's commands must be applied before the next round begins. If one is not applied, the coordinator must be replaced.
#[derive(Debug)]
pub struct Coordinator {
    epoch: Epoch,
    /// The groups with members or pending members. Only the store holds the others.
    groups: BTreeMap<GroupKey, TrackedGroup>,
    timers: BTreeSet<(Instant, GroupKey)>,
    /// The groups that this round may have changed.
    touched: BTreeSet<GroupKey>,
    bytes: usize,
}

#[derive(Debug)]
struct TrackedGroup {
    group: ActiveGroup,
    /// The group's entry in `timers`. Heartbeats only postpone deadlines, so they leave it unchanged.
    timer: Option<Instant>,
    /// The group's share of `bytes`.
    bytes: usize,
}

impl Coordinator {
    /// Takes over the groups of a shard, whose state must include everything committed before this epoch.
    pub fn new(now: Instant, epoch: Epoch, store: &GroupStore) -> Self {
        let mut coordinator =
            Coordinator { epoch, groups: BTreeMap::new(), timers: BTreeSet::new(), touched: BTreeSet::new(), bytes: 0 };
        for (key, membership) in store.memberships().filter(|(_, membership)| !membership.is_empty()) {
            coordinator.track(key.clone(), ActiveGroup::new(now, membership.clone()));
        }
        coordinator
    }

    /// Returns the command that evicts idle groups, and their number, if the shard is nearly full. `keeps_offsets` is as for
    /// [`GroupStore::expiry`].
    pub fn eviction(&self, store: &GroupStore, keeps_offsets: bool) -> Option<(KafkaGroupCommand, usize)> {
        let evicted = store.evictions();
        if evicted.is_empty() {
            return None;
        }
        let count = evicted.len();
        let command = Some(Command::Expire(KafkaExpire { evicted, keeps_offsets, ..KafkaExpire::default() }));
        Some((KafkaGroupCommand { epoch: self.epoch.0, command, ..KafkaGroupCommand::default() }, count))
    }

    /// Returns when the next round must run, even without requests.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    /// Handles a request other than `describe`, which [`GroupStore::describe`] serves. Commits and deletions need a `stamp`, and
    /// so does a heartbeat that [reports a change](super::reports_change).
    pub fn handle(
        &mut self,
        now: Instant,
        store: &GroupStore,
        registry: &State,
        id: RequestId,
        (request, stamp): (KafkaGroupRequest, Option<KafkaStamp>),
        effects: &mut CoordinatorEffects,
    ) {
        let key = GroupKey { namespace: request.namespace, group: request.group };
        let exists = || self.groups.contains_key(&key) || store.membership(&key).is_some();
        let command = match request.request {
            Some(Request::Commit(mut commit)) => {
                let tracked = self.groups.get(&key).map(|tracked| &tracked.group.membership);
                clear_unused_id(tracked.or_else(|| store.membership(&key)), &mut commit.member);
                self.check_commit(now, store, &key, &commit).map(|()| Command::Commit(commit))
            }
            Some(Request::Delete(delete)) if exists() => Ok(Command::Delete(delete)),
            Some(Request::DeleteOffsets(delete)) if exists() => Ok(Command::DeleteOffsets(delete)),
            Some(Request::Delete(_) | Request::DeleteOffsets(_) | Request::Describe(_)) | None => {
                Err(KafkaGroupError::GroupIdNotFound)
            }
            Some(Request::Heartbeat(sender))
                if !self.groups.get(&key).is_some_and(|it| it.group.can_change_on_heartbeat(&sender)) =>
            {
                let tracked = self.groups.get_mut(&key).ok_or(KafkaGroupError::UnknownMemberId);
                let result = tracked.and_then(|tracked| tracked.group.heartbeat(now, &sender));
                return effects.responses.push((id, response_with(result.err().unwrap_or_default())));
            }
            Some(request) => return self.change_membership(now, store, registry, key, (id, request, stamp), effects),
        };
        match command {
            Ok(command) => {
                // Replicas check the command against the membership, so earlier changes must precede it.
                self.replicate(&key, effects);
                effects.commands.push((Some(id), self.command(key, stamp, command)));
            }
            Err(error) => effects.responses.push((id, response_with(error))),
        }
    }

    /// Handles timeouts, and adds the round's changes of membership to the commands. Timeouts come last, so that heartbeats count even
    /// if a slow write has delayed them.
    pub fn finish_round(&mut self, now: Instant, registry: &State, effects: &mut CoordinatorEffects) {
        let due = self.timers.iter().take_while(|(deadline, _)| *deadline <= now);
        for key in due.map(|(_, key)| key.clone()).collect::<Vec<_>>() {
            if let Some(mut group) = self.untrack(&key) {
                group.tick(now, effects);
                self.touched.insert(key.clone());
                self.track(key, group);
            }
        }
        for key in std::mem::take(&mut self.touched) {
            if let Some(mut group) = self.untrack(&key) {
                group.settle(now, GroupTopics { registry, namespace: &key.namespace }, effects);
                self.track(key.clone(), group);
            }
            self.replicate(&key, effects);
            if self.groups.get(&key).is_some_and(|tracked| tracked.group.is_idle()) {
                self.untrack(&key);
            }
        }
    }

    fn check_commit(
        &mut self,
        now: Instant,
        store: &GroupStore,
        key: &GroupKey,
        commit: &KafkaCommit,
    ) -> Result<(), KafkaGroupError> {
        let sender = commit.member.clone().unwrap_or_default();
        match (self.groups.get_mut(key), store.membership(key)) {
            (Some(tracked), _) => {
                tracked.group.membership.check_commit(&sender)?;
                tracked.group.renew(now, &sender.member_id);
            }
            (None, Some(membership)) => membership.check_commit(&sender)?,
            (None, None) if sender.generation >= 0 => return Err(KafkaGroupError::IllegalGeneration),
            (None, None) => {}
        }
        let fits = offsets::is_within_limits(&commit.offsets) && store.has_capacity_for(key, 0, LIMITS);
        if fits { Ok(()) } else { Err(KafkaGroupError::InvalidCommitOffsetSize) }
    }

    /// Handles a join, sync or leave, or a heartbeat that can change the group.
    fn change_membership(
        &mut self,
        now: Instant,
        store: &GroupStore,
        registry: &State,
        key: GroupKey,
        (id, request, stamp): (RequestId, Request, Option<KafkaStamp>),
        effects: &mut CoordinatorEffects,
    ) {
        let stored = || store.membership(&key).cloned().unwrap_or_default();
        let mut group = self.untrack(&key).unwrap_or_else(|| ActiveGroup::new(now, stored()));
        let bytes = group.bytes();
        let shard_capacity = LIMITS.members_bytes.saturating_sub(self.bytes + key_bytes(&key) + bytes);
        let capacity = shard_capacity.min(MEMBERS_BYTES_MAX.saturating_sub(bytes));
        let topics = GroupTopics { registry, namespace: &key.namespace };
        let assigns = group.membership.is_assigned_by_coordinator();

        let result = match request {
            Request::Join(_) | Request::ConsumerHeartbeat(_)
                if !store.has_capacity_for(&key, self.touched.len(), LIMITS) =>
            {
                Err(KafkaGroupError::GroupMaxSizeReached)
            }
            Request::Join(join) => group.join(now, id, join, capacity, topics, effects),
            Request::ConsumerHeartbeat(heartbeat) if !assigns && !group.membership.is_empty() => {
                group.upgrade(now, id, (heartbeat, stamp), capacity, topics, effects)
            }
            Request::ConsumerHeartbeat(heartbeat) => {
                group.consumer_heartbeat(now, id, (heartbeat, stamp), capacity, effects)
            }
            Request::Heartbeat(sender) if !assigns => {
                group.check_watched_topics(now, topics, effects);
                respond(id, group.heartbeat(now, &sender).map(|()| KafkaGroupResponse::default()), effects)
            }
            Request::Heartbeat(sender) => respond(id, group.heartbeat_mixed(now, &sender, capacity, topics), effects),
            Request::Sync(sync) if assigns => respond(id, group.sync_mixed(now, sync, topics), effects),
            Request::Sync(sync) => group.sync(now, id, sync, capacity, effects),
            Request::Leave(leave) => {
                let left = group.leave(now, &leave.members, effects);
                effects.responses.push((id, KafkaGroupResponse { left, ..KafkaGroupResponse::default() }));
                Ok(())
            }
            _ => Err(KafkaGroupError::UnknownMemberId),
        };
        effects.responses.extend(result.err().map(|error| (id, response_with(error))));
        // A group that has emptied in this round stays, because the store still has its members.
        if !group.is_idle() || self.touched.contains(&key) {
            self.touched.insert(key.clone());
            self.track(key, group);
        }
    }

    fn replicate(&mut self, key: &GroupKey, effects: &mut CoordinatorEffects) {
        if let Some(changes) = self.groups.get_mut(key).and_then(|tracked| tracked.group.take_changes()) {
            effects.commands.push((None, self.command(key.clone(), None, Command::Update(changes))));
        }
    }

    fn command(&self, key: GroupKey, stamp: Option<KafkaStamp>, command: Command) -> KafkaGroupCommand {
        let GroupKey { namespace, group } = key;
        KafkaGroupCommand {
            epoch: self.epoch.0,
            namespace,
            group,
            stamp,
            deletes_pending: matches!(command, Command::Delete(_) | Command::DeleteOffsets(_)),
            command: Some(command),
            has_raised_limits: true,
        }
    }

    fn track(&mut self, key: GroupKey, group: ActiveGroup) {
        let timer = group.next_deadline();
        let bytes = key_bytes(&key) + group.bytes();
        self.timers.extend(timer.map(|deadline| (deadline, key.clone())));
        self.bytes += bytes;
        self.groups.insert(key, TrackedGroup { group, timer, bytes });
    }

    fn untrack(&mut self, key: &GroupKey) -> Option<ActiveGroup> {
        let (key, tracked) = self.groups.remove_entry(key)?;
        if let Some(deadline) = tracked.timer {
            self.timers.remove(&(deadline, key));
        }
        self.bytes -= tracked.bytes;
        Some(tracked.group)
    }
}

fn respond(
    id: RequestId,
    result: Result<KafkaGroupResponse, KafkaGroupError>,
    effects: &mut CoordinatorEffects,
) -> Result<(), KafkaGroupError> {
    effects.responses.push((id, result?));
    Ok(())
}
