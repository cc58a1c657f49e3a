//! A node that is not dead and not well: it leads some shards and follows others, and does both slowly.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_sim::history::What;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::Verdict;

use super::scenarios::{longest_gap, ms, noted, plan, seeds, sound};

const LASTS: Duration = ms(8_000);
/// Far below the limits that `link.queue_bytes_max` and `shards.queue_bytes_max` set, and below what comes in the time.
const QUEUED_BYTES_MAX: i64 = 512 << 10;

/// Of two peers, a round trip each: messages take up to 4 ms each way.
const PINGS_US_MAX: i64 = 30_000;

/// Ten seconds of load, in eight of which something is wrong. That the slow node has all in the end is P2.
fn slowly(seed: u64, fault: Fault) -> Verdict {
    let load = Plan { producers: 6, partitions: 12, gauges: true, ..plan(seed, ms(10_000), vec![(ms(1_000), fault)]) };
    let verdict = sound(load);
    assert!(noted(&verdict, "ended").is_none(), "slow is not dead");
    verdict
}

/// The most that any node had in a queue from a moment on, and how much each has at the end.
fn queued(verdict: &Verdict, gauge: &str, from: Duration) -> (i64, BTreeMap<String, i64>) {
    let mut most = 0;
    let mut last = BTreeMap::new();
    for entry in verdict.history.iter().filter(|entry| Duration::from_micros(entry.at_us) >= from) {
        if let What::Gauge { node, name, value } = &entry.what
            && name == gauge
        {
            most = most.max(*value);
            last.insert(node.clone(), *value);
        }
    }
    (most, last)
}

/// What is stored in the time is many times as much as ever waits: what a replica lacks is in the log, and read from
/// there when the replica takes more.
fn check_queues(verdict: &Verdict, from: Duration) {
    for gauge in ["weft_link_queue_bytes", "weft_storage_queue_bytes", "weft_shard_queued_bytes"] {
        let (most, last) = queued(verdict, gauge, from);
        assert!(last.len() == 3 && most < QUEUED_BYTES_MAX, "{gauge}: {most} bytes");
        // With its load gone, and the fault, nothing waits any more.
        assert!(last.values().all(|bytes| *bytes < 4 << 10), "{gauge}: {last:?} at the end");
    }
}

/// Nobody has held anybody for silent, let alone for dead: pings are answered in the time that messages take.
fn check_verdicts(verdict: &Verdict, from: Duration) {
    let (latest, _) = queued(verdict, "weft_link_rtt_seconds", from);
    assert!((1..PINGS_US_MAX).contains(&latest), "both peers' pings take {latest} us");
    for counter in ["weft_link_suspicions_total", "weft_link_deaths_total"] {
        let counts = verdict.history.iter().filter_map(|entry| match &entry.what {
            What::Gauge { node, name, value } if name == counter => Some((node.as_str(), *value)),
            _ => None,
        });
        // As the cluster was founded.
        let mut first = BTreeMap::new();
        counts.for_each(|(node, value)| assert_eq!(*first.entry(node).or_insert(value), value, "{counter} of {node}"));
        assert_eq!(first.len(), 3, "{counter} is told");
    }
}

/// What a partition may wait for a node whose disk takes a fifth of a second for each call: a new journal file takes more than
/// ten of them. Of nine seeds two came over 3 s, the longest to 3.7 s.
const SLOW_DISK_GAP_MAX: Duration = ms(4_000);

/// A fifth of a second for each call: the others are the majority of what it leads, too.
#[test]
fn a_slow_disk_holds_up_no_commit_and_no_ping_and_fills_no_queue() {
    for seed in seeds([41, 42]) {
        let verdict = slowly(seed, Fault::SlowDisk { node: 0, by: ms(200), lasts: LASTS });
        let slow = noted(&verdict, "SlowDisk").expect("the fault begins");
        let gap = longest_gap(&verdict, slow);
        assert!(gap < SLOW_DISK_GAP_MAX, "{seed}: {gap:?}");
        check_queues(&verdict, slow);
        check_verdicts(&verdict, slow);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn slow_links_hold_up_no_commit_and_fill_no_queue() {
    for seed in seeds([43, 44]) {
        let verdict = slowly(seed, Fault::SlowLinks { node: 0, up_to: ms(100), lasts: LASTS });
        let slow = noted(&verdict, "SlowLinks").expect("the fault begins");
        let gap = longest_gap(&verdict, slow);
        assert!(gap < ms(2_000), "{seed}: {gap:?}");
        check_queues(&verdict, slow);
    }
}
