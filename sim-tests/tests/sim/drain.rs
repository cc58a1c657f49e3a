//! Draining a node under load moves its replicas and instances to the other nodes, even during faults.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::RunReport;

use crate::scenarios::{fault_time, longest_gap, ms, plan, run_checked, seeds};

/// Runs four nodes under load, and after 2 s drains n1, a bootstrap node that is the home of the instances.
fn drained(load: Plan) -> RunReport {
    let seed = load.seed;
    let mut faults = vec![(ms(2_000), Fault::Drain { node: 0 })];
    faults.extend(load.faults);
    let verdict = run_checked(Plan { nodes: 4, shards: 8, partitions: 6, one_home: true, faults, ..load });
    assert!(fault_time(&verdict, "n1 is drained").is_some(), "seed {seed}: the drain ends");
    let mut owners: BTreeMap<u32, (u64, &str)> = BTreeMap::new();
    for entry in &verdict.history {
        if let HistoryEvent::Owner { shard, owner, epoch, .. } = &entry.what {
            let newest = owners.entry(*shard).or_default();
            *newest = (*newest).max((*epoch, owner));
        }
    }
    assert!(owners.len() == 8 && owners.values().all(|(_, owner)| *owner != "n1"), "seed {seed}: {owners:?}");
    verdict
}

/// P10: clients do not notice the drain.
#[test]
fn drain_fails_no_publish_or_call() {
    for seed in seeds([111, 112]) {
        let verdict = drained(plan(seed, ms(12_000), Vec::new()));
        let began = fault_time(&verdict, "Drain").expect("it begins");
        let gap = longest_gap(&verdict, began);
        assert!(gap < ms(1_000), "seed {seed}: a leadership transfer must be faster than a failover: {gap:?}");
        let mut since = verdict.history.iter().filter(|entry| Duration::from_micros(entry.at_us) >= began);
        let failed = since.find(|entry| {
            matches!(
                entry.what,
                HistoryEvent::PublishFail { .. } | HistoryEvent::PublishUnknown { .. } | HistoryEvent::CallFail { .. }
            )
        });
        assert!(failed.is_none(), "seed {seed}: {failed:?}");
    }
}

/// The drain completes without loss or duplicates, whether the fault hits a receiving node, the draining node, or all
/// nodes.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn drain_completes_despite_node_failures() {
    let cases = [
        (113, Fault::Kill { node: 3, away: ms(2_000) }),
        (114, Fault::Kill { node: 0, away: ms(2_000) }),
        (115, Fault::PowerLoss { nodes: vec![0, 1, 2, 3], away: ms(500) }),
        (116, Fault::Partition { side: vec![0, 1], clients: true, lasts: ms(3_000) }),
    ];
    for (seed, fault) in cases {
        drained(Plan { producers: 1, ..plan(seed, ms(14_000), vec![(ms(2_400), fault)]) });
    }
}
