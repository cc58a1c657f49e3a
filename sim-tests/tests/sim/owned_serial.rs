//! An owned, serial counter service under chosen faults. Every run checks P11; these tests also check that the faults moved slots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_sim::guarantees::p11_owned_keys::{overlaps, runs};
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan, YEAR_MS};
use weft_sim::run::RunReport;
use weft_sim::workload::counter::ABANDONED_WORK_MS;

use super::calls::calls;
use super::scenarios::{ms, plan, run_checked, seeds};

fn run(seed: u64, storm: Duration, faults: Vec<(Duration, Fault)>) -> RunReport {
    run_checked(Plan { producers: 0, counter_callers: 6, ..plan(seed, storm, faults) })
}

/// Asserts that calls and deliveries ran, and that every slot in use had at least `epochs_min` epochs and both owners.
fn assert_slots_moved(verdict: &RunReport, epochs_min: usize) {
    let runs = runs(&verdict.history);
    let invoked = verdict.history.iter().filter_map(|entry| match entry.what {
        HistoryEvent::CallInvoke { call, .. } => Some(call),
        _ => None,
    });
    let invoked: BTreeSet<u64> = invoked.collect();
    let deliveries = runs.iter().filter(|run| !invoked.contains(&run.call)).count();
    assert!(deliveries > 20 && runs.len() > deliveries + 200, "{deliveries} deliveries in {} runs", runs.len());

    let mut owners: BTreeMap<u32, BTreeMap<u64, &str>> = BTreeMap::new();
    for run in &runs {
        owners.entry(run.slot).or_default().insert(run.epoch, run.instance);
    }
    for (slot, epochs) in owners {
        let instances: BTreeSet<&str> = epochs.values().copied().collect();
        assert!(epochs.len() >= epochs_min && instances.len() == 2, "slot {slot}: {epochs:?}");
    }
}

#[test]
fn planned_handoffs_fail_no_call_and_need_no_fencing() {
    for seed in seeds([331, 332, 333]) {
        let verdict = run(seed, ms(11_000), Vec::new());
        assert_slots_moved(&verdict, 3);
        let runs = runs(&verdict.history);
        let overlapping = overlaps(&runs);
        assert!(overlapping.is_empty(), "seed {seed}: {overlapping:?}");

        let calls = calls(&verdict);
        let (abandoned, awaited): (Vec<_>, Vec<_>) = calls
            .iter()
            .filter(|call| call.who.starts_with("counter-"))
            .partition(|call| call.work_ms == ABANDONED_WORK_MS);
        assert!(abandoned.iter().any(|call| !call.ran.is_empty()), "seed {seed}: no abandoned call held its key");
        // A call can miss a short deadline behind several abandoned ones.
        let failed = awaited
            .iter()
            .find(|call| !(call.answered || (call.error.contains("Deadline") && call.took() < ms(1_500))));
        assert_eq!(failed, None, "seed {seed}");
    }
}

#[test]
fn no_update_is_lost_through_kills_pauses_and_partitions() {
    for seed in seeds([334, 335, 336, 337, 338, 339]) {
        let node = |offset: u64| ((seed + offset) % 3) as usize;
        let faults = vec![
            (ms(1_500), Fault::Instance { instance: 0, away: ms(1_000) }),
            (ms(4_000), Fault::Partition { side: vec![node(2)], clients: false, lasts: ms(9_000) }),
            (ms(14_500), Fault::InstancePause { instance: 1, lasts: ms(4_000) }),
            (ms(19_000), Fault::Kill { node: node(0), away: ms(300) }),
            (ms(22_000), Fault::Pause { node: node(2), lasts: ms(8_000) }),
        ];
        assert_slots_moved(&run(seed, ms(32_000), faults), 4);
    }
}

#[test]
#[ignore = "long: part of `cargo xtask proof`"]
fn no_update_is_lost_through_restarts_power_loss_and_clock_jumps() {
    for seed in seeds([341, 342, 343, 344, 345, 346]) {
        let node = |offset: u64| ((seed + offset) % 3) as usize;
        let faults = vec![
            (ms(1_500), Fault::Stop { node: node(0) }),
            (ms(5_000), Fault::Clock { node: node(1), by_ms: -YEAR_MS }),
            (ms(7_000), Fault::OneWay { from: node(1), lasts: ms(8_000) }),
            (ms(16_000), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) }),
            (ms(22_000), Fault::Cut { nodes: [node(0), node(2)], lasts: ms(9_000) }),
            (ms(32_000), Fault::Kill { node: node(2), away: ms(8_000) }),
        ];
        assert_slots_moved(&run(seed, ms(42_000), faults), 4);
    }
}
