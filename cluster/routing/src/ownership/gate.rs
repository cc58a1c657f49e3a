//! A home node's enforcement of ownership: which calls may reach an instance, and when a slot can be released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::{Service, State, current_epoch};
use weft_proto::internal::v1::{
    InstanceRecord, ReleaseSlots, ReleasedSlot, SlotPhase, SlotRecord, SlotRoute, SlotTable,
};

use super::held_slot::{HeldSlot, ServiceName};
use super::{LEASE, LEASE_GRACE, SETTLE_TIME};

/// An instance that is deregistered after it has had calls for this long without finishing one has probably frozen and lost its
/// lease. Its slots send it no more calls while they drain.
const FROZEN_AFTER: Duration = Duration::from_secs(3);

/// Identifies a call at its home node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// The gate's response to a new call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The call may be sent now. It must be reported to [`SlotGate::leave`].
    Running,
    /// The call waits for its key until a [`GateEffect`] names it. It must be reported to [`SlotGate::leave`].
    Queued,
    /// The key's queue holds [`KEY_QUEUE_MAX`](super::KEY_QUEUE_MAX) calls.
    QueueFull,
    /// This node's copy of the registry is older than the route.
    Behind,
    /// This node has no valid lease.
    NoLease,
    /// The route's assignment is ending or has ended, or belongs to another process.
    Outdated,
}

/// The terms under which a running call reaches its instance.
#[derive(Clone, Debug, PartialEq)]
pub struct CallGrant {
    /// The fencing token. It is higher than the route's epoch if the assignment has been renewed.
    pub epoch: u64,
    /// Whether the call excludes the other calls of its key.
    pub serial: bool,
    /// The instance.
    pub owner: Arc<InstanceRecord>,
}

/// How a call ended when it leaves the gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallEnd {
    /// The instance has responded completely, or never received the call.
    Finished,
    /// The instance may still be running the call.
    Unknown,
}

/// An action for the gate's caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateEffect {
    /// Send this queued call.
    Start(CallId),
    /// Stop this call. A queued call is redirected, and a running one is cancelled.
    Stop(CallId),
    /// The slots, the lease, the next deadline or the releasable slots have changed.
    Changed,
}

/// The slots that one process of a node holds, with their calls.
pub struct SlotGate {
    me: NodeId,
    start: u64,
    registry: Arc<State>,
    lease_until: Option<Instant>,
    needs_lease: bool,
    /// By first epoch and slot. A command assigns slots of one service under an epoch of its own, so the pair is unique.
    held: BTreeMap<(u64, u32), HeldSlot>,
    /// By instance, the arrival of its first call since it last finished one.
    unanswered_since: BTreeMap<u64, Instant>,
}

impl SlotGate {
    /// Creates the gate of the process whose `NodeRecord.start` is `start`. It holds no slots of earlier processes, because it
    /// does not know their calls.
    pub fn new(me: NodeId, start: u64) -> SlotGate {
        SlotGate {
            me,
            start,
            registry: Arc::default(),
            lease_until: None,
            needs_lease: false,
            held: BTreeMap::new(),
            unanswered_since: BTreeMap::new(),
        }
    }

    /// Adopts a committed registry state, unless the gate has a newer one.
    pub fn observe(&mut self, now: Instant, registry: &Arc<State>, effects: &mut Vec<GateEffect>) {
        if registry.applied() <= self.registry.applied() {
            return;
        }
        let older = std::mem::replace(&mut self.registry, registry.clone());
        if registry.has_slot_tables_of(&older) && (!registry.has_slot_tables() || registry.has_services_of(&older)) {
            return;
        }
        let mut former = std::mem::take(&mut self.held);
        for table in registry.slot_tables() {
            self.hold(now, table, &mut former, effects);
        }
        for slot in former.values_mut() {
            stop_calls(slot, registry, effects);
        }
        self.unanswered_since.retain(|id, _| registry.instance(InstanceId(*id)).is_some());
        // The lease is taken before the first slot arrives, so that a handoff does not wait for it.
        let services = registry.slot_tables().filter_map(|table| registry.service(&table.namespace, &table.service));
        let mut instances = services.flat_map(|service| registry.instances_of(service));
        self.needs_lease = !self.held.is_empty() || instances.any(|instance| instance.home == self.me.0);
        effects.push(GateEffect::Changed);
    }

    /// Holds this process's slots of `table`, taking those that it already had out of `former`.
    fn hold(
        &mut self,
        now: Instant,
        table: &SlotTable,
        former: &mut BTreeMap<(u64, u32), HeldSlot>,
        effects: &mut Vec<GateEffect>,
    ) {
        let service = Arc::new(ServiceName { namespace: table.namespace.clone(), name: table.service.clone() });
        for (index, record) in (0..).zip(&table.slots) {
            if record.home != self.me.0 || record.home_start != self.start {
                continue;
            }
            let id = (record.epoch, index);
            let settles_at = table.serial.then(|| now + SETTLE_TIME);
            let new_slot = || HeldSlot::new(now, service.clone(), table.serial, settles_at);
            let mut slot = former.remove(&id).unwrap_or_else(new_slot);
            self.update(now, &mut slot, table, record, effects);
            self.held.insert(id, slot);
        }
    }

    fn update(
        &self,
        now: Instant,
        slot: &mut HeldSlot,
        table: &SlotTable,
        record: &SlotRecord,
        effects: &mut Vec<GateEffect>,
    ) {
        let registry = &self.registry;
        let owner = registry.instance(InstanceId(record.instance));
        slot.epoch = current_epoch(record);
        if owner.is_some() {
            slot.owner = owner.cloned();
        }
        match record.phase() {
            SlotPhase::Active => {}
            SlotPhase::Releasing => {
                slot.begin_drain(now, registry.drain_timeout(&table.namespace, &table.service));
                if !registry.serves_while_releasing(table, record) {
                    slot.close(effects);
                }
            }
            // Later leases come from reads that include the revocation, so they do not cover this slot.
            SlotPhase::Revoked => slot.revoke(self.lease_until.map_or(now, |until| until + LEASE_GRACE), effects),
        }
        let is_silent =
            || self.unanswered_since.get(&record.instance).is_some_and(|since| now >= *since + FROZEN_AFTER);
        if owner.is_none() && (slot.owner.is_none() || is_silent()) {
            slot.begin_drain(now, registry.drain_timeout(&table.namespace, &table.service));
            slot.close(effects);
        }
        slot.advance(now, self.has_lease(now), effects);
    }

    /// Renews the lease. `registry` is the result of a linearizable read that began at `began` or later.
    pub fn renew(&mut self, now: Instant, began: Instant, registry: &Arc<State>, effects: &mut Vec<GateEffect>) {
        self.observe(now, registry, effects);
        self.lease_until = self.lease_until.max(Some(began + LEASE));
        effects.push(GateEffect::Changed);
    }

    /// Decides about a new call.
    pub fn enter(&mut self, now: Instant, call: CallId, route: SlotRoute) -> Admission {
        let has_lease = self.has_lease(now);
        let Some(slot) = self.held.get_mut(&(route.epoch, route.slot)).filter(|slot| !slot.is_closed()) else {
            return if route.epoch > self.registry.slot_epoch() { Admission::Behind } else { Admission::Outdated };
        };
        if !has_lease {
            return Admission::NoLease;
        }
        if let Some(owner) = &slot.owner {
            self.unanswered_since.entry(owner.id).or_insert(now);
        }
        slot.enter(now, call, route)
    }

    /// Returns the terms of a running call.
    pub fn grant(&self, call: CallId, route: SlotRoute) -> Option<CallGrant> {
        self.held.get(&(route.epoch, route.slot))?.grant(call)
    }

    /// Returns the owner of the route's slot, even if it has been deregistered.
    pub fn owner(&self, route: SlotRoute) -> Option<Arc<InstanceRecord>> {
        self.held.get(&(route.epoch, route.slot))?.owner.clone()
    }

    /// Returns how many calls are waiting for the route's key.
    pub fn queued(&self, route: SlotRoute) -> usize {
        self.held.get(&(route.epoch, route.slot)).map_or(0, |slot| slot.queued(route.key))
    }

    /// Removes a running or queued call, and starts the next call of its key.
    ///
    /// If a serial call may still be running, the slot first needs a higher epoch, so that two calls of one key never overlap within
    /// an epoch.
    pub fn leave(&mut self, now: Instant, call: CallId, route: SlotRoute, end: CallEnd, effects: &mut Vec<GateEffect>) {
        let has_lease = self.has_lease(now);
        let Some(slot) = self.held.get_mut(&(route.epoch, route.slot)) else { return };
        let Some(epoch) = slot.remove(call, route.key) else { return };
        match (end, &slot.owner) {
            (CallEnd::Finished, Some(owner)) => drop(self.unanswered_since.remove(&owner.id)),
            (CallEnd::Unknown, _) if slot.serial => {
                slot.break_epoch(epoch);
                effects.push(GateEffect::Changed);
            }
            _ => {}
        }
        if slot.is_releasable() {
            effects.push(GateEffect::Changed);
        } else if slot.is_draining() {
            slot.advance(now, has_lease, effects);
        } else {
            slot.start_key(now, route.key, has_lease, effects);
        }
    }

    /// Stops all calls if the lease and its grace period have ended. Takes constant time otherwise.
    pub fn enforce_lease(&mut self, now: Instant, effects: &mut Vec<GateEffect>) {
        if self.lease_until.take_if(|until| now >= *until + LEASE_GRACE).is_some() {
            self.held.values_mut().for_each(|slot| stop_calls(slot, &self.registry, effects));
            effects.push(GateEffect::Changed);
        }
    }

    /// Stops the calls whose time is up, and starts those that have been held back long enough.
    pub fn tick(&mut self, now: Instant, effects: &mut Vec<GateEffect>) {
        self.enforce_lease(now, effects);
        let has_lease = self.has_lease(now);
        for slot in self.held.values_mut().filter(|slot| slot.next_deadline().is_some_and(|at| now >= at)) {
            let overdue = slot.overdue(now);
            if !overdue.is_empty() {
                let is_owned = is_owned(slot, &self.registry);
                slot.cancel(overdue, is_owned, effects);
            }
            slot.advance(now, has_lease, effects);
        }
    }

    /// Returns when [`SlotGate::tick`] is due.
    pub fn next_deadline(&self) -> Option<Instant> {
        let lease = self.lease_until.map(|until| until + LEASE_GRACE);
        self.held.values().filter_map(HeldSlot::next_deadline).chain(lease).min()
    }

    /// Returns the commands that release the closed slots without calls, and renew those that need a new epoch, until the gate
    /// observes the result.
    pub fn releasable(&self) -> Vec<ReleaseSlots> {
        let mut by_service: BTreeMap<&ServiceName, ReleaseSlots> = BTreeMap::new();
        for (&(epoch, slot), held) in self.held.iter().filter(|(_, it)| it.is_releasable() || it.needs_new_epoch()) {
            let command = by_service.entry(&held.service).or_insert_with(|| ReleaseSlots {
                namespace: held.service.namespace.clone(),
                service: held.service.name.clone(),
                ..ReleaseSlots::default()
            });
            let list = if held.is_releasable() { &mut command.slots } else { &mut command.renewed };
            list.push(ReleasedSlot { slot, epoch });
        }
        by_service.into_values().collect()
    }

    /// Returns whether this node holds slots or may be given some.
    pub fn needs_lease(&self) -> bool {
        self.needs_lease
    }

    /// Returns whether the lease is valid.
    pub fn has_lease(&self, now: Instant) -> bool {
        self.lease_until.is_some_and(|until| now < until)
    }

    /// Returns the number of slots held.
    pub fn slots(&self) -> usize {
        self.held.len()
    }
}

fn is_owned(slot: &HeldSlot, registry: &State) -> bool {
    registry.service(&slot.service.namespace, &slot.service.name).is_some_and(Service::is_owned)
}

fn stop_calls(slot: &mut HeldSlot, registry: &State, effects: &mut Vec<GateEffect>) {
    slot.stop_queued(effects);
    slot.cancel(slot.running(), is_owned(slot, registry), effects);
}
