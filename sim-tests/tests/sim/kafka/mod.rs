//! Idempotent Kafka producers and a consumer group under faults. Every scenario applies all of `guarantees::kafka`.

mod harness;
mod transactions;

use std::time::Duration;

use weft_sim::plan::{Fault, Plan};
pub(crate) use weft_sim::workload::kafka::client;
use weft_sim::workload::kafka::consumer::SESSION_TIMEOUT;
use weft_sim::workload::kafka::groups::{Membership, Protocol};

use self::client::Route;
use self::harness::{Step, Target, run, run_with};
use crate::scenarios::{ms, seeds};

const COORDINATOR: Target = Target::Broker(Route::Coordinator);
const LEADER: Target = Target::Broker(Route::Leader(0));
/// Long enough for the sessions to expire if heartbeats do not reach the new coordinator.
const LONG_OUTAGE: Duration = SESSION_TIMEOUT.saturating_add(ms(3_000));

fn kill(node: usize) -> Fault {
    Fault::Kill { node, away: ms(1_500) }
}

fn power_loss(node: usize) -> Fault {
    Fault::PowerLoss { nodes: vec![node], away: ms(2_000) }
}

/// Separates a node from the other nodes. Clients still reach it.
fn isolate(node: usize) -> Fault {
    Fault::Partition { side: vec![node], clients: false, lasts: LONG_OUTAGE }
}

fn count(notes: &[String], text: &str) -> usize {
    notes.iter().filter(|note| note.contains(text)).count()
}

#[test]
fn coordinator_crash_forces_no_rebalance() {
    for seed in seeds([3501, 3502, 3503, 3504]) {
        let steps = vec![Step(COORDINATOR, |node| Fault::Kill { node, away: LONG_OUTAGE }, LONG_OUTAGE)];
        run(Plan::calm(seed), Membership::Stable, steps);
    }
}

#[test]
fn isolated_coordinator_forces_no_rebalance_and_serves_no_stale_offsets() {
    for seed in seeds([3511, 3512, 3513, 3514]) {
        run(Plan::calm(seed), Membership::Stable, vec![Step(COORDINATOR, isolate, LONG_OUTAGE + ms(2_000))]);
    }
}

#[test]
fn rolling_restart_forces_no_rebalance() {
    for seed in seeds([3521, 3522, 3523, 3524]) {
        let steps = (0..3).map(|node| Step(Target::Node(node), |node| Fault::Stop { node }, ms(5_000))).collect();
        let notes = run(Plan::calm(seed), Membership::Stable, steps);
        assert_eq!((count(&notes, "ended: stopped"), count(&notes, "starts")), (3, 3), "{notes:#?}");
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn draining_the_coordinator_forces_no_rebalance() {
    for seed in seeds([3531, 3532, 3533, 3534]) {
        let steps = vec![Step(COORDINATOR, |node| Fault::Drain { node }, ms(12_000))];
        let notes = run(Plan { nodes: 4, ..Plan::calm(seed) }, Membership::Stable, steps);
        assert_eq!(count(&notes, "is drained"), 1, "{notes:#?}");
    }
}

#[test]
fn leader_and_coordinator_crashes_during_rebalances_lose_nothing() {
    for seed in seeds([3541, 3542, 3543, 3544, 3545, 3546]) {
        let steps = vec![
            Step(LEADER, kill, ms(3_000)),
            Step(COORDINATOR, kill, ms(3_000)),
            Step(LEADER, power_loss, ms(4_000)),
            Step(COORDINATOR, power_loss, ms(4_000)),
        ];
        run(Plan::calm(seed), Membership::Changing, steps);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn power_loss_of_all_nodes_loses_nothing_and_forces_no_rebalance() {
    for seed in seeds([3551, 3552, 3553, 3554]) {
        let faults = vec![(ms(1_000), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(500) })];
        run(Plan { faults, storm: ms(14_000), ..Plan::calm(seed) }, Membership::Stable, Vec::new());
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn network_faults_during_rebalances_lose_nothing() {
    for seed in 3561..3567 {
        let steps = vec![
            Step(LEADER, isolate, LONG_OUTAGE + ms(2_000)),
            Step(COORDINATOR, |from| Fault::OneWay { from, lasts: ms(4_000) }, ms(6_000)),
            Step(COORDINATOR, |node| Fault::Pause { node, lasts: ms(5_000) }, ms(7_000)),
            Step(LEADER, |node| Fault::Cut { nodes: [node, (node + 1) % 3], lasts: ms(4_000) }, ms(6_000)),
        ];
        run(Plan::calm(seed), Membership::Changing, steps);
    }
}

#[test]
fn consumer_protocol_moves_no_partition_in_a_failover() {
    for seed in seeds([3571, 3572, 3573, 3574]) {
        let steps = vec![Step(COORDINATOR, kill, ms(4_000)), Step(COORDINATOR, isolate, LONG_OUTAGE + ms(2_000))];
        run_with(Protocol::Consumer, Plan::calm(seed), Membership::Stable, steps);
    }
}

#[test]
fn consumer_protocol_keeps_one_owner_while_members_and_coordinators_restart() {
    for seed in seeds([3581, 3582, 3583, 3584, 3585, 3586]) {
        let steps = vec![
            Step(COORDINATOR, kill, ms(5_000)),
            Step(COORDINATOR, power_loss, ms(5_000)),
            Step(COORDINATOR, |node| Fault::Pause { node, lasts: ms(5_000) }, ms(7_000)),
            Step(COORDINATOR, |from| Fault::OneWay { from, lasts: ms(4_000) }, ms(6_000)),
        ];
        run_with(Protocol::Consumer, Plan::calm(seed), Membership::Changing, steps);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn changes_of_protocol_keep_one_owner_while_coordinators_restart() {
    for seed in seeds([3591, 3592, 3593, 3594, 3595, 3596]) {
        let steps = vec![
            Step(COORDINATOR, kill, ms(7_000)),
            Step(COORDINATOR, power_loss, ms(7_000)),
            Step(COORDINATOR, kill, ms(7_000)),
        ];
        run_with(Protocol::Alternating, Plan::calm(seed), Membership::Changing, steps);
    }
}

/// Uses the cluster sizes and the faults of the simulator's random seeds.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn random_faults_lose_nothing() {
    for seed in 3600..3640 {
        run(Plan::of(seed), Membership::Changing, Vec::new());
    }
}
