//! Shards that are handed over: what is under way then, and successors that do not take over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_cluster_base::hashing;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_sim::history::What;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::Verdict;

use crate::scenarios::{gaps, ms, noted, plan, seeds, sound};

/// The workload's topic is the first that is made.
const TOPIC: TopicId = TopicId(1);
/// Shards in which the others lead must take writes again so soon, whatever becomes of the node that they were handed to.
const GAP_MAX: Duration = ms(2_000);
/// Within this each node has been asked who owns what.
const AUDITED: Duration = ms(600);

/// All shards are handed to one node, which is struck at every stage of that, from the question to its first epoch.
fn struck(seed: u64, after_ms: u64, paused: bool) -> Plan {
    let fault = Fault::DeadSuccessor { node: seed as usize % 3, after: ms(after_ms), paused, away: ms(9_000) };
    plan(seed, ms(8_000), vec![(ms(3_000), fault)])
}

/// The longest time without a receipt after `fault`: of partitions that were to be handed to the node, and of those that it led
/// itself by then. It may have taken over moments before: the next audit tells that, or, if nobody had heard of it, the epoch that
/// is missing before the next owner's.
fn moved_and_own(verdict: &Verdict, seed: u64, fault: &str) -> (Duration, Duration) {
    let (successor, began) = (format!("n{}", seed % 3 + 1), noted(verdict, fault).expect("the successor is struck"));
    let mut owners: BTreeMap<u32, (u64, &str)> = BTreeMap::new();
    let mut unheard = BTreeSet::new();
    for entry in &verdict.history {
        if let What::Owner { shard, owner, epoch, .. } = &entry.what {
            let newest = owners.entry(*shard).or_default();
            if Duration::from_micros(entry.at_us) < began + AUDITED {
                *newest = (*newest).max((*epoch, owner));
            } else if *epoch > newest.0 {
                if *epoch > newest.0 + 1 {
                    unheard.insert(*shard);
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
        let led = owners[&shard.0].1 == successor || unheard.contains(&shard.0);
        let of = if led { &mut own } else { &mut moved };
        *of = gap.max(*of);
    }
    (moved, own)
}

/// Who hands over goes on where the successor does not take over, and is elected anew where it has voted for the successor.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_successor_that_dies_costs_no_more_than_its_death() {
    // Near the question, and near its first epoch.
    let early = seeds([(91, 10), (92, 25), (96, 5)]);
    let late = seeds([(93, 50), (97, 35), (98, 80)]);
    let all: Vec<_> = early
        .chain(late)
        .map(|(seed, after_ms)| (seed, moved_and_own(&sound(struck(seed, after_ms, false)), seed, "Kill")))
        .collect();
    // Its death is known within 0.2 s.
    assert!(all.iter().all(|(_, (moved, own))| *moved < ms(1_200) && *own < GAP_MAX), "{all:?}");
}

#[test]
fn a_successor_that_stands_still_costs_no_more_than_its_silence() {
    let all: Vec<_> = seeds([(95, 40), (94, 15), (99, 5), (100, 80)])
        .map(|(seed, after_ms)| (seed, moved_and_own(&sound(struck(seed, after_ms, true)), seed, "Pause")))
        .collect();
    // What it led itself waits for the verdict that it is dead, as without a hand-over.
    assert!(all.iter().all(|(_, (moved, own))| *moved < GAP_MAX && *own < ms(4_000)), "{all:?}");
}

/// What was proposed is answered before a shard is handed over, and what was not is for its next owner.
#[test]
fn a_rolling_restart_costs_no_publish() {
    for seed in seeds([101, 102]) {
        let stop = |node| (ms(3_000 + 5_000 * node as u64), Fault::Stop { node });
        let verdict = sound(plan(seed, ms(16_000), vec![stop(0), stop(1), stop(2)]));
        for node in ["n1 ended: stopped", "n2 ended: stopped", "n3 ended: stopped"] {
            assert!(noted(&verdict, node).is_some(), "{node}");
        }
        let failed = verdict
            .history
            .iter()
            .find(|entry| matches!(entry.what, What::PublishFail { .. } | What::PublishUnknown { .. }));
        assert!(failed.is_none(), "seed {seed}: {failed:?}");
    }
}
