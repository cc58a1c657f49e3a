//! Raft proposals of shards: none while idle (quiescence), several in flight on a slow network, many small batches in
//! each, and no faster than the leader's disk.

use std::sync::Mutex;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_result::Result as Published;
use weft_proto::v1::{PublishRequest, Receipt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::instances::{TestResult, channel};
use crate::scenarios::{ms, plan, run_scenario, transfer_leadership};

const TOPIC: &str = "rare";
const SHARDS: i64 = 4;
/// Longer than Raft's 12 s lease, so that only quiescence keeps the followers from starting an election.
const LONG: Duration = ms(13_000);
/// Far longer than any step should take.
const TIMEOUT: Duration = ms(15_000);
const CUT: Duration = ms(32_000);
const KILL: Duration = ms(66_000);

async fn create(shared: &WorkloadContext, partitions: u32) {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, partitions).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
}

/// Publishes `count` events with different keys through a node.
async fn publish(node: Channel, count: usize) -> TestResult<Vec<Receipt>> {
    let events = (0..count).map(|key| weft_sdk::event(key.to_string(), "x")).collect();
    let request = PublishRequest { topic: TOPIC.into(), events, ..Default::default() };
    let mut events = EventsClient::new(node);
    let results = timeout(TIMEOUT, events.publish(request)).await??.into_inner().results;
    let receipt = |result| match result {
        Some(Published::Receipt(receipt)) => Ok(receipt),
        other => Err(format!("{other:?}").into()),
    };
    results.into_iter().map(|it| receipt(it.result)).collect()
}

/// Publishes to all partitions through the last node. Returns the receipts' epochs and the time taken.
async fn epochs(shared: &WorkloadContext) -> TestResult<(Vec<u64>, Duration)> {
    let began = Instant::now();
    let receipts = publish(channel(&shared.servers[2]).await?, 64).await?;
    Ok((receipts.iter().map(|receipt| receipt.epoch).collect(), began.elapsed()))
}

async fn quiescent_groups(shared: &WorkloadContext) -> Vec<i64> {
    let counts = join_all((0..3).map(|node| shared.gauge(node, "weft_raft_quiescent_groups"))).await;
    counts.into_iter().map(|count| count.unwrap_or(0)).collect()
}

async fn until_quiescent(shared: &WorkloadContext) {
    let began = Instant::now();
    while quiescent_groups(shared).await != [SHARDS; 3] {
        assert!(began.elapsed() < TIMEOUT, "quiescent groups: {:?}", quiescent_groups(shared).await);
        sleep(ms(500)).await;
    }
}

async fn publish_rarely(shared: WorkloadContext) -> turmoil::Result {
    create(&shared, 16).await;
    epochs(&shared).await?;
    until_quiescent(&shared).await;
    let (before, _) = epochs(&shared).await?;
    shared.phase.send_replace(Phase::Storm);
    let storm = Instant::now();
    // A receipt does not wait for the last follower.
    sleep(ms(100)).await;
    assert_eq!(quiescent_groups(&shared).await, [0; 3], "a publish wakes its shard");
    until_quiescent(&shared).await;
    sleep(LONG).await;
    assert_eq!(quiescent_groups(&shared).await, [SHARDS; 3]);

    let failed = shared.gauge(2, "weft_forward_failed_attempts_total").await?;
    let (after, took) = epochs(&shared).await?;
    assert!(took < ms(100), "quiescent shards took {took:?}");
    assert_eq!(shared.gauge(2, "weft_forward_failed_attempts_total").await?, failed, "nothing is refused");
    assert_eq!(after, before, "there was no election");

    until_quiescent(&shared).await;
    assert!(storm.elapsed() < CUT, "{:?} is later than the cut", storm.elapsed());
    sleep_until(storm + CUT + LONG + ms(3_000)).await;
    until_quiescent(&shared).await;

    assert!(storm.elapsed() + LONG < KILL, "{:?} is too close to the kill", storm.elapsed());
    sleep_until(storm + KILL + ms(10)).await;
    // A publish sent before the crash is detected has an unknown outcome.
    let last = match epochs(&shared).await.ok() {
        Some((last, _)) => last,
        None => epochs(&shared).await?.0,
    };
    let took = storm.elapsed() - KILL;
    assert!(took < ms(1_500), "quiescent shards whose leader crashed took {took:?}");
    assert!(
        last.iter().zip(&before).any(|(last, before)| last == before),
        "surviving leaders keep their epochs: {last:?}"
    );
    assert_ne!(last, before, "the killed node led a shard");
    sleep(ms(2_000)).await;
    until_quiescent(&shared).await;
    Ok(())
}

/// The link between two nodes is cut for longer than a lease, and later one node is killed.
#[test]
fn idle_shards_quiesce_and_wake_for_events_and_faults() {
    let faults = vec![
        (CUT, Fault::Cut { nodes: [0, 1], lasts: LONG + ms(2_000) }),
        (KILL, Fault::Kill { node: 0, away: ms(2_000) }),
    ];
    run_scenario(Plan { gauges: true, ..plan(171, KILL, faults) }, publish_rarely);
}

/// The mean time of a publish in each run of `crowd`.
static MEANS: Mutex<Vec<Duration>> = Mutex::new(Vec::new());

/// Sends independent publishes to one partition, 5 ms apart.
async fn crowd(shared: WorkloadContext) -> turmoil::Result {
    create(&shared, 1).await;
    let node = channel(&shared.servers[0]).await?;
    publish(node.clone(), 1).await?;
    shared.phase.send_replace(Phase::Storm);
    sleep(ms(1_000)).await;
    let one = async |number: u32| {
        sleep(ms(5) * number).await;
        let began = Instant::now();
        publish(node.clone(), 1).await.map(|_| began.elapsed())
    };
    let all = join_all((0..300).map(one)).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    MEANS.lock().expect("no holder panics").push(all.iter().sum::<Duration>() / 300);
    Ok(())
}

#[test]
fn pipelined_proposals_reduce_publish_latency() {
    for in_flight_max in [1, 4] {
        let slow = (0..3).map(|node| (ms(0), Fault::SlowLinks { node, up_to: ms(20), lasts: TIMEOUT })).collect();
        run_scenario(Plan { in_flight_max, ..plan(172, TIMEOUT, slow) }, crowd);
    }
    let means = MEANS.lock().expect("no holder panics");
    println!("a publish takes {means:?} with 1 and 4 proposals in flight");
    assert!(means[1] < means[0].mul_f64(0.95), "{means:?}");
}

/// The number of producers per node, and of events per producer.
const PRODUCERS: usize = 16;
const EVENTS: usize = 40;

/// Runs producers that publish single events to one partition, while each node is killed in turn.
async fn small_publishers(shared: WorkloadContext) -> turmoil::Result {
    create(&shared, 1).await;
    let mut producers = Vec::new();
    for (node, server) in shared.servers.iter().enumerate() {
        publish(channel(server).await?, 1).await?;
        let client = shared.connect_with_retry(node).await;
        for number in 0..PRODUCERS {
            // Different settings give each producer its own stream and batches.
            producers.push(client.producer(TOPIC).batch_bytes(1_000 + number).open().await?);
        }
    }
    shared.phase.send_replace(Phase::Storm);
    let began = Instant::now();
    let offsets_of = async |producer: &weft_sdk::Producer| -> TestResult<Vec<u64>> {
        let mut offsets = Vec::new();
        for number in 0..EVENTS as u32 {
            // All producers send at the same moments, some of which coincide with a kill.
            sleep_until(began + ms(200) * number).await;
            offsets.extend(producer.send(weft_sdk::event("key", "x")).await?.await?.offset);
        }
        assert!(offsets.is_sorted(), "{offsets:?}");
        Ok(offsets)
    };
    let mut all = join_all(producers.iter().map(offsets_of)).await.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    all.sort_unstable();
    assert!(all.iter().copied().eq(3..3 + (3 * PRODUCERS * EVENTS) as u64), "each is stored once: {all:?}");
    let sum = async |name| join_all((0..3).map(|node| shared.gauge(node, name))).await.into_iter().flatten().sum();
    let batches: i64 = sum("weft_forward_remote_batches_total").await;
    let frames = sum("weft_forward_remote_frames_total").await;
    assert!(frames > 0 && 2 * frames < batches, "{batches} batches in {frames} frames");
    Ok(())
}

#[test]
fn small_batches_share_frames_and_each_has_its_own_receipt_through_failover() {
    let kills = (0..3).map(|node| (ms(403 + 2_000 * node as u64), Fault::Kill { node, away: ms(500) })).collect();
    run_scenario(Plan { gauges: true, ..plan(174, TIMEOUT, kills) }, small_publishers);
}

/// The default of `raft.append_bytes`.
const APPEND_BYTES: i64 = 4 << 20;
const LARGE_BYTES: usize = 96 << 10;

/// Publishes 12 MiB to a partition of the first node, as fast as receipts come.
async fn outrun(shared: WorkloadContext) -> turmoil::Result {
    create(&shared, 1).await;
    let client = shared.connect_with_retry(0).await;
    let producer = client.producer(TOPIC).open().await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    let counters = ["weft_storage_frame_bytes_total", "weft_storage_body_bytes_total"];
    let written = async || shared.gauges(0, counters).await.map(|[frames, bodies]| frames + bodies);
    let before = written().await?;
    shared.phase.send_replace(Phase::Storm);
    let mut ahead = 0;
    for count in 1..=128 {
        producer.send(weft_sdk::event("key", vec![b'x'; LARGE_BYTES])).await?.await?;
        ahead = ahead.max(count * LARGE_BYTES as i64 - (written().await? - before));
    }
    println!("receipts were at most {ahead} bytes ahead of the journal");
    assert!(ahead > APPEND_BYTES / 2, "the disk does not keep up");
    assert!(ahead < APPEND_BYTES + 2 * LARGE_BYTES as i64, "the leader waits for its disk");

    // Neither the registry nor a leadership transfer waits for the slow disk.
    let other = shared.connect_with_retry(1).await;
    let partition = other.topics().describe(TOPIC).await?.partitions.remove(0);
    let began = Instant::now();
    other.topics().create("other", 1).await?;
    assert!(began.elapsed() < ms(500), "a topic took {:?}", began.elapsed());
    other.cluster().transfer(partition.shard, "n2").await?;
    let receipts = timeout(ms(500), publish(channel(&shared.servers[1]).await?, 1)).await??;
    assert!(receipts[0].epoch > partition.epoch);
    Ok(())
}

/// The followers form a majority, so no commit needs the leader's disk.
#[test]
fn leader_does_not_outrun_its_disk() {
    let slow = vec![(ms(0), Fault::SlowSyncs { node: 0, by: ms(200), lasts: 4 * TIMEOUT })];
    run_scenario(Plan { gauges: true, ..plan(175, 4 * TIMEOUT, slow) }, outrun);
}
