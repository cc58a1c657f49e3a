//! Retention and compaction. A topic receives far more than its size limit: disk usage stays bounded, a group continues
//! after a leader is killed, and start offsets survive a restart of all nodes. A compacted topic shrinks to the newest
//! event of each key.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, Consumer, ErrorCode, PartitionDescription, StartAt};

use crate::full::{found, until};
use crate::harness;
use crate::report::Report;

const TOPIC: &str = "clicks";
const GROUP: &str = "billing";
const PARTITIONS: u64 = 2;
/// The retention limit per partition. Each partition receives ten times as much.
const KEPT: &str = "4MiB";
const KEPT_BYTES: u64 = 4 << 20;
const EVENT_BYTES: usize = 16 << 10;
const EVENTS: u64 = 5_000;
/// The compacted topic, its number of keys, and the size limit per partition after compaction, which allows for the
/// active segment, one sealed segment and the keys.
const PRICES: &str = "prices";
const KEYS: u64 = 20;
const COMPACTED_BYTES_MAX: u64 = 3 << 20;
/// Trimmed data leaves the disk only after some checkpoints, so checkpoints are small and frequent.
const SETTINGS: [(&str, &str); 6] = [
    ("WEFT_STORAGE__SEGMENT_BYTES", "1 MiB"),
    ("WEFT_SHARDS__RETENTION_INTERVAL", "500ms"),
    ("WEFT_STORAGE__JOURNAL_SLOT_BYTES", "4 MiB"),
    ("WEFT_STORAGE__JOURNAL_SLOTS", "3"),
    ("WEFT_STORAGE__CHECKPOINT_BYTES", "8 MiB"),
    ("WEFT_STORAGE__CHECKPOINT_INTERVAL", "1s"),
];
const HEALTHY_MAX: Duration = Duration::from_secs(180);

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The topic keeps all its events.
    Keep,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("retention", args.how);
    match Cluster::start_with(3, &SETTINGS).await {
        Ok(cluster) => {
            let check = async |cluster: &mut Cluster, report: &mut Report| check(args.how, cluster, report).await;
            harness::run_on(cluster, args.keep, &mut report, check).await;
        }
        Err(error) => report.fail(format!("{error:#}")),
    }
    report
}

async fn check(fault: Option<Break>, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let nodes = cluster.addresses();
    let kept = if matches!(fault, Some(Break::Keep)) { "0" } else { KEPT };
    weft(&["--server", &nodes[0], "topic", "create", TOPIC, "--partitions", "2", "--retention-bytes", kept])?;
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    let consumer = client.subscriber(TOPIC).start(StartAt::Earliest).group(GROUP).await.context("join the group")?;
    let handled = Arc::new(AtomicU64::new(0));
    let consuming = tokio::spawn(consume(consumer, handled.clone()));

    let killed = publish(&client, cluster).await?;
    let peak_bytes = segment_bytes_max(cluster)?;
    cluster.start_node(killed)?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("after restarting the killed leader")?;
    until("each partition is within its retention limit", || async {
        let partitions = describe_partitions(&client).await?;
        Ok(partitions.iter().all(|partition| partition.bytes.is_some_and(|bytes| bytes <= KEPT_BYTES)))
    })
    .await?;
    let limit = PARTITIONS * KEPT_BYTES;
    until("disk usage is within the retention limit", || async { Ok(segment_bytes_max(cluster)? <= limit) }).await?;
    report.figure("published_mib", (EVENTS * EVENT_BYTES as u64) >> 20);
    report.figure("files_mib_after_publishing", peak_bytes >> 20);
    report.figure("files_mib", segment_bytes_max(cluster)? >> 20);

    until("the group has no lag", || async { Ok(lag(&client).await? == 0) }).await?;
    ensure!(!consuming.is_finished(), "the consumer has ended");

    let before = ranges(&client).await?;
    report.check(before.iter().all(|(start, end)| 0 < *start && start < end), || {
        format!("unexpected offset ranges: {before:?}")
    });
    for index in 0..nodes.len() {
        cluster.kill(index)?;
    }
    (0..nodes.len()).try_for_each(|index| cluster.start_node(index))?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("after restarting all nodes")?;
    let after = ranges(&client).await?;
    report.check(before == after, || {
        format!("the offset ranges were {before:?} before the restart, and {after:?} after it")
    });

    let code = trimmed_offset_error(&client).await?;
    report.check(code == ErrorCode::OffsetTrimmed, || format!("a trimmed offset was rejected with {code:?}"));
    let handled_before = handled.load(Ordering::Relaxed);
    let retained = after.iter().map(|(start, end)| end - start).sum::<u64>();
    weft(&["--server", &nodes[0], "group", "seek", TOPIC, GROUP, "--to-start"])?;
    until("the group has consumed all retained events again", || async {
        Ok(lag(&client).await? == 0 && handled.load(Ordering::Relaxed) >= handled_before + retained)
    })
    .await?;
    consuming.abort();
    check_compaction(&client, &nodes[0], report).await
}

/// Publishes many values for a few keys to a compacted topic, and checks that the newest value of each key remains.
async fn check_compaction(client: &Client, node: &str, report: &mut Report) -> Result<()> {
    weft(&["--server", node, "topic", "create", PRICES, "--partitions", "2", "--compacted"])?;
    let keyless = weft(&["--server", node, "publish", PRICES, "--data", "of what?"]);
    let is_rejected = keyless.as_ref().is_err_and(|error| format!("{error:#}").contains("needs a key"));
    report.check(is_rejected, || format!("an event without a key: {keyless:?}"));
    let producer = client.producer(PRICES).open().await.context("open a producer")?;
    let mut expected = BTreeMap::new();
    for number in 0..EVENTS / 2 {
        let key = (number % KEYS).to_string();
        let mut data = vec![b'x'; EVENT_BYTES];
        data[..8].copy_from_slice(&number.to_le_bytes());
        expected.insert(key.clone().into_bytes(), data.clone());
        producer.push(weft_sdk::event(key, data)).await.context("publish")?;
    }
    producer.close().await.context("close the producer")?;
    until("the topic is compacted", || async {
        let partitions = client.topics().describe(PRICES).await?.partitions;
        Ok(partitions.iter().all(|partition| partition.bytes.is_some_and(|bytes| bytes <= COMPACTED_BYTES_MAX)))
    })
    .await?;
    let mut observer = client.subscriber(PRICES).start(StartAt::Earliest).until_end().observe().await?;
    let mut found = BTreeMap::new();
    let mut events = 0_u64;
    while let Some(observed) = observer.next().await? {
        let event = observed.event()?;
        found.insert(event.key.to_vec(), event.data.to_vec());
        events += 1;
    }
    report.figure("compacted_events", events);
    report.check(found == expected, || format!("{} of {KEYS} keys have a wrong value", differing(&found, &expected)));
    Ok(())
}

fn differing(found: &BTreeMap<Vec<u8>, Vec<u8>>, expected: &BTreeMap<Vec<u8>, Vec<u8>>) -> usize {
    expected.iter().filter(|(key, data)| found.get(*key) != Some(*data)).count()
}

/// Publishes all events, and kills a partition's leader halfway. Returns the index of that node.
async fn publish(client: &Client, cluster: &mut Cluster) -> Result<usize> {
    let producer = client.producer(TOPIC).open().await.context("open a producer")?;
    let mut killed = None;
    for number in 0..EVENTS {
        if number == EVENTS / 2 {
            let names = cluster.names();
            let index = found("a partition has a leader", || async {
                let partitions = describe_partitions(client).await?;
                Ok(names.iter().position(|name| partitions.first().is_some_and(|partition| partition.owner == *name)))
            })
            .await?;
            cluster.kill(index)?;
            killed = Some(index);
        }
        let event = weft_sdk::event((number % 100).to_string(), vec![b'x'; EVENT_BYTES]);
        producer.push(event).await.context("publish")?;
    }
    let stored = producer.close().await.context("close the producer")?.events;
    ensure!(stored == EVENTS, "{stored} of {EVENTS} events are stored");
    killed.context("no leader was killed")
}

async fn consume(mut consumer: Consumer, handled: Arc<AtomicU64>) -> Result<()> {
    loop {
        consumer.next().await?.handle.ack();
        handled.fetch_add(1, Ordering::Relaxed);
    }
}

async fn describe_partitions(client: &Client) -> Result<Vec<PartitionDescription>> {
    Ok(client.topics().describe(TOPIC).await?.partitions)
}

/// Returns the start and end offsets of each partition.
async fn ranges(client: &Client) -> Result<Vec<(u64, u64)>> {
    let range = |partition: PartitionDescription| Some((partition.start_offset?, partition.end_offset?));
    found("all leaders respond", || async { Ok(describe_partitions(client).await?.into_iter().map(range).collect()) })
        .await
}

/// Returns the group's total lag.
async fn lag(client: &Client) -> Result<u64> {
    let group = client.groups().describe(TOPIC, GROUP).await?;
    ensure!(group.cursors.len() as u64 == PARTITIONS, "not all leaders responded");
    Ok(group.cursors.iter().map(|cursor| cursor.lag).sum())
}

/// Returns the error code for observing from offset 1, which has been trimmed.
async fn trimmed_offset_error(client: &Client) -> Result<ErrorCode> {
    match client.subscriber(TOPIC).partition(0).start(StartAt::Offset(1)).observe().await {
        Err(error) => Ok(error.code()),
        Ok(mut observer) => match observer.next().await {
            Err(error) => Ok(error.code()),
            Ok(_) => bail!("a trimmed event was delivered"),
        },
    }
}

/// Returns the largest total size of segment files on any node.
fn segment_bytes_max(cluster: &Cluster) -> Result<u64> {
    let most = (0..cluster.names().len()).map(|index| segment_bytes(&cluster.data_dir(index))).max();
    most.context("there are nodes")
}

/// Returns the size of the segment and body files under `directory`. Files that are deleted during the scan are ignored.
fn segment_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => segment_bytes(&entry.path()),
        Ok(data) if entry.path().extension().is_some_and(|end| end == "seg" || end == "bodies") => data.len(),
        _ => 0,
    });
    bytes.sum()
}
