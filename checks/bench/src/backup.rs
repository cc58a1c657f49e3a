//! Measures the speed of creating a backup in a directory, verifying it, and restoring it into a new cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::Client;

use crate::events::{Events, topic};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::table;

const EVENT_BYTES: usize = 1 << 10;
/// The time allowed per MiB, from publish to restore.
const MIB_MAX: Duration = Duration::from_millis(500);
/// The time allowed per topic, from its creation to its restore.
const TOPIC_MAX: Duration = Duration::from_millis(50);
const CONCURRENT_CREATIONS: usize = 128;
const COLUMNS: [(&str, &str); 2] = [("MB/s (target: 200)", "mb_per_s"), ("seconds", "seconds")];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// MiB of events to back up. The run needs four times as much disk space, for three replicas and the backup.
    #[arg(long, default_value_t = 1_024)]
    mib: u32,
    /// Back up this many empty topics instead.
    #[arg(long, conflicts_with = "mib")]
    topics: Option<u32>,
}

/// Measures create, verify and restore. Prints JSON lines to stdout and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new("");
    match args.topics {
        Some(topics) => parts.run("topics", TOPIC_MAX * topics, || restore_topics(topics)).await,
        None => parts.run("backup", MIB_MAX * args.mib, || back_up_and_restore(args.mib)).await,
    }
    parts.end(|figures| table::print(figures, &COLUMNS))
}

async fn back_up_and_restore(mib: u32) -> Result<Vec<Figure>> {
    let directory = TempDir::with_prefix("weft-bench-backup-").context("create a directory for the backup")?;
    let location = directory.path().to_str().context("the directory name is not UTF-8")?;
    let count = (u64::from(mib) << 20) / EVENT_BYTES as u64;
    let old = Cluster::start(3).await?;
    waits_for("events to be stored");
    let client = Client::connect(old.addresses()).await.context("connect")?;
    let producer = client.producer(&topic(&client, "kept").await?).open().await?;
    let events = Events::of(EVENT_BYTES);
    for number in 0..count {
        producer.push(events.make(number)).await?;
    }
    producer.close().await.context("publish")?;

    let (created, create) = timed(&old, &["create", "--to", location])?;
    let (_, verify) = timed(&old, &["verify", "--from", location])?;
    drop((client, old));
    waits_for("a new cluster");
    let new = Cluster::start(3).await?;
    // Verification was measured separately above.
    let (restored, restore) = timed(&new, &["restore", "--from", location, "--no-verify", "--takeover"])?;
    ensure!(restored["events"] == count, "published {count} events, but the restore reported {restored}");
    let bytes = created["bytes"].as_f64().context("the size of the backup")?;
    let figure = |(name, seconds): (&str, f64)| {
        let mut figure = Figure::new(format!("backup {name}"));
        figure.set("mb_per_s", bytes / 1e6 / seconds);
        figure.set("seconds", seconds);
        figure
    };
    Ok([("create", create), ("verify", verify), ("restore", restore)].map(figure).into())
}

async fn restore_topics(count: u32) -> Result<Figure> {
    let directory = TempDir::with_prefix("weft-bench-backup-").context("create a directory for the backup")?;
    let location = directory.path().to_str().context("the directory name is not UTF-8")?;
    let old = Cluster::start(3).await?;
    waits_for("topics to be created");
    let topics = &Client::connect(old.addresses()).await.context("connect")?.topics();
    let create = |number| async move { topics.create(&format!("topic-{number}"), 1).await.map(drop) };
    stream::iter(0..count).map(Ok).try_for_each_concurrent(CONCURRENT_CREATIONS, create).await?;
    timed(&old, &["create", "--to", location])?;
    drop(old);

    waits_for("a new cluster");
    let (restored, seconds) = timed(&Cluster::start(3).await?, &["restore", "--from", location, "--takeover"])?;
    ensure!(restored["topics"] == count, "created {count} topics, but the restore reported {restored}");
    let mut figure = Figure::new(format!("restore {count} topics"));
    figure.set("seconds", seconds);
    Ok(figure)
}

/// Runs `weft backup` and returns its JSON output and its duration in seconds.
fn timed(cluster: &Cluster, arguments: &[&str]) -> Result<(Value, f64)> {
    let started = Instant::now();
    let printed = weft(&[&["--json", "--server", &cluster.addresses().join(","), "backup"], arguments].concat())?;
    Ok((serde_json::from_str(&printed).context("parse the output of weft backup")?, started.elapsed().as_secs_f64()))
}
