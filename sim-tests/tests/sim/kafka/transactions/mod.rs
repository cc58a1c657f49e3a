//! Kafka transactions under faults (guarantee P16), and together with keys, compaction and truncation.

mod backups;
mod harness;
mod kafka_source;
mod keys;
mod stale;
mod storage;
mod storm;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::kafka::transactions::{client, writer};

use crate::scenarios::{ms, seeds};

/// Returns a plan with one fault from `draw` every few seconds. The writers are never idle, so the faults fall between all steps of
/// their transactions.
fn plan_with(seed: u64, storm: Duration, draw: fn(&mut StdRng, usize) -> Fault) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = Vec::new();
    let mut at = ms(1_000);
    while at < storm {
        let node = rng.random_range(0..3);
        let fault = draw(&mut rng, node);
        let next = at + fault.lasts() + ms(rng.random_range(1_500..2_500));
        faults.push((at, fault));
        at = next;
    }
    Plan { faults, storm, ..Plan::calm(seed) }
}

#[test]
fn transactions_are_atomic_through_crashes() {
    let crash = |rng: &mut StdRng, node| match rng.random_range(0..4) {
        0 => Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) },
        1 => Fault::PowerLoss { nodes: vec![node], away: ms(800) },
        _ => Fault::Kill { node, away: ms(800) },
    };
    for seed in seeds([3701, 3702, 3703, 3704, 3705, 3706]) {
        storm::run(plan_with(seed, ms(14_000), crash));
    }
}

#[test]
fn transactions_are_atomic_with_delayed_requests() {
    let delay = |rng: &mut StdRng, node| match rng.random_range(0..4) {
        0 => Fault::Pause { node, lasts: ms(rng.random_range(1_000..6_000)) },
        1 => Fault::SlowLinks { node, up_to: ms(900), lasts: ms(3_000) },
        2 => Fault::HungDisk { node, lasts: ms(2_000) },
        _ => Fault::Partition { side: vec![node], clients: false, lasts: ms(3_000) },
    };
    for seed in seeds([3711, 3712, 3713, 3714, 3715, 3716]) {
        storm::run(plan_with(seed, ms(18_000), delay));
    }
}

/// Uses the cluster sizes, the settings and the faults of the simulator's random seeds.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn transactions_are_atomic_under_random_faults() {
    for seed in 3720..3740 {
        storm::run(Plan::of(seed));
    }
}
