//! Nodes of several versions in one cluster, under load.

use weft_sim::plan::{Fault, Plan};

use crate::scenarios::{ms, noted, plan, sound};

/// Three nodes are upgraded in turn. The cluster stays at the lower level until all are and an operator says so; after that the
/// older version is refused, and the newer one finds everything as it was.
#[test]
fn an_upgrade_is_ended_when_all_nodes_know_the_level_and_not_taken_back() {
    let version = |at, node, feature_level| (ms(at), Fault::Version { node, feature_level });
    let faults = vec![
        (ms(1_000), Fault::Drain { node: 2 }),
        version(2_000, 0, 2),
        version(5_000, 1, 2),
        (ms(8_000), Fault::Finalize),
        version(9_000, 2, 2),
        (ms(13_000), Fault::Finalize),
        version(15_000, 0, 1),
        version(17_000, 0, 2),
    ];
    let verdict = sound(Plan { feature_level: 1, producers: 1, ..plan(121, ms(20_000), faults) });
    let when = |text: &str| noted(&verdict, text).unwrap_or_else(|| panic!("never noted: {text}"));
    let early = when("not finalized: ");
    assert!(early > ms(8_000) && noted(&verdict, "runs version").is_some(), "it says which node is older");
    let done = when("the cluster runs at feature level 2");
    assert!(done > early);
    // What needs the level is refused before, and done after.
    assert!(when("n3 holds nothing any more") > done);
    let refused =
        when("n1 ended: the cluster runs at feature level 2, but this version of weft supports levels up to 1");
    assert!(refused > done);
}
