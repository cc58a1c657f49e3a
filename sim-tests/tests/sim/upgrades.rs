//! Nodes of several versions in one cluster, under load.

use weft_cluster_base::{FEATURE_LEVEL, SERVING_LEVEL_MIN};
use weft_sim::plan::{Fault, Plan};

use crate::scenarios::{fault_time, ms, plan, run_checked};

mod migration;

/// A rolling upgrade of three nodes, with a rollback. The cluster stays at the lower feature level until all are upgraded and an
/// operator finalizes. After that the older version cannot start, and the newer one finds its data intact.
#[test]
fn finalizing_requires_all_nodes_upgraded_and_is_irreversible() {
    let upgrade = |at, node| (ms(at), Fault::Version { node, feature_level: FEATURE_LEVEL });
    let rollback = |at, node| (ms(at), Fault::Version { node, feature_level: SERVING_LEVEL_MIN });
    let faults = vec![
        upgrade(500, 0),
        rollback(2_500, 0),
        upgrade(4_500, 0),
        upgrade(6_500, 1),
        (ms(8_500), Fault::Finalize),
        upgrade(9_500, 2),
        (ms(13_000), Fault::Finalize),
        rollback(15_000, 0),
        upgrade(17_000, 0),
    ];
    let verdict = run_checked(Plan { feature_level: SERVING_LEVEL_MIN, producers: 1, ..plan(121, ms(20_000), faults) });
    let when = |text: &str| fault_time(&verdict, text).unwrap_or_else(|| panic!("never recorded: {text}"));
    let early = when("not finalized: ");
    assert!(early > ms(8_000) && fault_time(&verdict, "runs version").is_some(), "the error names the older node");
    let done = when(&format!("the cluster runs at feature level {FEATURE_LEVEL}"));
    assert!(done > early);
    let refused = when(&format!("n1 ended: the cluster runs at feature level {FEATURE_LEVEL}, but this version"));
    assert!(refused > done);
}
