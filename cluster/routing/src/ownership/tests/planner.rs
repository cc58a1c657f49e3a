//! The assignment of slots, and the leader's reaction to failures.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_base::testing;
use weft_proto::internal::v1::{InstanceFlip, InstanceHealth, SlotPhase};

use super::*;
use crate::ownership::assignment::targets;
use crate::ownership::{LEASE, LEASE_MARGIN};
use crate::route::{NoKeyOwner, key_owner};

const MILLISECOND: Duration = Duration::from_millis(1);

fn assigned(owners: &[u64]) -> Vec<SlotRecord> {
    owners.iter().map(|&instance| SlotRecord { instance, successor: instance, ..SlotRecord::default() }).collect()
}

proptest! {
    #[test]
    fn slots_follow_weights_and_only_the_changed_instances_share_moves(
        weights in prop::collection::btree_map(1..20u64, 1..=10_000u32, 2..10),
        slots in 1..300usize,
        changed in any::<prop::sample::Index>(),
    ) {
        let before = targets(&assigned(&vec![0; slots]), &weights);
        let total: u32 = weights.values().sum();
        for (instance, weight) in &weights {
            let share = slots as f64 * f64::from(*weight) / f64::from(total);
            let owned = before.iter().filter(|owner| *owner == instance).count() as f64;
            prop_assert!((owned - share).abs() <= weights.len() as f64 / 2.0, "{owned} for a share of {share}");
        }
        prop_assert_eq!(&targets(&assigned(&before), &weights), &before);

        let changed = *weights.keys().nth(changed.index(weights.len())).expect("the index is in range");
        let others: BTreeMap<u64, u32> = weights.clone().into_iter().filter(|(id, _)| *id != changed).collect();
        let without = targets(&assigned(&before), &others);
        let again = targets(&assigned(&without), &weights);
        for slot in 0..slots {
            prop_assert!(others.contains_key(&without[slot]));
            prop_assert!(without[slot] == before[slot] || before[slot] == changed);
            prop_assert!(again[slot] == without[slot] || again[slot] == changed);
        }
    }
}

#[test]
fn plans_nothing_for_a_stable_or_unowned_service() {
    let mut unowned = TestRegistry::new();
    unowned.commit(register(1, 1, 100));
    for registry in [unowned, TestRegistry::owned(8)] {
        let mut planner = SlotPlanner::default();
        assert_eq!(planner.plan(testing::origin(), &view(&registry.state, &[])), []);
        assert_eq!(planner.next_deadline(), None);
    }
}

#[test]
fn explains_each_planned_handoff() {
    let flips = vec![InstanceFlip { id: 1, healthy: false, reason: String::new(), is_busy: false }];
    let cases = [
        (
            register(2, 2, 300),
            "moves 6 slots from cart:1 to cart:2: the healthy instances or their weights have changed",
        ),
        (register(1, 2, 100), "starts a new epoch for 8 slots of cart:1: the owner has a new home node"),
        (deregister(1), "withdraws 8 slots from instance 1: the owner was deregistered"),
        (
            Command::InstanceHealth(InstanceHealth { home: 1, flips }),
            "withdraws 8 slots from cart:1: the owner is unhealthy",
        ),
        (configure(8, false), "withdraws 8 slots from cart:1: the service's ownership settings have changed"),
        (disown(), "withdraws 8 slots from cart:1: the service's ownership settings have changed"),
    ];
    for (change, note) in cases {
        let mut registry = TestRegistry::owned(8);
        let mut planner = SlotPlanner::default();
        registry.commit(change);
        assert_eq!(registry.plan(&mut planner, testing::origin(), &[]), [note]);
        assert!(registry.slots().iter().all(|slot| slot.instance == 1 && slot.phase() != SlotPhase::Revoked));
        assert_eq!(planner.plan(testing::origin(), &view(&registry.state, &[])), [], "{note}");
    }
}

#[test]
fn new_leader_waits_for_the_whole_lease_again() {
    let mut registry = TestRegistry::owned(2);
    let before = registry.slots();
    let start = testing::origin();
    let wait = LEASE + LEASE_MARGIN;
    registry.commit(restart(1, 2));
    let mut first = SlotPlanner::default();
    assert_eq!(registry.plan(&mut first, start, &[]), ["revokes 2 slots of cart:1: its home node n1 has restarted"]);
    assert!(registry.plan(&mut first, start, &[]).is_empty());
    assert_eq!(first.next_deadline(), Some(start + wait));

    let elected = start + wait - MILLISECOND;
    let mut second = SlotPlanner::default();
    assert!(registry.plan(&mut second, elected, &[]).is_empty());
    assert!(registry.plan(&mut second, elected + wait - MILLISECOND, &[]).is_empty());
    assert_eq!(registry.plan(&mut second, elected + wait, &[]).len(), 1);
    for (after, before) in registry.slots().iter().zip(before) {
        assert_eq!((after.instance, after.home_start, after.phase()), (1, 2, SlotPhase::Active));
        assert!(after.epoch > before.epoch);
    }
}

#[test]
fn revokes_at_once_from_a_dead_home_and_after_a_lease_from_an_unreachable_one() {
    let start = testing::origin();
    let mut registry = TestRegistry::owned(1);
    registry.plan(&mut SlotPlanner::default(), start, &[(1, MemberState::Down)]);
    assert_eq!(registry.slots()[0].phase(), SlotPhase::Revoked);

    let mut registry = TestRegistry::owned(1);
    let mut planner = SlotPlanner::default();
    let suspect = [(1, MemberState::Suspect)];
    assert!(registry.plan(&mut planner, start, &suspect).is_empty());
    assert!(registry.plan(&mut planner, start + LEASE - MILLISECOND, &[]).is_empty());
    assert!(registry.plan(&mut planner, start + LEASE, &suspect).is_empty(), "it was reachable in between");
    assert_eq!(registry.plan(&mut planner, start + LEASE * 2, &suspect).len(), 2);
    assert_eq!(registry.slots()[0].phase(), SlotPhase::Revoked);
    assert_ne!(registry.state.instance(InstanceId(1)).expect("it is registered").home, 1);
}

#[test]
fn revokes_a_handoff_that_the_home_node_does_not_complete() {
    let start = testing::origin();
    let mut registry = TestRegistry::owned(1);
    let mut planner = SlotPlanner::default();
    registry.commit(deregister(1));
    for now in [start, start, start + DRAIN_TIMEOUT * 3] {
        registry.plan(&mut planner, now, &[]);
        assert_eq!(registry.slots()[0].phase(), SlotPhase::Releasing);
    }
    registry.plan(&mut planner, start + DRAIN_TIMEOUT * 4, &[]);
    assert_eq!(registry.slots()[0].phase(), SlotPhase::Revoked);
}

#[test]
fn a_draining_slot_is_routed_to_and_gets_three_drain_timeouts() {
    let start = testing::origin();
    let mut registry = TestRegistry::owned(1);
    let mut planner = SlotPlanner::default();
    registry.commit(register(2, 2, 100));
    registry.commit(deregister(1));
    for now in [start, start, start + DRAIN_TIMEOUT * 3] {
        registry.plan(&mut planner, now, &[]);
        let view = view(&registry.state, &[]);
        let owner = key_owner(&view, view.registry.service("", SERVICE).expect("it exists"), 6);
        assert_eq!(owner.map(|owner| owner.instance.id), Ok(1));
    }
    registry.plan(&mut planner, start + DRAIN_TIMEOUT * 4, &[]);
    assert_eq!(registry.slots()[0].phase(), SlotPhase::Revoked);
}

#[test]
fn routes_only_to_an_active_and_reachable_owner() {
    let owner = |registry: &TestRegistry, impaired: &[(u64, MemberState)]| {
        let view = view(&registry.state, impaired);
        let service = view.registry.service("", SERVICE).expect("it exists");
        key_owner(&view, service, 6).map(|owner| (owner.instance.id, owner.home, owner.route))
    };
    let mut registry = TestRegistry::owned(4);
    let route = SlotRoute { slot: 2, epoch: registry.slots()[2].epoch, key: 6, arrival: None };
    assert_eq!(owner(&registry, &[]), Ok((1, NodeId(1), route)));
    assert!(matches!(owner(&registry, &[(1, MemberState::Suspect)]), Err(NoKeyOwner::Pending(_))));
    registry.commit(deregister(1));
    assert_eq!(owner(&registry, &[]), Err(NoKeyOwner::NoInstance));
    registry.commit(register(2, 2, 100));
    assert!(matches!(owner(&registry, &[]), Err(NoKeyOwner::Pending(_))));
    registry.commit(disown());
    assert_eq!(owner(&registry, &[]), Err(NoKeyOwner::NotOwned));
}
