//! Leadership transfers: requests in flight, and successors that fail before they take over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_cluster_base::hashing;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::RunReport;

use crate::scenarios::{fault_time, gaps, ms, plan, run_checked, seeds};

/// The workload's topic is the first to be created.
const TOPIC: TopicId = TopicId(1);
/// Shards that other nodes lead must accept writes again within this time, whatever happens to the successor.
const GAP_MAX: Duration = ms(2_000);
/// The auditors poll every node's view of the leaders within this time.
const AUDITED: Duration = ms(600);

/// Returns a plan that transfers all shards to one node, and kills or pauses it `after_ms` into the transfer.
fn failing_successor(seed: u64, after_ms: u64, paused: bool) -> Plan {
    let fault = Fault::DeadSuccessor { node: seed as usize % 3, after: ms(after_ms), paused, away: ms(9_000) };
    plan(seed, ms(8_000), vec![(ms(3_000), fault)])
}

/// Returns the longest time without a receipt after `fault`, for partitions that were being transferred to the
/// successor and for those that it already led. It may have taken over moments before the fault. The next audit shows
/// that, or, if no node had learned of it, a skipped epoch before the next leader's.
fn moved_and_own(verdict: &RunReport, seed: u64, fault: &str) -> (Duration, Duration) {
    let successor = format!("n{}", seed % 3 + 1);
    let began = fault_time(verdict, fault).expect("the successor fails");
    let mut owners: BTreeMap<u32, (u64, &str)> = BTreeMap::new();
    let mut unobserved = BTreeSet::new();
    for entry in &verdict.history {
        if let HistoryEvent::Owner { shard, owner, epoch, .. } = &entry.what {
            let newest = owners.entry(*shard).or_default();
            if Duration::from_micros(entry.at_us) < began + AUDITED {
                *newest = (*newest).max((*epoch, owner));
            } else if *epoch > newest.0 {
                if *epoch > newest.0 + 1 {
                    unobserved.insert(*shard);
                }
                // Only the next one counts.
                newest.0 = u64::MAX;
            }
        }
    }
    let shards = u32::try_from(owners.len()).expect("few");
    let mut moved = Duration::ZERO;
    let mut own = Duration::ZERO;
    for (index, gap) in gaps(verdict, began) {
        let shard = hashing::shard_of(PartitionId { topic: TOPIC, index }, shards);
        let led = owners[&shard.0].1 == successor || unobserved.contains(&shard.0);
        let of = if led { &mut own } else { &mut moved };
        *of = gap.max(*of);
    }
    (moved, own)
}

/// If the successor does not take over, the old leader continues. If it has already voted for the successor, it is
/// elected again.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn killed_successor_delays_writes_only_until_its_death_is_detected() {
    // Kill it soon after the transfer request, and near its first epoch.
    let early = seeds([(91, 10), (92, 25), (96, 5)]);
    let late = seeds([(93, 50), (97, 35), (98, 80)]);
    let all: Vec<_> = early
        .chain(late)
        .map(|(seed, after_ms)| {
            (seed, moved_and_own(&run_checked(failing_successor(seed, after_ms, false)), seed, "Kill"))
        })
        .collect();
    // Its death is known within 0.2 s.
    assert!(all.iter().all(|(_, (moved, own))| *moved < ms(1_200) && *own < GAP_MAX), "{all:?}");
}

#[test]
fn paused_successor_delays_writes_only_until_it_is_declared_dead() {
    let all: Vec<_> = seeds([(95, 40), (94, 15), (99, 5), (100, 80)])
        .map(|(seed, after_ms)| {
            (seed, moved_and_own(&run_checked(failing_successor(seed, after_ms, true)), seed, "Pause"))
        })
        .collect();
    // Shards that the successor already led wait until it is declared dead, as they would without a transfer.
    assert!(all.iter().all(|(_, (moved, own))| *moved < GAP_MAX && *own < ms(4_000)), "{all:?}");
}

/// Proposed writes get their receipts before the leadership transfer, and the others go to the next leader.
#[test]
fn rolling_restart_fails_no_publish() {
    for seed in seeds([101, 102]) {
        let stop = |node| (ms(3_000 + 5_000 * node as u64), Fault::Stop { node });
        let verdict = run_checked(plan(seed, ms(16_000), vec![stop(0), stop(1), stop(2)]));
        for node in ["n1 ended: stopped", "n2 ended: stopped", "n3 ended: stopped"] {
            assert!(fault_time(&verdict, node).is_some(), "{node}");
        }
        let failed = verdict
            .history
            .iter()
            .find(|entry| matches!(entry.what, HistoryEvent::PublishFail { .. } | HistoryEvent::PublishUnknown { .. }));
        assert!(failed.is_none(), "seed {seed}: {failed:?}");
    }
}
