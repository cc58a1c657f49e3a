//! Transfers of state that is larger than a frame, transfers that keep failing, and the expiry that keeps state small.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_sdk::{Ack, Client, Compatibility, SchemaDefinition, StartAt, schema_definition};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{fault_time, ms, plan, run_checked, run_scenario, seeds, settings, transfer_leadership};

const TOPIC: &str = "backlog";
/// Far longer than any step should take.
const TIMEOUT: Duration = ms(60_000);
/// With these, a replica that misses a few entries needs a snapshot, and every snapshot has many pieces.
const SMALL_LIMITS: [(&str, &str); 2] = [("link.frame_bytes_max", "256 B"), ("raft.entries_kept", "1")];
const FAILURES: &str = "weft_raft_snapshot_failures_total";

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "never happened: {what}");
        sleep(ms(200)).await;
    }
}

async fn connect_when_ready(shared: &WorkloadContext, node: usize) -> Client {
    let client = shared.connect_with_retry(node).await;
    until("the cluster is up", async || client.cluster().status().await.is_ok_and(|status| status.shards_owned > 0))
        .await;
    client
}

async fn has_problem(client: &Client, parts: &[&str]) -> Option<bool> {
    let problems = client.cluster().status().await.ok()?.problems;
    Some(problems.iter().any(|problem| parts.iter().all(|part| problem.contains(part))))
}

/// A node returns after its log was purged, a node without a registry replica and an edge node join, and transfers are
/// interrupted. The checkers compare all replicas in the end.
#[test]
fn state_in_many_pieces_reaches_returning_joining_and_edge_nodes() {
    for seed in seeds([531, 532, 533]) {
        let faults = vec![
            (ms(500), Fault::Kill { node: 0, away: ms(4_500) }),
            (ms(5_200), Fault::Kill { node: 1, away: ms(500) }),
            (ms(6_000), Fault::Join { node: 3 }),
            (ms(6_000), Fault::Join { node: 4 }),
            (ms(6_500), Fault::Loss { lost_per_mille: 30, doubled_per_mille: 30, lasts: ms(2_000) }),
        ];
        let usual = plan(seed, ms(10_000), faults);
        let verdict =
            run_checked(Plan { nodes: 5, late: 2, edges: 1, producers: 1, settings: settings(&SMALL_LIMITS), ..usual });
        assert!(fault_time(&verdict, "n5 starts").is_some() && fault_time(&verdict, "ended").is_none());
    }
}

const OFFLINE: Duration = ms(10_000);
const DISK_FULL: Duration = ms(30_000);

async fn client_of_a_full_follower(shared: WorkloadContext) -> turmoil::Result {
    let client = connect_when_ready(&shared, 1).await;
    client.topics().create(TOPIC, 1).await?;
    transfer_leadership(&client, TOPIC, "n2").await;
    shared.phase.send_replace(Phase::Storm);
    let began = Instant::now();
    sleep(ms(500)).await;
    for _ in 0..60 {
        client.publish(TOPIC, vec![weft_sdk::event("key", vec![7; 48 << 10])], Ack::Committed).await?.remove(0)?;
    }
    sleep_until(began + OFFLINE - ms(100)).await;
    assert_eq!(shared.gauge(1, FAILURES).await?, 0, "no snapshot is taken for a dead node");

    let stall = ["snapshots of shard 0 for node n1 are blocked"];
    until("the status names the transfer", async || has_problem(&client, &stall).await == Some(true)).await;
    sleep_until(began + DISK_FULL).await;
    let failures = shared.gauge(1, FAILURES).await?;
    assert!((3..15).contains(&failures), "{failures} attempts in 20 s");

    timeout(TIMEOUT, transfer_leadership(&client, TOPIC, "n1")).await.expect("n1 catches up once it has space");
    until("the problem is withdrawn", async || has_problem(&client, &stall).await == Some(false)).await;
    assert!(shared.gauge(0, "weft_raft_snapshots_installed_total").await? > 0);
    Ok(())
}

#[test]
fn a_failing_snapshot_backs_off_and_appears_in_the_status() {
    for seed in seeds([534, 535]) {
        let faults = vec![
            (ms(0), Fault::Kill { node: 0, away: OFFLINE }),
            (ms(0), Fault::FullDisk { node: 0, free_bytes: 1_500 << 10, lasts: DISK_FULL }),
        ];
        let usual = plan(seed, DISK_FULL, faults);
        run_scenario(
            Plan { shards: 1, gauges: true, settings: settings(&SMALL_LIMITS), ..usual },
            client_of_a_full_follower,
        );
    }
}

/// Together these exceed a frame of the control lane.
const LARGE_SCHEMAS: usize = 34;

async fn client_of_a_large_registry(shared: WorkloadContext) -> turmoil::Result {
    let client = connect_when_ready(&shared, 0).await;
    let text = format!(r#"{{"description": "{}"}}"#, "d".repeat(126_000));
    let definition = SchemaDefinition { kind: Some(schema_definition::Kind::JsonSchema(text)) };
    for topic in (0..LARGE_SCHEMAS).map(|number| format!("t{number}")) {
        client.topics().create(&topic, 1).await?;
        client.schemas().set(&topic, definition.clone(), Compatibility::Unspecified).await?;
    }
    shared.phase.send_replace(Phase::Storm);
    until("n4 serves clients", async || {
        let client = shared.connect_with_retry(3).await;
        let is_at_n4 = client.connected_to().as_ref() == Some(&shared.servers[3]);
        is_at_n4 && client.schemas().list().await.is_ok_and(|schemas| schemas.len() == LARGE_SCHEMAS)
    })
    .await;
    Ok(())
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_registry_beyond_one_frame_reaches_a_new_node() {
    let usual = plan(536, TIMEOUT, vec![(ms(0), Fault::Join { node: 3 })]);
    run_scenario(Plan { nodes: 4, late: 1, shards: 1, ..usual }, client_of_a_large_registry);
}

async fn expired_sessions(shared: &WorkloadContext) -> i64 {
    let mut expired = 0;
    for node in 0..3 {
        expired += shared.gauge(node, "weft_shard_expired_producers_total").await.unwrap_or(0);
    }
    expired
}

async fn client_of_an_idle_producer(shared: WorkloadContext) -> turmoil::Result {
    let client = connect_when_ready(&shared, 1).await;
    client.topics().create(TOPIC, 1).await?;
    let idle = client.producer(TOPIC).open().await?;
    // Other settings give this producer its own session.
    let busy = client.producer(TOPIC).linger(ms(1)).open().await?;
    idle.send(weft_sdk::event("idle", "first")).await?.await?;
    shared.phase.send_replace(Phase::Storm);

    let mut busy_events = 0;
    let end = Instant::now() + ms(7_000);
    while Instant::now() < end {
        busy.send(weft_sdk::event("busy", "x")).await?.await?;
        busy_events += 1;
        sleep(ms(300)).await;
    }
    assert_eq!(expired_sessions(&shared).await, 1, "only the idle session expires");

    idle.send(weft_sdk::event("idle", "second")).await?.await?;
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut stored = Vec::new();
    while let Some(observed) = observer.next().await? {
        stored.push(observed.event()?.data);
    }
    assert_eq!(stored.len(), busy_events + 2);
    stored.retain(|data| data != "x");
    assert_eq!(stored, ["first", "second"]);
    Ok(())
}

#[test]
fn an_idle_session_expires_and_its_producer_continues() {
    for seed in seeds([537, 538]) {
        let settings = settings(&[("shards.producer_expiry", "2s"), ("shards.producers_kept", "0")]);
        let usual = plan(seed, TIMEOUT, Vec::new());
        run_scenario(Plan { shards: 1, gauges: true, settings, ..usual }, client_of_an_idle_producer);
    }
}
