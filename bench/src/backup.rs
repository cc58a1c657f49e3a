//! How fast a backup is made in a folder, verified, and restored into a new cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::Client;

use crate::events::{Events, topic};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for};
use crate::table;

const EVENT_BYTES: usize = 1 << 10;
/// What a MiB may take, from its publish to its restore.
const MIB_MAX: Duration = Duration::from_millis(500);
const COLUMNS: [(&str, &str); 2] = [("MB/s (aim: 200)", "mb_per_s"), ("seconds", "seconds")];

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// MiB of events. Four times as much is on the disk at a time: three replicas, and the backup.
    #[arg(long, default_value_t = 1_024)]
    mib: u32,
}

/// Measures all three: a line of JSON for each on stdout, then a table on stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new("");
    parts.run("backup", MIB_MAX * args.mib, || there_and_back(args.mib)).await;
    parts.end(|figures| table::print(figures, &COLUMNS))
}

async fn there_and_back(mib: u32) -> Result<Vec<Figure>> {
    let folder = TempDir::with_prefix("weft-bench-backup-").context("make a folder for the backup")?;
    let place = folder.path().to_str().context("a folder with a plain name")?;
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

    let (created, create) = timed(&old, &["create", "--to", place])?;
    let (_, verify) = timed(&old, &["verify", "--from", place])?;
    drop((client, old));
    waits_for("a new cluster");
    let new = Cluster::start(3).await?;
    // The verification has a figure of its own.
    let (restored, restore) = timed(&new, &["restore", "--from", place, "--no-verify"])?;
    ensure!(restored["events"] == count, "{count} events were published, and restored is {restored}");
    let bytes = created["bytes"].as_f64().context("the size of the backup")?;
    let figure = |(name, seconds): (&str, f64)| {
        let mut figure = Figure::new(format!("backup {name}"));
        figure.set("mb_per_s", bytes / 1e6 / seconds);
        figure.set("seconds", seconds);
        figure
    };
    Ok([("create", create), ("verify", verify), ("restore", restore)].map(figure).into())
}

/// What `weft backup` prints, and its seconds.
fn timed(cluster: &Cluster, words: &[&str]) -> Result<(Value, f64)> {
    let started = Instant::now();
    let printed = weft(&[&["--json", "--server", &cluster.addresses().join(","), "backup"], words].concat())?;
    Ok((serde_json::from_str(&printed).context("it prints JSON")?, started.elapsed().as_secs_f64()))
}
