//! P9: on real file systems, one disk and then all disks fill suddenly. No node exits, no acknowledged event is lost,
//! and the cluster resumes once space is free.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use tempfile::TempDir;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client, ErrorCode, Retry, StartAt};

use crate::harness;
use crate::report::Report;

const TOPIC: &str = "full";
const PARTITIONS: u32 = 8;
/// The size and rate of the load's events.
const EVENT_BYTES: usize = 4 << 10;
const EVENTS_PER_S: u32 = 500;
/// One file system per node.
const DISK_BYTES: u64 = 160 << 20;
/// Settings that make a node fit on such a disk.
const SETTINGS: [(&str, &str); 5] = [
    ("WEFT_STORAGE__JOURNAL_SLOT_BYTES", "4 MiB"),
    ("WEFT_STORAGE__JOURNAL_SLOTS", "3"),
    ("WEFT_STORAGE__CHECKPOINT_BYTES", "8 MiB"),
    ("WEFT_STORAGE__FREE_BYTES_MIN", "16 MiB"),
    ("WEFT_STORAGE__BALLAST_BYTES", "4 MiB"),
];
/// The minimum duration of each phase.
const PHASE: Duration = Duration::from_secs(2);
/// The longest wait for any condition.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The producer's timeout, which must outlast the phase in which all disks are full.
const WAITS_MAX: Duration = Duration::from_secs(1_800);

/// How often each node's events are read. Repetition catches rare losses of credit between observers and shard leaders.
const READS: usize = 5;

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The space is never freed.
    Stay,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("full", args.how);
    if let Err(error) = prepared(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn prepared(args: &Args, report: &mut Report) -> Result<()> {
    let mut disks = Vec::new();
    for _ in 0..3 {
        match Disk::mount()? {
            Some(disk) => disks.push(disk),
            None => {
                report.skip("small file systems cannot be mounted here: that requires root");
                return Ok(());
            }
        }
    }
    let directories: Vec<PathBuf> = disks.iter().map(|disk| disk.directory.path().join("data")).collect();
    let cluster = Cluster::start_at(3, &SETTINGS, &directories).await?;
    // The nodes are stopped when this returns, before their disks are unmounted.
    let check = async |cluster: &mut Cluster, report: &mut Report| check(&disks, args.how, cluster, report).await;
    harness::run_on(cluster, args.keep, report, check).await;
    Ok(())
}

async fn check(disks: &[Disk], how: Option<Break>, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    client.topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
    let load = Load::start(&client).await?;
    tokio::time::sleep(PHASE).await;

    // One disk of three is full, and the other nodes take over.
    let filled = disks[0].fill()?;
    until("the node with the full disk reports it", || async { Ok(full_members(&client).await? == ["n1"]) }).await?;
    until("others lead", || async { Ok(owned_by(&client, "n1").await? == 0) }).await?;
    let before = load.confirmed();
    tokio::time::sleep(PHASE).await;
    until("publishing continues while one disk of three is full", || async {
        Ok(load.confirmed() > before + u64::from(EVENTS_PER_S))
    })
    .await?;
    cluster.check_alive().context("with one full disk")?;
    report.figure("events_with_one_full", load.confirmed() - before);

    // All disks are full. Publishes are rejected, but acks still work.
    let more = [disks[1].fill()?, disks[2].fill()?];
    until("all nodes report a full disk", || async { Ok(full_members(&client).await?.len() == 3) }).await?;
    // A publish that was in flight when the last disk filled has an unknown outcome, so retry.
    until("a publish is refused because the disks are full", || async {
        Ok(matches!(one_publish(&client).await, Err(ErrorCode::DiskFull)))
    })
    .await?;
    let handled = tokio::time::timeout(TIMEOUT, late_group(&client)).await;
    handled.context("a group reads and acks while all disks are full")??;
    cluster.check_alive().context("with all disks full")?;

    if !matches!(how, Some(Break::Stay)) {
        for file in [filled].into_iter().chain(more) {
            fs::remove_file(file)?;
        }
    }
    until("no disk is full", || async { Ok(full_members(&client).await?.is_empty()) }).await?;
    until("publishes are accepted again", || async { Ok(one_publish(&client).await.is_ok()) }).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    tokio::time::sleep(PHASE).await;
    let confirmed = load.stop().await?;
    report.figure("events", confirmed);
    compare(&client, confirmed, report).await
}

/// Joins a new group, and reads and acks some of the stored events.
async fn late_group(client: &Client) -> Result<()> {
    let mut consumer = loop {
        match client.subscriber(TOPIC).start(StartAt::Earliest).group("late").await {
            Ok(consumer) => break consumer,
            Err(error) if error.retry() == Retry::Never => return Err(error).context("join the group"),
            // Leaders change while disks fill, so the group's creation may time out. Join again.
            Err(error) => eprintln!("the group is joined again: {error}"),
        }
    };
    for _ in 0..EVENTS_PER_S {
        consumer.next().await?.handle.ack();
    }
    // Returns when the acks are committed.
    Ok(consumer.close().await?)
}

/// Makes each node the leader in turn, and checks that it has at least the confirmed events.
async fn compare(client: &Client, confirmed: u64, report: &mut Report) -> Result<()> {
    for name in ["n1", "n2", "n3"] {
        until("a node leads all of the topic", || async {
            let partitions = client.topics().describe(TOPIC).await?.partitions;
            for partition in partitions.iter().filter(|partition| partition.owner != name) {
                let _ = client.cluster().transfer(partition.shard, name).await;
            }
            Ok(partitions.iter().all(|partition| partition.owner == name))
        })
        .await
        .with_context(|| name.to_owned())?;
        let mut counts = Vec::new();
        for _ in 0..READS {
            let stored = tokio::time::timeout(TIMEOUT, stored(client)).await;
            counts.push(stored.with_context(|| format!("{name} serves all its events"))??);
        }
        let stored = counts[0];
        report.check(counts.iter().all(|count| *count == stored), || format!("{name} holds {counts:?} events"));
        // The log may also hold the single publishes, and events whose outcome was unknown.
        report.check(stored >= confirmed, || format!("{name} holds {stored} events of {confirmed} confirmed"));
        report.figure(&format!("stored_{name}"), stored);
    }
    Ok(())
}

async fn stored(client: &Client) -> Result<u64> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut stored = 0;
    while observer.next().await?.is_some() {
        stored += 1;
    }
    Ok(stored)
}

async fn full_members(client: &Client) -> Result<Vec<String>> {
    let members = client.cluster().members().await?;
    let mut full: Vec<String> = members.into_iter().filter(|it| it.disk_full).map(|it| it.name).collect();
    full.sort();
    Ok(full)
}

async fn owned_by(client: &Client, name: &str) -> Result<usize> {
    Ok(client.cluster().shards().await?.iter().filter(|shard| shard.owner == name).count())
}

/// Publishes an event without a producer, which would need the registry first.
async fn one_publish(client: &Client) -> Result<(), ErrorCode> {
    let event = weft_sdk::event("one", "event");
    let results = client.publish(TOPIC, vec![event], Ack::Committed).await.map_err(|error| error.code())?;
    results.into_iter().try_for_each(|result| result.map(drop).map_err(|error| error.code()))
}

/// Polls until a condition holds.
pub(crate) async fn until<F: Future<Output = Result<bool>>>(what: &str, mut holds: impl FnMut() -> F) -> Result<()> {
    found(what, || {
        let holds = holds();
        async { Ok(holds.await?.then_some(())) }
    })
    .await
}

/// Polls until `find` returns a value.
pub(crate) async fn found<T, F: Future<Output = Result<Option<T>>>>(
    what: &str,
    mut find: impl FnMut() -> F,
) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match find().await {
            Ok(Some(found)) => return Ok(found),
            Err(error) if Instant::now() > deadline => return Err(error.context(format!("wait until {what}"))),
            _ if Instant::now() > deadline => bail!("timed out after {TIMEOUT:?} waiting until {what}"),
            _ => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}

/// A background producer and consumer.
struct Load {
    running: Arc<AtomicBool>,
    acked: Arc<AtomicU64>,
    producer: weft_sdk::Producer,
    publishing: tokio::task::JoinHandle<Result<()>>,
    consuming: tokio::task::JoinHandle<Result<()>>,
}

impl Load {
    async fn start(client: &Client) -> Result<Load> {
        let running = Arc::new(AtomicBool::new(true));
        let acked = Arc::new(AtomicU64::new(0));
        let producer = client.producer(TOPIC).linger(Duration::from_millis(5)).timeout(WAITS_MAX);
        let producer = producer.open().await.context("open a producer")?;
        let mut consumer = client.subscriber(TOPIC).start(StartAt::Earliest).group("readers").await?;
        let consuming = tokio::spawn({
            let acked = acked.clone();
            async move {
                loop {
                    let delivery = consumer.next().await.context("consume")?;
                    delivery.handle.ack();
                    acked.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let publishing = tokio::spawn({
            let running = running.clone();
            let producer = producer.clone();
            async move {
                let mut number = 0_u64;
                let mut due = tokio::time::Instant::now();
                while running.load(Ordering::Relaxed) {
                    let event = weft_sdk::event((number % 100).to_string(), vec![b'x'; EVENT_BYTES]);
                    producer.push(event).await.context("publish")?;
                    number += 1;
                    due = (due + Duration::from_secs(1) / EVENTS_PER_S).max(tokio::time::Instant::now());
                    tokio::time::sleep_until(due).await;
                }
                Ok(())
            }
        });
        Ok(Load { running, acked, producer, publishing, consuming })
    }

    fn confirmed(&self) -> u64 {
        self.producer.published().events
    }

    /// Stops both once all events are consumed. Returns the number of events with a receipt.
    async fn stop(self) -> Result<u64> {
        self.running.store(false, Ordering::Relaxed);
        self.publishing.await??;
        let published = tokio::time::timeout(TIMEOUT, self.producer.close()).await.context("close the producer")?;
        let confirmed = published.context("publish")?.events;
        let deadline = Instant::now() + TIMEOUT;
        while self.acked.load(Ordering::Relaxed) < confirmed {
            ensure!(
                Instant::now() < deadline,
                "{} of {confirmed} events were handled",
                self.acked.load(Ordering::Relaxed)
            );
            ensure!(!self.consuming.is_finished(), "the consumer has ended");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.consuming.abort();
        Ok(confirmed)
    }
}

/// A small file system in memory.
struct Disk {
    directory: TempDir,
}

impl Disk {
    /// Returns `None` if this process may not mount.
    fn mount() -> Result<Option<Disk>> {
        let directory = TempDir::with_prefix("weft-e2e-disk-").context("create a directory for a disk")?;
        let size = format!("size={DISK_BYTES}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(directory.path()).output();
        Ok(mounted.is_ok_and(|output| output.status.success()).then_some(Disk { directory }))
    }

    /// Takes all free space and returns the file that holds it. It allocates once, so that the ballast that the node
    /// releases on a full disk stays available for its journal.
    fn fill(&self) -> Result<PathBuf> {
        let path = self.directory.path().join("filler");
        let file = File::create(&path)?;
        let mut free = u64::MAX;
        loop {
            let disk = rustix::fs::fstatvfs(&file).context("query a disk's free space")?;
            // Any increase since the last attempt is space that the node has released.
            free = free.min(disk.f_bavail * disk.f_frsize);
            if free == 0 {
                return Ok(path);
            }
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, free) {
                Ok(()) => return Ok(path),
                // The node has written meanwhile.
                Err(Errno::NOSPC) => {}
                Err(error) => return Err(error).context("fill a disk"),
            }
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unmount(self.directory.path());
    }
}

fn unmount(path: &Path) {
    let unmounted = Command::new("umount").arg("--lazy").arg(path).status();
    if !unmounted.is_ok_and(|status| status.success()) {
        eprintln!("{} stays mounted", path.display());
    }
}
