//! The running and waiting calls of one slot at its home node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_proto::internal::v1::{InstanceRecord, SlotRoute};

use super::drain::Drain;
use super::key_queue::KeyQueue;
use super::{Admission, CallGrant, CallId, GateEffect, KEY_QUEUE_MAX};

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServiceName {
    pub(super) namespace: String,
    pub(super) name: String,
}

pub(super) struct HeldSlot {
    pub(super) service: Arc<ServiceName>,
    /// The owner's last known record. It outlives the registration, because the slot may still be draining then.
    pub(super) owner: Option<Arc<InstanceRecord>>,
    /// The epoch that new calls carry.
    pub(super) epoch: u64,
    pub(super) serial: bool,
    /// The highest epoch of a serial call that may still be running although it has left. No call starts under that epoch.
    broken_epoch: u64,
    held_since: Instant,
    /// No call starts before this time. See [`SETTLE_TIME`](super::SETTLE_TIME).
    settles_at: Option<Instant>,
    drain: Option<Drain>,
    /// Whether the slot has stopped admitting calls. This is final.
    is_closed: bool,
    /// When all calls of a revoked slot are cancelled.
    revoked_at: Option<Instant>,
    running: BTreeMap<CallId, RunningCall>,
    /// For a serial service, the keys with a running call.
    busy_keys: BTreeSet<u64>,
    queues: BTreeMap<u64, KeyQueue>,
}

struct RunningCall {
    epoch: u64,
    started: Instant,
    /// Whether the call has outlasted a hold of the drain, which admits calls until it ends.
    is_awaited: bool,
    is_stopped: bool,
}

impl HeldSlot {
    pub(super) fn new(now: Instant, service: Arc<ServiceName>, serial: bool, settles_at: Option<Instant>) -> HeldSlot {
        HeldSlot {
            service,
            owner: None,
            epoch: 0,
            serial,
            broken_epoch: 0,
            held_since: now,
            settles_at,
            drain: None,
            is_closed: false,
            revoked_at: None,
            running: BTreeMap::new(),
            busy_keys: BTreeSet::new(),
            queues: BTreeMap::new(),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    pub(super) fn is_releasable(&self) -> bool {
        self.is_closed && self.running.is_empty()
    }

    pub(super) fn needs_new_epoch(&self) -> bool {
        !self.is_closed && self.broken_epoch >= self.epoch
    }

    fn is_paused(&self) -> bool {
        self.settles_at.is_some() || self.needs_new_epoch() || self.drain.as_ref().is_some_and(Drain::is_holding)
    }

    pub(super) fn queued(&self, key: u64) -> usize {
        self.queues.get(&key).map_or(0, KeyQueue::len)
    }

    pub(super) fn grant(&self, call: CallId) -> Option<CallGrant> {
        Some(CallGrant { epoch: self.running.get(&call)?.epoch, serial: self.serial, owner: self.owner.clone()? })
    }

    /// Starts or queues a call. The slot must not be closed.
    pub(super) fn enter(&mut self, now: Instant, call: CallId, route: SlotRoute) -> Admission {
        if !self.is_paused() && !self.busy_keys.contains(&route.key) {
            self.start(now, call, route.key);
            return Admission::Running;
        }
        let queue = self.queues.entry(route.key).or_default();
        if queue.len() >= KEY_QUEUE_MAX {
            // Only a handoff queues calls that are not serial, and they can wait for it at their client's node.
            return if self.serial { Admission::QueueFull } else { Admission::Outdated };
        }
        queue.push((now - self.held_since).as_micros() as i64, call, route.arrival);
        Admission::Queued
    }

    fn start(&mut self, now: Instant, call: CallId, key: u64) {
        self.running
            .insert(call, RunningCall { epoch: self.epoch, started: now, is_awaited: false, is_stopped: false });
        if self.serial {
            self.busy_keys.insert(key);
        }
    }

    /// Removes a call. Returns its epoch if it was running.
    pub(super) fn remove(&mut self, call: CallId, key: u64) -> Option<u64> {
        if let Some(running) = self.running.remove(&call) {
            self.busy_keys.remove(&key);
            return Some(running.epoch);
        }
        let queue = self.queues.get_mut(&key)?;
        queue.remove(call);
        if queue.len() == 0 {
            self.queues.remove(&key);
        }
        None
    }

    /// Starts no more calls under `epoch`.
    pub(super) fn break_epoch(&mut self, epoch: u64) {
        self.broken_epoch = self.broken_epoch.max(epoch);
    }

    /// Starts the waiting calls of a key that may run now. Without a lease, they are redirected instead.
    pub(super) fn start_key(&mut self, now: Instant, key: u64, has_lease: bool, effects: &mut Vec<GateEffect>) {
        if self.is_paused() || self.busy_keys.contains(&key) {
            return;
        }
        let Some(mut queue) = self.queues.remove(&key) else { return };
        if !has_lease {
            return effects.extend(queue.into_calls().map(GateEffect::Stop));
        }
        while !self.busy_keys.contains(&key)
            && let Some(call) = queue.pop()
        {
            self.start(now, call, key);
            effects.push(GateEffect::Start(call));
        }
        if queue.len() > 0 {
            self.queues.insert(key, queue);
        }
    }

    /// Advances the slot's timers and its drain, and starts all calls that may run now.
    pub(super) fn advance(&mut self, now: Instant, has_lease: bool, effects: &mut Vec<GateEffect>) {
        self.settles_at.take_if(|at| now >= *at);
        if let Some(drain) = self.drain.as_mut().filter(|_| !self.is_closed) {
            if drain.resume_if_due(now) {
                self.running.values_mut().for_each(|call| call.is_awaited = true);
            } else if !drain.is_holding() && !self.running.values().any(|call| call.is_awaited) {
                drain.hold(now);
                effects.push(GateEffect::Changed);
            }
            if self.running.is_empty() || now >= drain.closes_at() {
                self.close(effects);
            }
        }
        for key in self.queues.keys().copied().collect::<Vec<_>>() {
            self.start_key(now, key, has_lease, effects);
        }
    }

    pub(super) fn begin_drain(&mut self, now: Instant, timeout: Duration) {
        self.drain.get_or_insert_with(|| Drain::new(now, timeout));
    }

    /// Admits no more calls, and redirects those that are waiting.
    pub(super) fn close(&mut self, effects: &mut Vec<GateEffect>) {
        self.is_closed = true;
        self.stop_queued(effects);
        effects.push(GateEffect::Changed);
    }

    /// Closes the slot, and lets the calls in flight run until `stop_at` at the latest.
    pub(super) fn revoke(&mut self, stop_at: Instant, effects: &mut Vec<GateEffect>) {
        self.revoked_at.get_or_insert(stop_at);
        self.close(effects);
    }

    pub(super) fn stop_queued(&mut self, effects: &mut Vec<GateEffect>) {
        effects.extend(
            std::mem::take(&mut self.queues).into_values().flat_map(KeyQueue::into_calls).map(GateEffect::Stop),
        );
    }

    fn cancels_at(&self, call: &RunningCall) -> Option<Instant> {
        let drained_at = self.drain.as_ref().map(|drain| drain.cancels_at(call.started));
        drained_at.into_iter().chain(self.revoked_at).min().filter(|_| !call.is_stopped)
    }

    /// Returns the running calls whose time is up.
    pub(super) fn overdue(&self, now: Instant) -> Vec<CallId> {
        if self.drain.is_none() && self.revoked_at.is_none() {
            return Vec::new();
        }
        let is_overdue = |call: &RunningCall| self.cancels_at(call).is_some_and(|at| now >= at);
        self.running.iter().filter(|(_, call)| is_overdue(call)).map(|(id, _)| *id).collect()
    }

    pub(super) fn running(&self) -> Vec<CallId> {
        self.running.keys().copied().collect()
    }

    /// Cancels running calls. If the service is not owned any more, they are ordinary calls, and the slot only forgets them.
    pub(super) fn cancel(&mut self, calls: Vec<CallId>, is_owned: bool, effects: &mut Vec<GateEffect>) {
        if !is_owned {
            self.running.clear();
            return self.close(effects);
        }
        for id in calls {
            self.running.entry(id).and_modify(|call| call.is_stopped = true);
            effects.push(GateEffect::Stop(id));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        if self.drain.is_none() && self.revoked_at.is_none() {
            return self.settles_at;
        }
        let drain = self.drain.as_ref().filter(|_| !self.is_closed).map(Drain::next_deadline);
        self.running.values().filter_map(|call| self.cancels_at(call)).chain(drain).chain(self.settles_at).min()
    }
}
