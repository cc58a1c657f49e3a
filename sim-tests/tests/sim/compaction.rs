//! Log compaction during leader failovers. A reader on any node finds the newest value of each key, in order. In the
//! end all disks hold the same events, and none of deleted keys.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::sleep;
use weft_batch::{Batch, Header};
use weft_sdk::{Client, Event, Retention, StartAt};
use weft_sim::cluster::Cluster;
use weft_sim::host::NodeControl;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario_then, seeds};

const TOPIC: &str = "prices";
const GROUP: &str = "late";
const PARTITIONS: u32 = 2;
/// The number of keys that are overwritten repeatedly, and of keys that are deleted after `DELETE_AFTER` events.
const KEYS: u64 = 20;
const DELETED_KEYS: u64 = 5;
const DELETE_AFTER: u64 = 100;
const EVENTS: u64 = 1_200;
const EVENT_BYTES: usize = 1 << 10;
const PAUSE: Duration = ms(5);
/// The most that a compacted partition retains: the active segment, one more segment, and some keys. The test publishes
/// many times this.
const LEFT_BYTES: u64 = 160 << 10;
/// Long enough for several checkpoints, after which compacted data is deleted from the disks.
const REST: Duration = ms(25_000);

/// A reader's view: the last value of each key, or `None` if the key is deleted.
type LatestValues = BTreeMap<Bytes, Option<u64>>;

fn event(key: String, number: u64) -> Event {
    let mut data = vec![0; EVENT_BYTES];
    data[..8].copy_from_slice(&number.to_le_bytes());
    weft_sdk::event(key, data)
}

fn learn(known: &mut LatestValues, event: &Event) {
    let value = event.data.first_chunk().map(|number| u64::from_le_bytes(*number));
    known.insert(event.key.clone(), value);
}

/// Returns only the keys that are never deleted. Tombstones expire so quickly that a reader may miss them.
fn values(known: &LatestValues) -> BTreeMap<Bytes, u64> {
    let stays = known.iter().filter(|(key, _)| key.starts_with(b"k"));
    stays.filter_map(|(key, value)| Some((key.clone(), (*value)?))).collect()
}

/// Reads the whole topic with an observer, through `node` if it is up.
async fn read(shared: &WorkloadContext, node: usize) -> LatestValues {
    'again: loop {
        let client = shared.connect_with_retry(node).await;
        let mut known = LatestValues::new();
        let mut next = BTreeMap::new();
        let Ok(mut observer) = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await else {
            sleep(ms(100)).await;
            continue;
        };
        loop {
            match observer.next().await {
                Ok(Some(observed)) => {
                    let before = next.insert(observed.partition, observed.offset);
                    assert!(before < Some(observed.offset), "{before:?} comes before {}", observed.offset);
                    learn(&mut known, &observed.event().expect("an event"));
                }
                Ok(None) => return known,
                Err(_) => continue 'again,
            }
        }
    }
}

/// Reads the whole topic with a new consumer group.
async fn consume(client: &Client) -> LatestValues {
    let known = Arc::new(Mutex::new(LatestValues::new()));
    let consumer = client.subscriber(TOPIC).start(StartAt::Earliest).group(GROUP).await;
    let mut consumer = consumer.expect("the cluster is healthy");
    let learning = known.clone();
    let consuming = tokio::spawn(async move {
        while let Ok(delivery) = consumer.next().await {
            learn(&mut learning.lock().expect("no holder panics"), &delivery.event);
            delivery.handle.ack();
        }
    });
    loop {
        if let Ok(group) = client.groups().describe(TOPIC, GROUP).await
            && group.cursors.len() == PARTITIONS as usize
            && group.cursors.iter().all(|cursor| cursor.lag == 0)
        {
            break;
        }
        sleep(ms(200)).await;
    }
    consuming.abort();
    let known = known.lock().expect("no holder panics");
    known.clone()
}

/// `tombstones` is the number of deleted keys whose tombstone is actually published.
async fn client(shared: WorkloadContext, tombstones: u64) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    let retention = Retention { compacted: Some(true), tombstones_ms: Some(1_000), ..Retention::default() };
    while client.topics().create_kept(TOPIC, PARTITIONS, 0, Duration::ZERO, retention).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
    shared.phase.send_replace(Phase::Storm);

    let producer = client.producer(TOPIC).timeout(ms(60_000)).linger(ms(2)).open().await?;
    let mut expected = BTreeMap::new();
    for number in 0..EVENTS {
        let key = format!("k{}", number % KEYS);
        expected.insert(Bytes::from(key.clone()), number);
        producer.push(event(key, number)).await?;
        if number < DELETE_AFTER {
            producer.push(event(format!("gone{}", number % DELETED_KEYS), number)).await?;
        } else if number < DELETE_AFTER + tombstones {
            producer.push(weft_sdk::tombstone(format!("gone{}", number % DELETED_KEYS))).await?;
        }
        sleep(PAUSE).await;
    }
    producer.flush().await?;

    loop {
        if let Ok(topic) = client.topics().describe(TOPIC).await
            && topic.partitions.iter().all(|partition| partition.bytes.is_some_and(|bytes| bytes <= LEFT_BYTES))
        {
            break;
        }
        // A reader that runs concurrently with compaction must still find every value.
        assert_eq!(values(&read(&shared, 0).await), expected);
        sleep(ms(100)).await;
    }
    for node in 0..3 {
        assert_eq!(values(&read(&shared, node).await), expected, "through node {node}");
    }
    assert_eq!(values(&consume(&client).await), expected, "a group that begins late");
    Ok(())
}

/// The events in a node's segment files, by partition and offset.
fn stored(node: &NodeControl) -> BTreeMap<(String, u64), Event> {
    let mut found = BTreeMap::new();
    for (path, _) in node.disk.files() {
        if path.extension().is_none_or(|end| end != "seg") {
            continue;
        }
        let partition = path.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
        let mut left = Bytes::from(weft_sim::ondisk::segment_contents(&node.disk, &path).expect("it is intact"));
        while !left.is_empty() {
            let header = Header::read(&left).expect("a batch");
            let batch = Batch::parse(left.split_to(header.len as usize)).expect("a whole batch");
            batch.check_body().expect("its CRC matches");
            for (index, record) in batch.records().expect("they can be read") {
                let event = Event::decode(record).expect("an event");
                let twice = found.insert((partition.clone(), header.base_offset + u64::from(index)), event);
                assert!(twice.is_none(), "{}: {} overlaps another segment", node.name, path.display());
            }
        }
    }
    found
}

fn compare(cluster: &mut Cluster<'_>) {
    cluster.heal();
    let end = cluster.sim.elapsed() + REST;
    while cluster.sim.elapsed() < end {
        cluster.tick(true).expect("the nodes keep running");
    }
    let first = stored(&cluster.controls[0]);
    assert!(!first.is_empty() && first.len() < EVENTS as usize / 3, "{} events are left", first.len());
    let keys: BTreeSet<&Bytes> = first.values().map(|event| &event.key).collect();
    assert_eq!(keys.len() as u64, KEYS, "deleted keys are removed: {keys:?}");
    for node in &cluster.controls[1..] {
        assert!(stored(node) == first, "{}: other events", node.name);
    }
}

/// The nodes are killed in turn.
fn rolling_kills(seed: u64) -> Plan {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    plan(seed, ms(9_000), vec![kill(1_000, 0), kill(2_500, 1), kill(4_000, 2), kill(5_500, 0), kill(7_000, 1)])
}

#[test]
fn keeps_newest_value_per_key_through_failovers() {
    for seed in seeds([183, 184]) {
        run_scenario_then(rolling_kills(seed), |shared| client(shared, DELETED_KEYS), compare);
    }
}

/// Negative test: without its tombstone, a key's value stays on the disks.
#[test]
#[ignore = "for `cargo xtask proof`"]
#[should_panic(expected = "deleted keys are removed")]
fn check_fails_if_a_tombstone_is_lost() {
    run_scenario_then(rolling_kills(183), |shared| client(shared, DELETED_KEYS - 1), compare);
}
