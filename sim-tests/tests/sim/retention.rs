//! Retention during leader failovers. Replicas hold the same files, no retained event is missing, and a slow group
//! continues and counts the events that it missed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::sleep;
use weft_sdk::{Client, ErrorCode, GroupCursor, GroupSettings, Retention, StartAt, TopicDescription};
use weft_sim::cluster::Cluster;
use weft_sim::history::LogPosition;
use weft_sim::host::NodeControl;
use weft_sim::ondisk::segment_contents;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario_then, seeds};

const TOPIC: &str = "clicks";
const GROUP: &str = "slow";
const PARTITIONS: u32 = 2;
/// The retention limit per partition, a small fraction of the published volume.
const KEPT_BYTES: u64 = 64 << 10;
const EVENT_BYTES: usize = 1 << 10;
const EVENTS: u64 = 1_200;
/// The interval between publishes, and the group's much longer work time per event.
const PAUSE: Duration = ms(5);
const WORK: Duration = ms(25);
/// Long enough for several checkpoints, after which expired segments are deleted from the disks.
const REST: Duration = ms(25_000);

type ConsumedPositions = Arc<Mutex<BTreeSet<LogPosition>>>;

/// Handles events one at a time, through any node that is up.
async fn consume(shared: WorkloadContext, seen: ConsumedPositions) {
    for turn in 0..=usize::MAX {
        let client = shared.connect_with_retry(turn).await;
        if let Ok(mut consumer) = client.subscriber(TOPIC).credit(4).group(GROUP).await {
            while let Ok(delivery) = consumer.next().await {
                seen.lock().expect("no holder panics").insert((delivery.partition, delivery.offset));
                sleep(WORK).await;
                delivery.handle.ack();
            }
        }
        sleep(ms(100)).await;
    }
}

/// Waits until the group has caught up, and returns its cursors.
async fn done(client: &Client) -> Vec<GroupCursor> {
    loop {
        if let Ok(group) = client.groups().describe(TOPIC, GROUP).await
            && group.cursors.len() == PARTITIONS as usize
            && group.cursors.iter().all(|cursor| cursor.lag == 0 && cursor.retrying == 0)
        {
            return group.cursors;
        }
        sleep(ms(200)).await;
    }
}

/// Waits until each partition is within `kept_bytes`, and returns the topic's description.
async fn trimmed(client: &Client, kept_bytes: u64) -> TopicDescription {
    loop {
        if let Ok(topic) = client.topics().describe(TOPIC).await
            && topic.partitions.iter().all(|partition| partition.bytes.is_some_and(|bytes| bytes <= kept_bytes))
        {
            return topic;
        }
        sleep(ms(200)).await;
    }
}

/// Returns the positions of all retained events, as an observer reads them.
async fn held(client: &Client) -> BTreeSet<LogPosition> {
    'again: loop {
        let mut held = BTreeSet::new();
        let Ok(mut observer) = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await else {
            sleep(ms(100)).await;
            continue;
        };
        loop {
            match observer.next().await {
                Ok(Some(observed)) => drop(held.insert((observed.partition, observed.offset))),
                Ok(None) => return held,
                Err(_) => continue 'again,
            }
        }
    }
}

/// `kept_bytes` is the configured retention limit per partition.
async fn client(shared: WorkloadContext, kept_bytes: u64) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    let retention = Retention { partition_bytes: Some(kept_bytes), ..Retention::default() };
    while client.topics().create_kept(TOPIC, PARTITIONS, 0, Duration::ZERO, retention).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
    while client.groups().create(TOPIC, GROUP, StartAt::Earliest, GroupSettings::default()).await.is_err()
        && client.groups().describe(TOPIC, GROUP).await.is_err()
    {
        sleep(ms(100)).await;
    }
    let seen = ConsumedPositions::default();
    let consumer = tokio::spawn(consume(shared.clone(), seen.clone()));
    shared.phase.send_replace(Phase::Storm);

    let producer = client.producer(TOPIC).timeout(ms(60_000)).linger(ms(2)).open().await?;
    for number in 0..EVENTS {
        producer.push(weft_sdk::event(format!("k{number}"), vec![number as u8; EVENT_BYTES])).await?;
        sleep(PAUSE).await;
    }
    assert_eq!(producer.flush().await?.events, EVENTS, "all are stored");

    let topic = trimmed(&client, kept_bytes).await;
    let expected = topic.partitions.iter().flat_map(|partition| {
        let start = partition.start_offset.unwrap_or_default();
        let end = partition.end_offset.unwrap_or_default();
        assert!(start > 0 && start < end, "partition {} is held from {start} to {end}", partition.partition);
        (start..end).map(|offset| (partition.partition, offset))
    });
    let expected: BTreeSet<LogPosition> = expected.collect();
    assert_eq!(held(&client).await, expected, "the retained events have no gaps");

    let cursors = done(&client).await;
    {
        let mut seen = seen.lock().expect("no holder panics");
        assert!(seen.is_superset(&expected), "the group received every retained event");
        let all: u64 = cursors.iter().map(|cursor| cursor.end_offset).sum();
        let missed: u64 = cursors.iter().map(|cursor| cursor.missed).sum();
        assert!(missed > 0 && all - seen.len() as u64 <= missed, "{all} events, {} seen, {missed} missed", seen.len());
        seen.clear();
    }
    while client.groups().seek(TOPIC, GROUP, None, StartAt::Earliest).await.is_err() {
        sleep(ms(100)).await;
    }
    done(&client).await;
    assert_eq!(*seen.lock().expect("no holder panics"), expected, "a seek redelivers the retained events");
    consumer.abort();

    let read_trimmed =
        async { client.subscriber(TOPIC).partition(0).start(StartAt::Offset(1)).observe().await?.next().await };
    assert_eq!(Box::pin(read_trimmed).await.err().map(|error| error.code()), Some(ErrorCode::OffsetTrimmed));
    Ok(())
}

/// A node's segment files, by partition and first offset.
pub(crate) fn segments(node: &NodeControl) -> BTreeMap<(String, String), Vec<u8>> {
    let mut found = BTreeMap::new();
    let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    for (path, _) in node.disk.files() {
        if path.extension().is_some_and(|end| end == "seg") {
            let partition = text(path.parent().and_then(Path::file_name));
            let name = text(path.file_name());
            let base = name.split('.').next().unwrap_or_default().to_owned();
            let content = segment_contents(&node.disk, &path).expect("it is intact");
            let twice = found.insert((partition, base), content);
            assert!(twice.is_none(), "{}: {} is there twice", node.name, path.display());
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
    compare_now(cluster);
}

fn compare_now(cluster: &Cluster<'_>) {
    let first = segments(&cluster.controls[0]);
    let bytes: usize = first.values().map(Vec::len).sum();
    let most = usize::try_from(KEPT_BYTES).expect("it is small") * PARTITIONS as usize;
    assert!(bytes > most / 2 && bytes <= most, "{bytes} bytes are on the disk");
    for node in &cluster.controls[1..] {
        let other = segments(node);
        assert_eq!(first.keys().collect::<Vec<_>>(), other.keys().collect::<Vec<_>>(), "{}: other files", node.name);
        assert!(first == other, "{}: other bytes", node.name);
    }
}

/// The nodes are killed in turn.
fn rolling_kills(seed: u64) -> Plan {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    plan(seed, ms(9_000), vec![kill(1_000, 0), kill(2_500, 1), kill(4_000, 2), kill(5_500, 0), kill(7_000, 1)])
}

#[test]
fn retention_trims_all_replicas_equally_through_failovers() {
    for seed in seeds([181, 182]) {
        run_scenario_then(rolling_kills(seed), |shared| client(shared, KEPT_BYTES), compare);
    }
}

/// Negative test: the cluster retains more than the check allows.
#[test]
#[ignore = "for `cargo xtask proof`"]
#[should_panic(expected = "bytes are on the disk")]
fn check_fails_if_too_much_is_retained() {
    run_scenario_then(rolling_kills(181), |shared| client(shared, 2 * KEPT_BYTES), compare);
}

/// Negative test: one replica's events differ from the others'.
#[test]
#[ignore = "for `cargo xtask proof`"]
#[should_panic(expected = "n3: other bytes")]
fn check_fails_if_a_replica_differs() {
    run_scenario_then(
        rolling_kills(181),
        |shared| client(shared, KEPT_BYTES),
        |cluster| {
            compare(cluster);
            let disk = &cluster.controls[2].disk;
            for (path, bytes) in disk.files() {
                if bytes > 0 && path.extension().is_some_and(|end| end == "seg") {
                    disk.flip(&path, bytes - 1, 0).expect("it was just listed");
                }
            }
            compare_now(cluster);
        },
    );
}
