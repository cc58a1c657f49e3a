//! A home node's admission of calls.

use std::time::Duration;

use weft_cluster_base::testing;

use super::*;
use crate::ownership::{
    Admission, CallEnd, CallId, GateEffect, KEY_QUEUE_MAX, LEASE, LEASE_GRACE, SETTLE_TIME, SlotGate,
};

const RUNNING: Admission = Admission::Running;

/// Node 1's gate with a fresh lease on the only slot.
pub(super) struct Home {
    pub(super) registry: TestRegistry,
    pub(super) gate: SlotGate,
    pub(super) now: Instant,
    pub(super) epoch: u64,
}

impl Home {
    pub(super) fn new() -> Home {
        let registry = TestRegistry::owned(1);
        let epoch = registry.route(0).epoch;
        let mut home = Home { registry, gate: SlotGate::new(NodeId(1), 1), now: testing::origin(), epoch };
        home.renew();
        home.tick_after(SETTLE_TIME, true);
        home
    }

    pub(super) fn step(&mut self, step: impl FnOnce(&mut SlotGate, Instant, &mut Vec<GateEffect>)) -> Vec<GateEffect> {
        let mut effects = Vec::new();
        step(&mut self.gate, self.now, &mut effects);
        effects.retain(|effect| *effect != GateEffect::Changed);
        effects
    }

    pub(super) fn renew(&mut self) -> Vec<GateEffect> {
        let state = self.registry.state.clone();
        self.step(|gate, now, effects| gate.renew(now, now, &state, effects))
    }

    pub(super) fn enter(&mut self, call: u64, key: u64) -> Admission {
        self.gate.enter(self.now, CallId(call), SlotRoute { slot: 0, epoch: self.epoch, key, arrival: None })
    }

    pub(super) fn leave(&mut self, call: u64, key: u64, end: CallEnd) -> Vec<GateEffect> {
        let route = SlotRoute { slot: 0, epoch: self.epoch, key, arrival: None };
        self.step(|gate, now, effects| gate.leave(now, CallId(call), route, end, effects))
    }

    /// Commits a change and the leader's reaction, and renews the lease.
    pub(super) fn change(&mut self, change: Command) -> Vec<GateEffect> {
        self.registry.commit(change);
        self.registry.plan(&mut SlotPlanner::default(), self.now, &[]);
        self.renew()
    }

    pub(super) fn tick_after(&mut self, duration: Duration, renews: bool) -> Vec<GateEffect> {
        self.now += duration;
        if renews {
            self.renew();
        }
        self.step(SlotGate::tick)
    }
}

#[test]
fn runs_the_calls_of_a_key_in_order_and_other_keys_in_parallel() {
    let mut home = Home::new();
    let admissions = [(1, 7), (2, 7), (3, 7), (4, 7), (5, 8)].map(|(call, key)| home.enter(call, key));
    assert_eq!(admissions, [RUNNING, Admission::Queued, Admission::Queued, Admission::Queued, RUNNING]);
    assert_eq!(home.leave(2, 7, CallEnd::Finished), [], "a queued call that is cancelled frees nothing");
    assert_eq!(home.leave(1, 7, CallEnd::Finished), [GateEffect::Start(CallId(3))]);
    assert_eq!(home.leave(3, 7, CallEnd::Finished), [GateEffect::Start(CallId(4))]);
    assert_eq!(home.leave(4, 7, CallEnd::Finished), []);
    assert_eq!(home.enter(6, 7), RUNNING);
}

#[test]
fn rejects_calls_over_the_queue_limit() {
    let mut home = Home::new();
    assert_eq!(home.enter(0, 7), RUNNING);
    assert!((1..=KEY_QUEUE_MAX as u64).all(|call| home.enter(call, 7) == Admission::Queued));
    assert_eq!(home.enter(u64::MAX, 7), Admission::QueueFull);
}

#[test]
fn a_handoff_without_a_successor_redirects_queued_calls_and_waits_for_running_ones() {
    let mut home = Home::new();
    assert_eq!([home.enter(1, 7), home.enter(2, 7), home.enter(3, 8)], [RUNNING, Admission::Queued, RUNNING]);
    assert_eq!(home.change(deregister(1)), [GateEffect::Stop(CallId(2))]);
    assert_eq!(home.enter(4, 9), Admission::Outdated);
    assert_eq!(home.leave(1, 7, CallEnd::Finished), []);

    assert_eq!(home.tick_after(DRAIN_TIMEOUT / 2, true), []);
    assert_eq!(home.tick_after(DRAIN_TIMEOUT / 2, true), [GateEffect::Stop(CallId(3))]);
    assert_eq!(home.gate.releasable(), []);
    home.leave(3, 8, CallEnd::Unknown);
    assert_eq!(home.gate.releasable().len(), 1);
}

#[test]
fn disabling_ownership_does_not_cancel_calls() {
    let mut home = Home::new();
    assert_eq!(home.enter(1, 7), RUNNING);
    home.change(disown());
    assert_eq!(home.tick_after(DRAIN_TIMEOUT, true), []);
    assert_eq!(home.gate.releasable().len(), 1);
}

#[test]
fn expired_lease_stops_new_calls_and_then_running_ones() {
    let mut home = Home::new();
    assert_eq!([home.enter(1, 7), home.enter(2, 7), home.enter(3, 8)], [RUNNING, Admission::Queued, RUNNING]);
    assert_eq!(home.tick_after(LEASE, false), []);
    assert_eq!(home.enter(4, 9), Admission::NoLease);
    assert_eq!(home.leave(1, 7, CallEnd::Finished), [GateEffect::Stop(CallId(2))]);
    assert_eq!(home.tick_after(LEASE_GRACE, false), [GateEffect::Stop(CallId(3))]);
}

#[test]
fn lease_counts_from_the_start_of_the_read() {
    let mut home = Home::new();
    let began = home.now;
    let state = home.registry.state.clone();
    home.now += LEASE;
    home.step(|gate, now, effects| gate.renew(now, began, &state, effects));
    assert_eq!(home.enter(1, 7), Admission::NoLease);
}

#[test]
fn renewal_does_not_extend_a_revoked_slot() {
    let mut home = Home::new();
    assert_eq!(home.enter(1, 7), RUNNING);
    home.registry.plan(&mut SlotPlanner::default(), home.now, &[(1, MemberState::Down)]);
    assert_eq!(home.tick_after(LEASE, true), []);
    assert_eq!(home.tick_after(LEASE_GRACE, true), [GateEffect::Stop(CallId(1))]);
}

#[test]
fn restarted_node_holds_no_slot_of_its_earlier_process() {
    let mut home = Home::new();
    home.gate = SlotGate::new(NodeId(1), 2);
    home.renew();
    assert_eq!(home.enter(1, 7), Admission::Outdated);
    assert_eq!(home.gate.releasable(), [], "the earlier process may still be running");
}

#[test]
fn only_home_nodes_of_owned_services_need_a_lease() {
    let mut unowned = TestRegistry::new();
    unowned.commit(register(1, 1, 100));
    let mut joining = TestRegistry::owned(1);
    joining.commit(register(2, 2, 100));
    for (registry, node, expected) in
        [(&unowned, 1, false), (&joining, 1, true), (&joining, 2, true), (&joining, 3, false)]
    {
        let mut gate = SlotGate::new(NodeId(node), 1);
        gate.observe(testing::origin(), &registry.state, &mut Vec::new());
        gate.tick(testing::origin() + SETTLE_TIME, &mut Vec::new());
        assert_eq!((gate.needs_lease(), gate.next_deadline()), (expected, None), "node {node}");
    }
}
