//! The standard workload with random faults of stored files.

use weft_sim::plan::Plan;

use crate::scenarios::{ms, plan, run_checked, run_unchecked, seeds, settings};

fn damaging(seed: u64) -> Plan {
    Plan { damages_files: true, heals: true, shards: 2, producers: 1, ..plan(seed, ms(8_000), Vec::new()) }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn files_that_are_damaged_under_load_are_repaired() {
    for seed in seeds([7401, 7402]) {
        run_checked(damaging(seed));
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn check_fails_if_damage_is_not_repaired() {
    let report =
        run_unchecked(Plan { settings: settings(&[("storage.scrub_bytes_per_second", "0")]), ..damaging(7401) });
    assert!(report.broken.iter().any(|violation| violation.starts_with("repair: ")), "{:?}", report.broken);
}
