//! A node that comes back with an earlier state of its disk has forgotten votes and acknowledgements.

use weft_sim::plan::{Fault, Plan};

use crate::scenarios::{ms, noted, plan, play, seeds, sound};

/// n3's disk is copied; it starts anew, and takes part while n1 hears nothing; then n2 dies, and n3 comes back as it was
/// copied. n1 alone must tell that it is an old copy, and wait for n2.
///
/// `forged`: nobody can tell. Then the two go on without n2, whose process would end by itself if they had stored less than it has.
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
fn an_old_copy_is_refused_also_by_a_node_that_is_alone_with_it() {
    for seed in seeds([71, 72]) {
        let verdict = sound(alone_with_an_old_copy(seed, false));
        assert!(noted(&verdict, "n3 is given an empty folder").is_some(), "n3 says that its folder is an old copy");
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
        let verdict = sound(plan(seed, ms(13_000), faults));
        assert!(noted(&verdict, "n3 is given an empty folder").is_some(), "n3 reports that it is an old copy");
    }
}

/// As it must: nobody can tell, and what n2 and n3 have confirmed is not there.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn p1_breaks_when_an_old_copy_cannot_be_told() {
    let verdict = play(alone_with_an_old_copy(71, true));
    let confirmed = |line: &String| line.starts_with("P1: ") && line.contains("has a receipt for");
    assert!(verdict.broken.iter().any(confirmed), "{:#?}", verdict.broken);
}

/// n2 is cut off while n3 starts anew and takes part. Then n3 comes back as it was before, and meets n2, who cannot tell. n1 can, but
/// it is `late`.
fn an_old_copy_meets_one_that_was_away(seed: u64, late: u64) -> Plan {
    let faults = vec![
        (ms(1_000), Fault::OldDisk { node: 2, later: ms(7_000), away: ms(500), forged: false }),
        (ms(2_000), Fault::Cut { nodes: [0, 1], lasts: ms(12_000) }),
        (ms(2_000), Fault::Cut { nodes: [1, 2], lasts: ms(6_200) }),
        (ms(3_500), Fault::Kill { node: 2, away: ms(300) }),
        (ms(8_400), Fault::Cut { nodes: [0, 2], lasts: ms(100 + late) }),
    ];
    plan(seed, ms(18_000), faults)
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn an_old_copy_takes_no_part_while_a_peer_may_still_refuse_it() {
    for seed in seeds([75, 76, 77]) {
        let verdict = sound(an_old_copy_meets_one_that_was_away(seed, 400));
        assert!(noted(&verdict, "n3 is given an empty folder").is_some(), "n3 says that its folder is an old copy");
    }
}

/// As it must: n1 may as well be dead, and the other two do not wait for ever. n1 takes neither their entries nor their snapshots.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn it_breaks_when_all_who_know_of_a_later_start_stay_out_of_reach() {
    let verdict = play(an_old_copy_meets_one_that_was_away(75, 4_000));
    assert!(!verdict.broken.is_empty());
    assert_eq!(noted(&verdict, "n1 ended"), None);
}

/// The node has not started in between, so its number of starts is new. The leaders know what it has acknowledged.
#[test]
fn a_replica_that_lacks_what_it_acknowledged_is_filled_anew() {
    for seed in seeds([73, 74]) {
        sound(plan(
            seed,
            ms(11_000),
            vec![(ms(1_000), Fault::OldDisk { node: 2, later: ms(4_000), away: ms(500), forged: false })],
        ));
    }
}
