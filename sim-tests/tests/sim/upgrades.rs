//! Nodes of several versions in one cluster, under load.

use weft_sim::plan::{Fault, Plan};

use crate::scenarios::{fault_time, ms, plan, run_checked};

/// A rolling upgrade of three nodes. The cluster stays at the lower feature level until all are upgraded and an
/// operator finalizes. After that the older version cannot start, and the newer one finds its data intact.
#[test]
fn finalizing_requires_all_nodes_upgraded_and_is_irreversible() {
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
    let verdict = run_checked(Plan { feature_level: 1, producers: 1, ..plan(121, ms(20_000), faults) });
    let when = |text: &str| fault_time(&verdict, text).unwrap_or_else(|| panic!("never recorded: {text}"));
    let early = when("not finalized: ");
    assert!(early > ms(8_000) && fault_time(&verdict, "runs version").is_some(), "the error names the older node");
    let done = when("the cluster runs at feature level 2");
    assert!(done > early);
    // The drain needs the new level, so it is rejected before finalizing and completes afterwards.
    assert!(when("n3 is drained") > done);
    let refused =
        when("n1 ended: the cluster runs at feature level 2, but this version of weft supports levels up to 1");
    assert!(refused > done);
}
