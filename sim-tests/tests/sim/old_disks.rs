//! A node that is restored from an old copy of its disk has lost votes and acknowledged writes.

use weft_sim::plan::{Fault, Plan};

use crate::scenarios::{fault_time, ms, plan, run_checked, run_unchecked, seeds};

/// n3's disk is copied. n3 restarts and replicates while n1 is partitioned. Then n2 is killed, and n3 is restored from
/// the copy. n1 alone must detect the old copy, and wait for n2.
///
/// With `forged` the copy is undetectable. n1 and n3 then continue without n2, which would exit if they had stored less
/// than it has.
fn alone_with_an_old_copy(seed: u64, forged: bool) -> Plan {
    let (alone, away, storm) = match forged {
        true => (1_500, ms(28_000), ms(37_000)),
        false => (4_000, ms(12_000), ms(22_000)),
    };
    let faults = vec![
        (ms(1_000), Fault::OldDisk { node: 2, later: ms(7_000), away: ms(500), forged }),
        (ms(2_500), Fault::Kill { node: 2, away: ms(300) }),
        (ms(8_500 - alone), Fault::Partition { side: vec![0], clients: true, lasts: ms(alone) }),
        (ms(7_900), Fault::Kill { node: 1, away }),
    ];
    plan(seed, storm, faults)
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn old_copy_is_rejected_by_its_only_live_peer() {
    for seed in seeds([71, 72]) {
        let verdict = run_checked(alone_with_an_old_copy(seed, false));
        assert!(fault_time(&verdict, "n3 gets an empty data directory").is_some(), "n3 reports that it is an old copy");
    }
}

/// The copy starts three times while it is cut off, which raises its generation above the original's.
#[test]
fn an_old_copy_is_rejected_after_starts_without_a_peer() {
    for seed in seeds([78, 79]) {
        let faults = vec![
            (ms(1_000), Fault::OldDisk { node: 2, later: ms(4_000), away: ms(300), forged: false }),
            (ms(2_000), Fault::Kill { node: 2, away: ms(300) }),
            (ms(4_900), Fault::Partition { side: vec![2], clients: true, lasts: ms(3_500) }),
            (ms(6_000), Fault::Kill { node: 2, away: ms(300) }),
            (ms(7_000), Fault::Kill { node: 2, away: ms(300) }),
        ];
        let verdict = run_checked(plan(seed, ms(13_000), faults));
        assert!(fault_time(&verdict, "n3 gets an empty data directory").is_some(), "n3 reports that it is an old copy");
    }
}

/// Negative test: the copy is undetectable, so writes that n2 and n3 acknowledged are lost.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn p1_breaks_if_an_old_copy_is_undetectable() {
    let verdict = run_unchecked(alone_with_an_old_copy(71, true));
    let confirmed = |line: &String| line.starts_with("P1: ") && line.contains("has a receipt for");
    assert!(verdict.broken.iter().any(confirmed), "{:#?}", verdict.broken);
}

/// n2 is partitioned while n3 restarts and replicates. Then n3 is restored and connects to n2, which cannot detect the
/// old copy. n1 can, but reaches n3 only after `late` milliseconds.
fn old_copy_meets_uninformed_peer(seed: u64, late: u64) -> Plan {
    let faults = vec![
        (ms(1_000), Fault::OldDisk { node: 2, later: ms(7_000), away: ms(500), forged: false }),
        (ms(2_000), Fault::Cut { nodes: [0, 1], lasts: ms(12_000) }),
        (ms(2_000), Fault::Cut { nodes: [1, 2], lasts: ms(6_200) }),
        (ms(3_500), Fault::Kill { node: 2, away: ms(300) }),
        (ms(8_400), Fault::Cut { nodes: [0, 2], lasts: ms(100 + late) }),
    ];
    crate::scenarios::without_relays(plan(seed, ms(18_000), faults))
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn old_copy_waits_while_a_peer_may_still_reject_it() {
    for seed in seeds([75, 76, 77]) {
        let verdict = run_checked(old_copy_meets_uninformed_peer(seed, 400));
        assert!(fault_time(&verdict, "n3 gets an empty data directory").is_some(), "n3 reports that it is an old copy");
    }
}

/// Negative test: n1 could be dead, so the other two do not wait for it indefinitely. n1 then accepts neither their
/// entries nor their snapshots.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn guarantees_break_if_no_peer_that_saw_the_later_start_is_reachable() {
    let verdict = run_unchecked(old_copy_meets_uninformed_peer(75, 4_000));
    assert!(!verdict.broken.is_empty());
    assert_eq!(fault_time(&verdict, "n1 ended"), None);
}

/// The node has not restarted since the copy, so its start count is current. The leaders detect that it lacks entries
/// that it acknowledged.
#[test]
fn replica_missing_acknowledged_entries_is_rebuilt() {
    for seed in seeds([73, 74]) {
        run_checked(plan(
            seed,
            ms(11_000),
            vec![(ms(1_000), Fault::OldDisk { node: 2, later: ms(4_000), away: ms(500), forged: false })],
        ));
    }
}
