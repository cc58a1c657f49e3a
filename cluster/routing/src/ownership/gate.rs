//! A home node's enforcement of ownership: which calls may reach an instance, and when a slot can be released.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::{Service, State};
use weft_proto::internal::v1::{ReleaseSlots, ReleasedSlot, SlotPhase, SlotRoute, SlotTable};

use super::{DRAIN_TIMEOUT, KEY_QUEUE_MAX, LEASE, LEASE_GRACE};

/// Identifies a call at its home node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// The gate's response to a new call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The call may be sent now. It must be reported to [`SlotGate::leave`].
    Running {
        /// Whether the call excludes the other calls of its key.
        serial: bool,
    },
    /// The call waits for its key until a [`GateEffect`] names it. It must be reported to [`SlotGate::leave`].
    Queued,
    /// The key's queue holds [`KEY_QUEUE_MAX`] calls.
    QueueFull,
    /// This node's copy of the registry is older than the route.
    Behind,
    /// This node has no valid lease.
    NoLease,
    /// The route's assignment is ending or has ended, or belongs to another process.
    Outdated,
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
    /// By epoch and slot. A command assigns slots of one service under an epoch of its own, so the pair is unique.
    held: BTreeMap<(u64, u32), HeldSlot>,
}

struct HeldSlot {
    service: Arc<ServiceName>,
    serial: bool,
    /// Whether the slot has stopped admitting calls. This is final.
    is_closed: bool,
    /// When the calls in flight of a closed slot are cancelled.
    stop_at: Option<Instant>,
    running: BTreeSet<CallId>,
    /// For a serial service, the keys with a running call, and the calls that wait for each.
    queues: BTreeMap<u64, VecDeque<CallId>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServiceName {
    namespace: String,
    name: String,
}

impl SlotGate {
    /// Creates the gate of the process whose `NodeRecord.start` is `start`. It holds no slots of earlier processes, because it
    /// does not know their calls.
    pub fn new(me: NodeId, start: u64) -> SlotGate {
        SlotGate { me, start, registry: Arc::default(), lease_until: None, needs_lease: false, held: BTreeMap::new() }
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
            slot.stop_calls(registry, effects);
        }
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
            let mut slot = former.remove(&id).unwrap_or_else(|| HeldSlot::new(service.clone(), table.serial));
            match record.phase() {
                SlotPhase::Active => {}
                SlotPhase::Releasing => slot.close(now + DRAIN_TIMEOUT, effects),
                // Later leases come from reads that include the revocation, so they do not cover this slot.
                SlotPhase::Revoked => slot.close(self.lease_until.map_or(now, |until| until + LEASE_GRACE), effects),
            }
            self.held.insert(id, slot);
        }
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
        let Some(slot) = self.held.get_mut(&(route.epoch, route.slot)).filter(|slot| !slot.is_closed) else {
            return if route.epoch > self.registry.slot_epoch() { Admission::Behind } else { Admission::Outdated };
        };
        if !has_lease {
            return Admission::NoLease;
        }
        if slot.serial {
            match slot.queues.entry(route.key) {
                Entry::Occupied(queue) if queue.get().len() >= KEY_QUEUE_MAX => return Admission::QueueFull,
                Entry::Occupied(queue) => {
                    queue.into_mut().push_back(call);
                    return Admission::Queued;
                }
                Entry::Vacant(idle) => drop(idle.insert(VecDeque::new())),
            }
        }
        slot.running.insert(call);
        Admission::Running { serial: slot.serial }
    }

    /// Returns how many calls are waiting for the route's key.
    pub fn queued(&self, route: SlotRoute) -> usize {
        self.held.get(&(route.epoch, route.slot)).and_then(|slot| slot.queues.get(&route.key)).map_or(0, VecDeque::len)
    }

    /// Removes a running or queued call, and starts the next call of its key.
    ///
    /// If a serial call may still be running, the slot is closed instead. The key's next call then has a higher epoch, so two
    /// calls of one key never overlap within an epoch.
    pub fn leave(&mut self, now: Instant, call: CallId, route: SlotRoute, end: CallEnd, effects: &mut Vec<GateEffect>) {
        let has_lease = self.has_lease(now);
        let Some(slot) = self.held.get_mut(&(route.epoch, route.slot)) else { return };
        if !slot.running.remove(&call) {
            if let Some(queue) = slot.queues.get_mut(&route.key) {
                queue.retain(|queued| *queued != call);
            }
            return;
        }
        if slot.serial && end == CallEnd::Unknown {
            slot.close(now + DRAIN_TIMEOUT, effects);
        }
        if slot.is_closed {
            return effects.push(GateEffect::Changed);
        }
        let Some(mut queue) = slot.queues.remove(&route.key) else { return };
        if !has_lease {
            effects.extend(queue.into_iter().map(GateEffect::Stop));
        } else if let Some(next) = queue.pop_front() {
            slot.queues.insert(route.key, queue);
            slot.running.insert(next);
            effects.push(GateEffect::Start(next));
        }
    }

    /// Stops all calls if the lease and its grace period have ended. Takes constant time otherwise.
    pub fn enforce_lease(&mut self, now: Instant, effects: &mut Vec<GateEffect>) {
        if self.lease_until.take_if(|until| now >= *until + LEASE_GRACE).is_some() {
            self.held.values_mut().for_each(|slot| slot.stop_calls(&self.registry, effects));
            effects.push(GateEffect::Changed);
        }
    }

    /// Stops the calls whose time is up.
    pub fn tick(&mut self, now: Instant, effects: &mut Vec<GateEffect>) {
        self.enforce_lease(now, effects);
        for slot in self.held.values_mut() {
            if slot.stop_at.take_if(|at| now >= *at).is_some() {
                slot.stop_calls(&self.registry, effects);
                effects.push(GateEffect::Changed);
            }
        }
    }

    /// Returns when [`SlotGate::tick`] is due.
    pub fn next_deadline(&self) -> Option<Instant> {
        let lease = self.lease_until.map(|until| until + LEASE_GRACE);
        self.held.values().filter_map(|slot| slot.stop_at).chain(lease).min()
    }

    /// Returns the commands that release the closed slots without calls, until the gate observes that they are released.
    pub fn releasable(&self) -> Vec<ReleaseSlots> {
        let mut by_service: BTreeMap<&ServiceName, Vec<ReleasedSlot>> = BTreeMap::new();
        for (&(epoch, slot), held) in self.held.iter().filter(|(_, held)| held.is_closed && held.running.is_empty()) {
            by_service.entry(&held.service).or_default().push(ReleasedSlot { slot, epoch });
        }
        let command = |(service, slots): (&ServiceName, _)| ReleaseSlots {
            namespace: service.namespace.clone(),
            service: service.name.clone(),
            slots,
        };
        by_service.into_iter().map(command).collect()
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

impl HeldSlot {
    fn new(service: Arc<ServiceName>, serial: bool) -> HeldSlot {
        HeldSlot { service, serial, is_closed: false, stop_at: None, running: BTreeSet::new(), queues: BTreeMap::new() }
    }

    /// Admits no more calls, and lets those in flight run until `stop_at` at the latest.
    fn close(&mut self, stop_at: Instant, effects: &mut Vec<GateEffect>) {
        let was_closed = std::mem::replace(&mut self.is_closed, true);
        self.stop_at = if was_closed { self.stop_at.map(|earlier| earlier.min(stop_at)) } else { Some(stop_at) };
        self.stop_queued(effects);
    }

    fn stop_queued(&mut self, effects: &mut Vec<GateEffect>) {
        effects.extend(self.queues.values_mut().flat_map(|queue| queue.drain(..)).map(GateEffect::Stop));
    }

    fn stop_calls(&mut self, registry: &State, effects: &mut Vec<GateEffect>) {
        self.stop_queued(effects);
        if registry.service(&self.service.namespace, &self.service.name).is_some_and(Service::is_owned) {
            effects.extend(self.running.iter().copied().map(GateEffect::Stop));
        } else {
            // The service is not owned any more, so these are ordinary calls that the slot cannot track.
            self.running.clear();
            self.is_closed = true;
        }
    }
}
