//! A degraded node: it leads some shards and follows others, and does both slowly.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::RunReport;

use super::scenarios::{fault_time, longest_gap, ms, plan, run_checked, seeds};

const LASTS: Duration = ms(8_000);
/// Far below `link.queue_bytes_max` and `shards.queue_bytes_max`, and below the volume published during the fault.
const QUEUED_BYTES_MAX: i64 = 512 << 10;

/// The sum of the round-trip times to two peers. Messages take up to 4 ms each way.
const PINGS_US_MAX: i64 = 30_000;

/// Runs ten seconds of load, with the fault active for eight. P2 checks that the slow node catches up in the end.
fn run_with_slow_node(seed: u64, fault: Fault) -> RunReport {
    let load = Plan { producers: 6, partitions: 12, gauges: true, ..plan(seed, ms(10_000), vec![(ms(1_000), fault)]) };
    let verdict = run_checked(load);
    assert!(fault_time(&verdict, "ended").is_none(), "a slow node must not exit");
    verdict
}

/// Returns a gauge's maximum on any node since `from`, and each node's final value.
fn queued(verdict: &RunReport, gauge: &str, from: Duration) -> (i64, BTreeMap<String, i64>) {
    let mut most = 0;
    let mut last = BTreeMap::new();
    for entry in verdict.history.iter().filter(|entry| Duration::from_micros(entry.at_us) >= from) {
        if let HistoryEvent::Gauge { node, name, value } = &entry.what
            && name == gauge
        {
            most = most.max(*value);
            last.insert(node.clone(), *value);
        }
    }
    (most, last)
}

/// Checks that queues stay far below the published volume. A lagging replica's backlog stays in the log, and is read
/// from there when the replica can accept more.
fn check_queues(verdict: &RunReport, from: Duration) {
    for gauge in ["weft_link_queue_bytes", "weft_storage_queue_bytes", "weft_shard_queued_bytes"] {
        let (most, last) = queued(verdict, gauge, from);
        assert!(last.len() == 3 && most < QUEUED_BYTES_MAX, "{gauge}: {most} bytes");
        // Once the load and the fault have ended, the queues are nearly empty.
        assert!(last.values().all(|bytes| *bytes < 4 << 10), "{gauge}: {last:?} at the end");
    }
}

/// Checks that no peer was suspected or declared dead, and that pings took only the network latency.
fn check_verdicts(verdict: &RunReport, from: Duration) {
    let (latest, _) = queued(verdict, "weft_link_rtt_seconds", from);
    assert!((1..PINGS_US_MAX).contains(&latest), "both peers' pings take {latest} us");
    for counter in ["weft_link_suspicions_total", "weft_link_deaths_total"] {
        let counts = verdict.history.iter().filter_map(|entry| match &entry.what {
            HistoryEvent::Gauge { node, name, value } if name == counter => Some((node.as_str(), *value)),
            _ => None,
        });
        // Bootstrapping may have counted some, so compare with the first sample.
        let mut first = BTreeMap::new();
        counts.for_each(|(node, value)| assert_eq!(*first.entry(node).or_insert(value), value, "{counter} of {node}"));
        assert_eq!(first.len(), 3, "{counter} is reported by every node");
    }
}

/// The longest that a partition may stall if a disk takes 200 ms per call. Creating a journal file takes more than ten
/// calls. Of nine measured seeds, two exceeded 3 s, and the longest took 3.7 s.
const SLOW_DISK_GAP_MAX: Duration = ms(4_000);

/// Each disk call takes 200 ms. The other two nodes form a majority even for the shards that the slow node leads.
#[test]
fn slow_disk_blocks_no_commit_or_ping_and_fills_no_queue() {
    for seed in seeds([41, 42]) {
        let verdict = run_with_slow_node(seed, Fault::SlowDisk { node: 0, by: ms(200), lasts: LASTS });
        let slow = fault_time(&verdict, "SlowDisk").expect("the fault begins");
        let gap = longest_gap(&verdict, slow);
        assert!(gap < SLOW_DISK_GAP_MAX, "{seed}: {gap:?}");
        check_queues(&verdict, slow);
        check_verdicts(&verdict, slow);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn slow_links_block_no_commit_and_fill_no_queue() {
    for seed in seeds([43, 44]) {
        let verdict = run_with_slow_node(seed, Fault::SlowLinks { node: 0, up_to: ms(100), lasts: LASTS });
        let slow = fault_time(&verdict, "SlowLinks").expect("the fault begins");
        let gap = longest_gap(&verdict, slow);
        assert!(gap < ms(2_000), "{seed}: {gap:?}");
        check_queues(&verdict, slow);
    }
}
