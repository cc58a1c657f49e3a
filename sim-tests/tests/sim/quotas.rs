//! Namespace quotas while nodes crash. Surviving nodes take over the rate without exceeding it in total, and another
//! node takes over the accounting of stored bytes.

use tokio::time::{Instant, sleep, timeout_at};
use weft_sdk::{Ack, Client, Quota};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "orders";
/// The quota in bytes per second, and the minimum size of an event.
const RATE: u64 = 30_000;
const EVENT_BYTES: u64 = 1_000;
/// How long the clients publish, in seconds. Without a quota they would publish many times the limit.
const LASTS_S: u64 = 12;
/// The allowed excess, in seconds of quota. One second's worth may arrive as a burst, and each of the two restarted
/// nodes briefly knows of no other nodes to share with.
const MORE_S: u64 = 7;

/// Publishes as fast as the quota allows, through `node` while it is up. Returns the number of stored events.
async fn publish(shared: WorkloadContext, node: usize) -> anyhow::Result<u64> {
    let client = shared.connect_with_retry(node).await;
    let bytes = EVENT_BYTES as usize;
    let producer = client.producer(TOPIC).batch_bytes(2 * bytes).in_flight_bytes_max(4 * bytes).open().await?;
    let until = Instant::now() + ms(LASTS_S * 1_000);
    let event = weft_sdk::event(format!("k{node}"), vec![b'x'; bytes]);
    while let Ok(taken) = timeout_at(until, producer.push(event.clone())).await {
        taken?;
    }
    Ok(producer.published().events)
}

async fn create(admin: &Client) {
    while admin.topics().create(TOPIC, 3).await.is_err() && admin.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let admin = shared.connect_with_retry(0).await;
    create(&admin).await;
    admin.access().set_quota(Quota { publish_bytes_per_second: RATE, ..Quota::default() }).await?;
    shared.phase.send_replace(Phase::Storm);
    let publishers = [0, 1, 2].map(|node| tokio::spawn(publish(shared.clone(), node)));
    let mut bytes = 0;
    for publisher in publishers {
        bytes += publisher.await?? * EVENT_BYTES;
    }
    assert!(bytes <= RATE * (LASTS_S + MORE_S), "{bytes} bytes went through in {LASTS_S} s");
    assert!(bytes >= RATE * LASTS_S / 6, "only {bytes} bytes went through in {LASTS_S} s");
    Ok(())
}

#[test]
fn a_quota_holds_while_nodes_die() {
    for seed in seeds([171, 172]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(2_000) });
        run_scenario(plan(seed, ms(12_000), vec![kill(2_000, 0), kill(7_000, 1)]), client);
    }
}

/// Bytes that the namespace may store.
const STORED_BYTES_MAX: u64 = 20_000;
/// The most events that may be accepted before the quota is enforced. One is sent every 200 ms, while the accounting
/// nodes crash.
const EVENTS_MAX: u64 = 200;

/// Publishes an event, and retries through node failures. Returns false if the namespace is full.
async fn is_stored(client: &Client) -> bool {
    loop {
        let event = weft_sdk::event("k", vec![b'x'; EVENT_BYTES as usize]);
        let answer = client.publish(TOPIC, vec![event], Ack::Committed).await;
        match answer.and_then(|mut receipts| receipts.remove(0)) {
            Ok(_) => return true,
            Err(error) if error.to_string().contains("has reached its storage quota") => return false,
            Err(_) => sleep(ms(100)).await,
        }
    }
}

async fn fill(shared: WorkloadContext) -> turmoil::Result {
    let admin = shared.connect_with_retry(0).await;
    create(&admin).await;
    admin.access().set_quota(Quota { stored_bytes_max: STORED_BYTES_MAX, ..Quota::default() }).await?;
    shared.phase.send_replace(Phase::Storm);
    let mut stored = 0;
    while is_stored(&admin).await {
        stored += 1;
        assert!(stored < EVENTS_MAX, "the storage quota was never enforced");
        sleep(ms(200)).await;
    }
    assert!(stored * EVENT_BYTES >= STORED_BYTES_MAX / 2, "it is full with {stored} events");
    while admin.topics().delete(TOPIC).await.is_err() && admin.topics().describe(TOPIC).await.is_ok() {
        sleep(ms(100)).await;
    }
    create(&admin).await;
    let until = Instant::now() + ms(90_000);
    while !is_stored(&admin).await {
        assert!(Instant::now() < until, "the freed space was never detected");
        sleep(ms(500)).await;
    }
    Ok(())
}

#[test]
fn full_namespace_accepts_events_after_space_is_freed_while_nodes_crash() {
    for seed in seeds([173, 174]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(3_000) });
        run_scenario(plan(seed, ms(60_000), vec![kill(1_000, 0), kill(6_000, 1), kill(12_000, 2)]), fill);
    }
}
