//! The health report and readiness follow the replicas' progress, and reaching a limit is visible on every node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_sdk::{Ack, ErrorCode, Quota};
use weft_sim::guarantees::tolerance;
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::RunReport;
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::scenarios::{fault_time, longest_gap, ms, plan, run_checked, run_scenario, run_unchecked, seeds, settings};

const READY: &str = "weft_node_ready";
/// When n3 returns with a backlog.
const RETURNS: Duration = ms(8_000);

/// Runs a plan that has a challenge, and returns the time at which a node claimed to tolerate a failure.
fn claimed_at(plan: Plan) -> (Duration, RunReport) {
    let report = run_checked(plan);
    let challenge = tolerance::challenges(&report.history).pop().expect("a claim was made and judged");
    (Duration::from_micros(challenge.at_us), report)
}

/// n3 misses 12 MiB. After its return, small appends and slow syncs keep it behind for much longer than a failover takes.
fn with_backlog(seed: u64, storm: Duration, fault: Option<(Duration, Fault)>) -> Plan {
    let mut faults = vec![
        (ms(500), Fault::Kill { node: 2, away: RETURNS - ms(500) }),
        (ms(2_000), Fault::Burst { bytes: 12 << 20 }),
        (ms(2_000), Fault::SlowSyncs { node: 2, by: ms(200), lasts: RETURNS + ms(7_000) }),
    ];
    faults.extend(fault);
    Plan { producers: 1, settings: settings(&[("raft.append_bytes", "64 KiB")]), ..plan(seed, storm, faults) }
}

#[test]
fn a_failure_is_not_claimed_to_be_tolerated_while_a_replica_is_behind() {
    for seed in seeds([5201, 5202]) {
        let challenge = (RETURNS, Fault::Challenge { node: 0, patience: ms(14_000) });
        let (claimed, report) = claimed_at(with_backlog(seed, ms(27_000), Some(challenge)));
        let returned = fault_time(&report, "n3 starts").expect("n3 returns");
        assert!(claimed > returned + ms(4_000), "the backlog is too small to test anything: {claimed:?}");
    }
}

/// n3 is in sync, but takes longer to sync a vote than a candidate initially waits for it.
#[test]
fn a_failure_is_tolerated_although_a_voter_has_a_slow_disk() {
    for (seed, node) in seeds([(5205, 0), (5206, 1)]) {
        let faults = vec![
            (ms(500), Fault::SlowSyncs { node: 2, by: ms(100), lasts: ms(10_000) }),
            (ms(2_000), Fault::Challenge { node, patience: ms(3_000) }),
        ];
        let (claimed, report) = claimed_at(Plan { producers: 1, ..plan(seed, ms(11_000), faults) });
        let gap = longest_gap(&report, claimed);
        assert!(gap < ms(2_000), "the first campaign succeeds, but a partition accepted no write for {gap:?}");
    }
}

/// The checker's negative test: further nodes fail just after a claim, and the history does not show it.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_claim_is_false_if_writes_do_not_resume() {
    let faults = vec![
        (ms(2_000), Fault::Challenge { node: 0, patience: ms(3_000) }),
        (ms(2_150), Fault::PowerLoss { nodes: vec![1, 2], away: ms(6_000) }),
    ];
    let mut history = run_unchecked(Plan { producers: 1, ..plan(5201, ms(11_000), faults) }).history;
    history.retain(|entry| !matches!(entry.what, HistoryEvent::Fault { .. }));
    assert_eq!(tolerance::check(&history).len(), 1);
}

#[test]
fn a_full_disk_or_a_cut_link_is_not_claimed_to_tolerate_a_failure() {
    let lasts = ms(9_000);
    for (seed, fault) in
        [(5211, Fault::FullDisk { node: 2, free_bytes: 900 << 10, lasts }), (5212, Fault::Cut { nodes: [1, 2], lasts })]
    {
        let faults = vec![(ms(500), fault), (ms(3_500), Fault::Challenge { node: 0, patience: ms(12_000) })];
        claimed_at(Plan { producers: 1, ..plan(seed, ms(20_500), faults) });
    }
}

#[test]
fn a_starting_node_is_ready_once_it_has_caught_up() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let _client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        sleep(RETURNS).await;
        let metrics = [READY, "weft_cluster_replicas_behind", "weft_cluster_shards_failures_max"];
        let is_behind = async || shared.gauges(2, metrics).await.ok().filter(|[_, behind, _]| *behind > 0);
        eventually("n3 reports its lag", is_behind).await;
        sleep(ms(3_000)).await;
        let [ready, behind, tolerated] = shared.gauges(2, metrics).await?;
        assert!(ready == 0 && behind > 0 && tolerated == 0, "{ready} {behind} {tolerated}");

        let is_done = async || shared.gauges(2, metrics).await.ok().filter(|values| *values == [1, 0, 1]);
        eventually("n3 is ready", is_done).await;
        // n1 learns of n3's state through gossip, a moment later.
        let is_healthy =
            async || shared.gauges(0, [READY, "weft_cluster_healthy"]).await.ok().filter(|it| *it == [1, 1]);
        eventually("n1 reports a healthy cluster", is_healthy).await;
        Ok(())
    }
    run_scenario(Plan { gauges: true, ..with_backlog(5221, ms(60_000), None) }, client);
}

/// The registry's leader can register a new data directory before gossip has introduced it, and then finds no node for the repair.
#[test]
fn a_node_with_an_empty_disk_is_ready_only_once_its_replicas_are_rebuilt() {
    const REPLACED_AT: Duration = ms(3_000);
    static WAS_BLOCKED: AtomicBool = AtomicBool::new(false);
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let _client = connect(&shared).await;
        let observer = shared.connect_pinned(0).await;
        shared.phase.send_replace(Phase::Storm);
        sleep(REPLACED_AT + ms(100)).await;

        let deadline = Instant::now() + ms(30_000);
        let mut was_blocked = false;
        while !shared.gauge(2, READY).await.is_ok_and(|ready| ready == 1) {
            assert!(Instant::now() < deadline, "n3 never becomes ready");
            let status = observer.cluster().status().await;
            was_blocked |= status.is_ok_and(|status| status.moves.is_some_and(|moves| moves.blocked > 0));
            sleep(ms(20)).await;
        }
        let shards = shared.connect_pinned(2).await.cluster().shards().await?;
        assert!(shards.iter().all(|shard| shard.replicas.iter().any(|node| node == "n3")), "{shards:?}");
        WAS_BLOCKED.store(was_blocked, Ordering::Relaxed);
        Ok(())
    }
    for seed in seeds([5261, 5262, 5264]) {
        // A cut link to the registry's leader delays the introduction. Either peer can be that leader.
        let meets_race = [0, 1].into_iter().any(|peer| {
            let faults = vec![
                (ms(500), Fault::Burst { bytes: 1 << 20 }),
                (REPLACED_AT, Fault::Replace { node: 2, away: ms(300) }),
                (REPLACED_AT, Fault::Cut { nodes: [peer, 2], lasts: ms(4_000) }),
            ];
            run_scenario(Plan { gauges: true, ..plan(seed, ms(40_000), faults) }, client);
            WAS_BLOCKED.load(Ordering::Relaxed)
        });
        assert!(meets_race, "seed {seed}: the repair was never reported as blocked");
    }
}

/// All nodes lose power and return one by one. Later, under load, one is killed, which makes the others hold elections.
#[test]
fn nodes_become_ready_after_a_power_loss_and_stay_ready_through_load_and_elections() {
    let outage = |node: usize| (ms(500), Fault::PowerLoss { nodes: vec![node], away: ms([500, 7_000, 8_000][node]) });
    let faults = vec![outage(0), outage(1), outage(2), (ms(15_000), Fault::Kill { node: 0, away: ms(2_000) })];
    let report = run_checked(Plan { gauges: true, ..plan(5231, ms(19_000), faults) });
    let began = fault_time(&report, "PowerLoss").expect("the power fails");
    let samples = |of: &str, from: u64, to: u64| -> Vec<i64> {
        let window = began + ms(from)..began + ms(to);
        let entries = report.history.iter().filter(|entry| window.contains(&Duration::from_micros(entry.at_us)));
        let values = entries.filter_map(|entry| match &entry.what {
            HistoryEvent::Gauge { node, name, value } if node == of && name == READY => Some(*value),
            _ => None,
        });
        let mut values: Vec<i64> = values.collect();
        values.dedup();
        values
    };
    assert_eq!(samples("n1", 100, 7_000), [0], "one node is not a majority");
    assert_eq!([samples("n2", 13_000, 18_500), samples("n3", 13_000, 18_500)], [[1], [1]]);
}

#[test]
fn an_idle_cluster_stays_healthy_while_its_shards_are_quiescent() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(2_000)).await;
        let start = Instant::now();
        for sample in 0..100 {
            sleep_until(start + ms(sample * 200)).await;
            let status = client.cluster().status().await?;
            assert!(status.healthy && status.shards_failures_max == 1, "{status:?}");
        }
        assert!(shared.gauge(0, "weft_raft_quiescent_groups").await? > 0);
        Ok(())
    }
    run_scenario(Plan { gauges: true, ..plan(5241, ms(30_000), Vec::new()) }, client);
}

#[test]
fn limits_that_any_node_reaches_are_in_the_status_of_every_node() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let admin = connect(&shared).await;
        admin.topics().create("orders", 1).await?;
        admin.access().set_quota(Quota { topics_max: 1, stored_bytes_max: 1, ..Quota::default() }).await?;
        shared.phase.send_replace(Phase::Storm);
        let second = admin.topics().create("bills", 1).await;
        assert_eq!(second.map(drop).map_err(|error| error.code()), Err(ErrorCode::Overloaded));
        let edge = shared.connect_pinned(3).await;
        eventually("the edge node is ready", async || shared.gauge(3, READY).await.ok().filter(|it| *it == 1)).await;
        let publish = async || edge.publish("orders", vec![weft_sdk::event("k", "data")], Ack::Committed).await;
        let refusal = eventually("the namespace is full", async || publish().await.err()).await;
        assert!(shared.gauge(3, "weft_limits_reached_total").await? > 0, "{refusal}");

        for node in 0..4 {
            let client = shared.connect_with_retry(node).await;
            let has_both = async || client.cluster().status().await.ok().filter(|it| it.limits_reached.len() == 2);
            let status = eventually("the status lists both limits", has_both).await;
            let limits: Vec<_> = status.limits_reached.iter().map(|it| (&*it.limit, it.nodes.join(","))).collect();
            assert_eq!(limits, [("quota.stored_bytes_max", "n4".into()), ("quota.topics_max", "n1".into())]);
            assert!(status.healthy && status.shards_failures_max == 1, "{status:?}");
        }
        Ok(())
    }
    let faults = vec![(ms(0), Fault::Join { node: 3 })];
    run_scenario(Plan { nodes: 4, late: 1, edges: 1, gauges: true, ..plan(5251, ms(60_000), faults) }, client);
}
