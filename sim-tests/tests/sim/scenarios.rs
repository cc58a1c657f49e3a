//! Helpers for all scenarios, and scenarios for elections, disk faults and clock jumps.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::{History, HistoryEvent, LogPosition};
use weft_sim::plan::{ConsumerBehaviour, Fault, Plan, YEAR_MS};
use weft_sim::run::{Outputs, RunReport, run};
pub(crate) use weft_sim::workload::ms;
use weft_sim::workload::{Phase, WorkloadContext};

use super::host::seeded;

/// Three nodes, four shards, three partitions and these faults.
pub(crate) fn plan(seed: u64, storm: Duration, faults: Vec<(Duration, Fault)>) -> Plan {
    Plan { storm, faults, ..Plan::calm(seed) }
}

/// Returns the plan with nodes of the last release's level, between which a cut link stays cut.
pub(crate) fn without_relays(plan: Plan) -> Plan {
    Plan { feature_level: weft_cluster_base::SERVING_LEVEL_MIN, ..plan }
}

/// Converts configuration keys and their values to a plan's settings.
pub(crate) fn settings(values: &[(&str, &str)]) -> Vec<(String, String)> {
    values.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Returns a seed's cluster and random faults without the clock jumps and the challenge, for scenarios that depend on
/// wall time or have their own workload.
pub(crate) fn random(seed: u64) -> Plan {
    let Plan { nodes, shards, partitions, mut faults, storm, .. } = Plan::of(seed);
    faults.retain(|(_, fault)| !matches!(fault, Fault::Clock { .. } | Fault::Challenge { .. }));
    Plan { nodes, shards, partitions, ..plan(seed, storm, faults) }
}

/// Returns the first seed, or all seeds if `WEFT_SIM_SEEDS=all` is set, as in `cargo xtask proof --all`.
pub(crate) fn seeds<T, const N: usize>(all: [T; N]) -> impl Iterator<Item = T> {
    let count = if std::env::var("WEFT_SIM_SEEDS").is_ok_and(|which| which == "all") { N } else { 1 };
    all.into_iter().take(count)
}

/// Returns the filter in `WEFT_SIM_LOG`, such as `info`, which selects the nodes' logs to print.
pub(crate) fn log_filter() -> Option<String> {
    std::env::var("WEFT_SIM_LOG").ok()
}

/// Runs a plan with the standard workload. Uses a new thread, because the seed is thread-local.
pub(crate) fn run_unchecked(plan: Plan) -> RunReport {
    let outputs = Outputs { log: log_filter(), ..Outputs::default() };
    let verdict = std::thread::spawn(move || run(&plan, &outputs)).join().expect("the simulation ends");
    verdict.expect("WEFT_SIM_LOG is valid")
}

/// Runs a plan with the standard workload, and asserts that all guarantees hold.
pub(crate) fn run_checked(plan: Plan) -> RunReport {
    let verdict = run_unchecked(plan);
    assert!(verdict.broken.is_empty(), "{:#?}", verdict.broken);
    verdict
}

/// Makes `node` the leader of a topic's first partition.
pub(crate) async fn transfer_leadership(client: &weft_sdk::Client, topic: &str, node: &str) {
    loop {
        if let Ok(topic) = client.topics().describe(topic).await {
            let partition = &topic.partitions[0];
            if partition.owner == node || client.cluster().transfer(partition.shard, node).await.is_ok() {
                return;
            }
        }
        tokio::time::sleep(ms(100)).await;
    }
}

/// Runs a client that makes its own assertions. The plan's faults begin once it sets the phase to `Storm`.
pub(crate) fn run_scenario<F>(plan: Plan, client: fn(WorkloadContext) -> F)
where
    F: Future<Output = turmoil::Result> + 'static,
{
    run_scenario_then(plan, client, |_| {});
}

/// Like [`run_scenario`], and passes the cluster to `then` when the client has finished.
pub(crate) fn run_scenario_then<F>(plan: Plan, client: fn(WorkloadContext) -> F, then: fn(&mut Cluster<'_>))
where
    F: Future<Output = turmoil::Result> + 'static,
{
    seeded(plan.seed, move || {
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        cluster.sim.client(CLIENTS, client(shared.clone()));
        while *shared.phase.borrow() < Phase::Storm {
            cluster.tick(false).expect("the client keeps running");
        }
        cluster.begin();
        while !cluster.tick(true).expect("the client passes") {}
        then(&mut cluster);
    });
}

/// Returns the time of the first fault entry that contains `text`.
pub(crate) fn fault_time(verdict: &RunReport, text: &str) -> Option<Duration> {
    verdict.history.iter().find_map(|entry| match &entry.what {
        HistoryEvent::Fault { text: note } if note.contains(text) => Some(Duration::from_micros(entry.at_us)),
        _ => None,
    })
}

/// The longest time that any partition went without a receipt, from `from` to the end of the storm.
pub(crate) fn longest_gap(verdict: &RunReport, from: Duration) -> Duration {
    gaps(verdict, from).into_values().max().unwrap_or(Duration::MAX)
}

/// Returns the longest time without a receipt for each partition that has any receipts.
pub(crate) fn gaps(verdict: &RunReport, from: Duration) -> BTreeMap<u32, Duration> {
    let end = fault_time(verdict, "heal").expect("the storm ends");
    let mut last: BTreeMap<u32, Duration> = BTreeMap::new();
    let mut longest: BTreeMap<u32, Duration> = BTreeMap::new();
    for entry in &verdict.history {
        let at = Duration::from_micros(entry.at_us);
        let HistoryEvent::PublishOk { partition, .. } = entry.what else { continue };
        let longest = longest.entry(partition).or_default();
        if at >= from && at <= end {
            *longest = (*longest).max(at - *last.get(&partition).unwrap_or(&from));
            last.insert(partition, at);
        }
    }
    for (partition, longest) in &mut longest {
        *longest = (*longest).max(end - *last.get(partition).unwrap_or(&from));
    }
    longest
}

/// Negative test: writes that lying disks acknowledged are lost.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn p1_breaks_when_disks_lie_and_a_majority_loses_power() {
    let power = Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) };
    let verdict = run_unchecked(Plan { disks_lie: true, ..plan(1, ms(6_000), vec![(ms(3_000), power)]) });
    let confirmed = |line: &String| line.starts_with("P1: ") && line.contains("has a receipt for");
    assert!(verdict.broken.iter().any(confirmed), "{:#?}", verdict.broken);
}

/// After the restart no node knows a leader, and none has declared one dead.
#[test]
fn groups_elect_promptly_after_power_loss_of_all_nodes() {
    let power = Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) };
    let verdict = run_checked(plan(2, ms(8_000), vec![(ms(3_000), power)]));
    let dark = fault_time(&verdict, "PowerLoss").expect("the power fails");
    let gap = longest_gap(&verdict, dark);
    assert!(gap < ms(4_000), "{gap:?}; Raft's own election takes 6 s at least");
}

/// The deaf node may close its links before or after the others declare it down.
#[test]
fn a_leader_that_receives_nothing_is_replaced_promptly() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        weft_sim::workload::queries::connect(&shared).await;
        let cluster = shared.connect_pinned(1).await.cluster();
        for shard in cluster.shards().await?.iter().filter(|shard| shard.owner != "n1") {
            cluster.transfer(shard.shard, "n1").await?;
        }
        shared.phase.send_replace(Phase::Storm);
        // The leader can accuse the others first, which restarts their detection. Raft's own timeouts would take 20 s.
        tokio::time::sleep(ms(8_000)).await;

        let shards = cluster.shards().await?;
        assert!(shards.iter().all(|shard| ["n2", "n3"].contains(&shard.owner.as_str())), "{shards:?}");
        Ok(())
    }
    for seed in 7701..7707 {
        run_scenario(plan(seed, ms(30_000), vec![(ms(0), Fault::Deaf { node: 0, lasts: ms(30_000) })]), client);
    }
}

/// The second node is killed while it leads, just after the first has restarted and before that one knows a leader.
#[test]
fn survivor_without_a_known_leader_campaigns() {
    for (seed, first) in seeds([(3, 0), (4, 1), (5, 2)]) {
        let second = (first + 1) % 3;
        let faults = vec![
            (ms(3_000), Fault::Kill { node: first, away: ms(300) }),
            (ms(3_350), Fault::Kill { node: second, away: ms(6_000) }),
        ];
        let verdict = run_checked(plan(seed, ms(7_000), faults));
        let killed = fault_time(&verdict, "Kill").expect("a node is killed");
        let gap = longest_gap(&verdict, killed);
        assert!(gap < ms(3_000), "{gap:?}; Raft's own election takes 6 s at least");
    }
}

/// A restarted node holds Raft messages back until all peers have accepted it. Meanwhile, their sender dies.
#[test]
fn a_late_append_from_a_dead_leader_does_not_delay_the_election() {
    for seed in seeds([3, 4, 5]) {
        let faults = vec![
            (ms(2_000), Fault::Kill { node: 0, away: ms(300) }),
            (ms(2_200), Fault::Cut { nodes: [0, 2], lasts: ms(700) }),
            (ms(2_900), Fault::Kill { node: 1, away: ms(6_000) }),
        ];
        let verdict = run_checked(Plan { partitions: 12, ..plan(seed, ms(7_000), faults) });
        let gap = longest_gap(&verdict, fault_time(&verdict, "Kill").expect("a node is killed"));
        assert!(gap < ms(2_000), "seed {seed}: {gap:?}; Raft's own election takes 6 s at least");
    }
}

/// A host that loses power closes no connections. Its links go silent, gossip declares it down, and three pings go
/// unanswered.
#[test]
fn shards_of_a_silent_host_elect_once_gossip_declares_it_down() {
    for (seed, node) in seeds([(6, 0), (7, 1)]) {
        let silent = Fault::Partition { side: vec![node], clients: true, lasts: ms(9_000) };
        let verdict = run_checked(plan(seed, ms(9_000), vec![(ms(3_000), silent)]));
        let gap = longest_gap(&verdict, fault_time(&verdict, "Partition").expect("the fault was recorded"));
        assert!(gap < ms(5_000), "{gap:?}; Raft's own election takes 6 s at least");
    }
}

/// A restarted node's stored view may be stale, and gossip has found no peers yet. It returns NOT_READY until it knows
/// its cluster.
#[test]
fn restarted_node_never_reports_partial_membership() {
    let faults = vec![
        (ms(2_000), Fault::Kill { node: 0, away: ms(1_000) }),
        (ms(5_000), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) }),
    ];
    let verdict = run_checked(Plan { producers: 0, ..plan(14, ms(8_000), faults) });
    let mut reported: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for entry in &verdict.history {
        if let HistoryEvent::Members { node, known } = &entry.what {
            reported.entry(node).or_default().push(*known);
        }
    }
    assert_eq!(reported.keys().copied().collect::<Vec<_>>(), ["n1", "n2", "n3"]);
    assert!(reported.values().flatten().all(|known| *known == 3), "{reported:?}");
}

/// Replicas move to a node that joins. If a leader's replica moves, the leader transfers leadership first.
#[test]
fn leader_transfers_leadership_before_its_replica_moves() {
    let nodes = Plan { nodes: 4, late: 1, shards: 8, partitions: 6, ..Plan::calm(0) };
    let verdict =
        run_checked(Plan { seed: 6, storm: ms(10_000), faults: vec![(ms(2_000), Fault::Join { node: 3 })], ..nodes });
    let joined = fault_time(&verdict, "n4 starts").expect("a node joins");
    let moved =
        verdict.history.iter().any(|entry| matches!(&entry.what, HistoryEvent::Owner { owner, .. } if owner == "n4"));
    assert!(moved, "the new node leads something in the end");
    let gap = longest_gap(&verdict, joined);
    assert!(gap < ms(1_000), "a leadership transfer must be faster than a failover: {gap:?}");
    let failed = verdict.history.iter().find(|entry| matches!(entry.what, HistoryEvent::PublishFail { .. }));
    assert!(failed.is_none(), "{failed:?}");
}

#[test]
fn failing_disk_aborts_its_node() {
    let fault = Fault::FailingDisk { node: 0, lasts: ms(2_000) };
    let verdict = run_checked(plan(7, ms(6_000), vec![(ms(2_000), fault)]));
    assert!(fault_time(&verdict, "n1 ended: aborted: ").is_some(), "a failed write is not retried");
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn full_disks_refuse_publishes_and_lose_nothing() {
    let full = |node| (ms(2_000), Fault::FullDisk { node, free_bytes: 768 << 10, lasts: ms(6_000) });
    let verdict = run_checked(plan(8, ms(10_000), vec![full(0), full(1), full(2)]));
    let when = |wanted: fn(&HistoryEvent) -> bool| {
        verdict.history.iter().rev().find(|entry| wanted(&entry.what)).map(|entry| Duration::from_micros(entry.at_us))
    };
    let refused = when(|what| matches!(what, HistoryEvent::PublishFail { error, .. } if error.contains("disk")));
    let refused = refused.expect("publishes are refused at the watermark");
    let taken = when(|what| matches!(what, HistoryEvent::PublishOk { .. })).expect("publishes are accepted");
    assert!(refused < taken, "publishes are accepted again once space is free");
    assert!(fault_time(&verdict, "ended").is_none(), "the watermark leaves space for writes in flight");
}

/// The disk fills while committed entries are still unwritten. Other nodes take over its shards, and it catches up
/// later.
#[test]
fn suddenly_full_disk_does_not_stop_the_cluster() {
    let full = Fault::FullDisk { node: 0, free_bytes: 0, lasts: ms(5_000) };
    let verdict = run_checked(plan(9, ms(9_000), vec![(ms(2_000), full)]));
    assert!(fault_time(&verdict, "ended").is_none(), "no node exits");
    let gap = longest_gap(&verdict, fault_time(&verdict, "FullDisk").expect("the disk fills"));
    assert!(gap < ms(4_000), "{gap:?} without a receipt while two disks have space");
}

/// No node can store anything, but none exits. The cluster resumes once space is free.
#[test]
fn suddenly_full_disks_on_all_nodes_stall_but_lose_nothing() {
    let full = |node| (ms(2_000), Fault::FullDisk { node, free_bytes: 0, lasts: ms(5_000) });
    let verdict = run_checked(plan(12, ms(9_000), vec![full(0), full(1), full(2)]));
    assert!(fault_time(&verdict, "ended").is_none(), "no node exits");
    let until = fault_time(&verdict, "FullDisk").expect("the disks fill") + ms(5_000);
    let later = verdict.history.iter().any(|entry| {
        matches!(entry.what, HistoryEvent::PublishOk { .. }) && Duration::from_micros(entry.at_us) > until
    });
    assert!(later, "publishes are accepted again");
}

/// The leader detects the corruption on a read, and takes the events from the intact replicas.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn corrupt_segments_are_served_by_another_replica() {
    let verdict = run_checked(plan(10, ms(6_000), vec![(ms(3_000), Fault::CorruptSegments { node: 0, seed: 1 })]));
    assert!(fault_time(&verdict, "has flipped").is_some(), "the node had segments");
}

/// The scrub finds the corruption if no read does. The segments are repaired from the other replicas. P2 checks that
/// all disks, including this one, are equal in the end, and P9 that none is corrupt.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn corrupt_segments_are_detected_and_repaired() {
    let rot = |node, seed| (ms(3_000), Fault::CorruptSegments { node, seed });
    let verdict = run_checked(Plan { heals: true, ..plan(12, ms(6_000), vec![rot(0, 1)]) });
    assert!(fault_time(&verdict, "has flipped").is_some(), "the node had segments");
    let held = |name: &str| {
        verdict
            .history
            .iter()
            .filter(|entry| matches!(&entry.what, HistoryEvent::OnDisk { node, .. } if node == name))
            .count()
    };
    assert!(held("n1") > 500 && held("n1") == held("n2"), "{} of {}", held("n1"), held("n2"));
}

/// The two corrupt replicas form a majority, so neither may be given up.
#[test]
fn repairs_two_nodes_with_simultaneously_corrupt_segments() {
    for seed in seeds([14, 15, 16]) {
        let rot = |node| (ms(3_000), Fault::CorruptSegments { node, seed });
        let verdict = run_checked(Plan { heals: true, producers: 1, ..plan(seed, ms(10_000), vec![rot(0), rot(1)]) });
        assert!(
            ["n1: a bit of", "n2: a bit of"].iter().all(|flip| fault_time(&verdict, flip).is_some()),
            "both had segments"
        );
    }
}

/// Event order, leadership and ack deadlines do not depend on wall clocks.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn wall_clocks_that_jump_by_a_year_delay_nothing() {
    let jump = |at, node, by_ms| (ms(at), Fault::Clock { node, by_ms });
    let faults = vec![
        jump(2_500, 0, YEAR_MS),
        jump(3_500, 1, -YEAR_MS),
        jump(4_500, 2, YEAR_MS),
        jump(5_500, 0, -2 * YEAR_MS),
        jump(6_500, 2, -YEAR_MS),
    ];
    let group = ConsumerBehaviour {
        leaves_per_mille: 0,
        nacks_per_mille: 0,
        forgets_per_mille: 60,
        ..ConsumerBehaviour::default()
    };
    let verdict = run_checked(Plan { group, ..plan(13, ms(8_000), faults) });
    let gap = longest_gap(&verdict, fault_time(&verdict, "Clock").expect("a clock jumps"));
    assert!(gap < ms(1_000), "no failover: {gap:?}");
    let mut given: BTreeMap<LogPosition, Duration> = BTreeMap::new();
    let mut again = Vec::new();
    for entry in &verdict.history {
        if let HistoryEvent::Delivered { partition, offset, .. } = entry.what {
            let at = Duration::from_micros(entry.at_us);
            again.extend(given.insert((partition, offset), at).map(|before| at - before));
        }
    }
    assert!(again.len() > 5, "ignored events are redelivered");
    let deadline = group.ack_deadline;
    assert!(again.iter().all(|wait| *wait + ms(100) > deadline && *wait < deadline + ms(1_000)), "{again:?}");
}

/// The clients lose every node. The events that they buffered meanwhile arrive in a burst when they reconnect.
#[test]
fn events_buffered_while_disconnected_are_stored_once_in_order() {
    let faults = vec![(ms(2_000), Fault::Partition { side: vec![0, 1, 2], clients: true, lasts: ms(4_000) })];
    let verdict = run_checked(Plan { partitions: 6, producers: 1, ..plan(11, ms(8_000), faults) });
    let cut = fault_time(&verdict, "Partition").expect("a cut");
    let back = fault_time(&verdict, "network restored").expect("its end");
    let mut waited = std::collections::BTreeSet::new();
    let mut answered = 0;
    for entry in verdict.history.iter().filter(|entry| entry.who == "producer-0") {
        let at = Duration::from_micros(entry.at_us);
        match entry.what {
            HistoryEvent::PublishInvoke { id, .. } if at > cut && at < back => drop(waited.insert(id)),
            HistoryEvent::PublishOk { id, .. } if waited.contains(&id) => answered += 1,
            _ => {}
        }
    }
    assert!(waited.len() > 64 && answered == waited.len(), "{answered} of {} have receipts", waited.len());
}

#[test]
fn surviving_link_keeps_its_peer_alive() {
    // Regression: one of two links to a peer was declared dead during a one-way partition, and nothing was sent to that
    // peer again.
    run_checked(Plan { in_flight_max: 4, settings: Vec::new(), ..Plan::of(22) });
}

/// Returns the longest wait for a receipt among the producers' publishes that began before the fault ended.
fn longest_wait(verdict: &RunReport, from: Duration, lasts: Duration) -> Duration {
    let mut sent_at: BTreeMap<u64, Duration> = BTreeMap::new();
    let mut longest = Duration::ZERO;
    for entry in &verdict.history {
        let at = Duration::from_micros(entry.at_us);
        match entry.what {
            HistoryEvent::PublishInvoke { id, .. } if entry.who.starts_with("producer") && at < from + lasts => {
                sent_at.insert(id, at);
            }
            HistoryEvent::PublishOk { id, .. } => {
                longest = longest.max(sent_at.remove(&id).map_or(Duration::ZERO, |sent_at| at - sent_at));
            }
            _ => {}
        }
    }
    assert!(sent_at.is_empty(), "{} publishes have no receipt", sent_at.len());
    longest
}

/// The second node leads partitions that a publisher on the first node writes to. The third node reaches both. The cut
/// lasts to the end.
#[test]
fn node_cut_off_from_a_leader_redirects_its_publishers() {
    const LASTS: Duration = ms(21_000);
    let cut = Fault::Cut { nodes: [0, 1], lasts: LASTS };
    let verdict = run_checked(without_relays(Plan {
        partitions: 6,
        producers: 1,
        ..plan(61, ms(24_000), vec![(ms(3_000), cut)])
    }));
    let waited = longest_wait(&verdict, fault_time(&verdict, "Cut").expect("the fault begins"), LASTS);
    assert!(waited > ms(1_000) && waited < ms(20_000), "{waited:?}");
}
