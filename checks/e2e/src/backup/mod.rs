//! Disaster recovery. A backup is taken while a node is killed, and restored into a new cluster while the restore and a
//! node are killed. Every event must be there once, at its offset, and groups must keep their positions.

mod access;
mod dataset;
mod encrypted;
pub(crate) mod minio;
pub(crate) mod mirror;
pub(crate) mod round_trip;
pub(crate) mod s3;
mod store;

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, command, weft};
use weft_sdk::{Client, GroupSettings, Retention, StartAt};

use self::dataset::{ClusterState, EVENTS, ORDERS};
use self::store::Store;
use crate::harness;
use crate::report::Report;

/// The longest wait for any condition.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The number of objects that the S3 store accepts before it rejects uploads.
const OBJECT_QUOTA: usize = 2;

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// A bit of an object is flipped before the restore.
    Flip,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// An S3 store's URL and credentials.
#[derive(Clone)]
struct Endpoint {
    url: String,
    key: String,
    secret: String,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("backup", args.how);
    if let Err(error) = access::check(&mut report).await {
        report.fail(format!("{error:#}"));
    }
    if let Err(error) = back_up_and_restore(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn back_up_and_restore(args: &Args, report: &mut Report) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-backup-").context("create a directory for backups")?;
    let location = directory.path().to_str().context("the path is not UTF-8")?;
    let store = Store::start().await?;
    let mut was = None;
    let old = async |cluster: &mut Cluster, report: &mut Report| {
        was = Some(back_up(cluster, location, &store, report).await?);
        Ok(())
    };
    harness::run_on(Cluster::start(3).await?, args.keep, report, old).await;
    let Some(was) = was else { return Ok(()) };

    let object = largest(&directory.path().join("events"))?;
    flip(&object)?;
    if args.how.is_none() {
        let found = weft(&["backup", "verify", "--from", location]).err().context("a flipped byte is not seen")?;
        ensure!(found.to_string().contains("files: 1 ("), "the error does not name the corruption: {found:#}");
    }
    let new = async |cluster: &mut Cluster, report: &mut Report| {
        if args.how.is_none() {
            restore_damaged(cluster, location).await?;
            flip(&object)?;
            weft(&["backup", "verify", "--from", location])?;
        }
        restore(cluster, location, &store.endpoint, &was, report).await?;
        restore_queue(cluster).await?;
        encrypted::check(cluster).await
    };
    harness::run_on(
        Cluster::start_with(3, &[("WEFT_SHARDS__RETENTION_INTERVAL", "100ms")]).await?,
        args.keep,
        report,
        new,
    )
    .await;
    Ok(())
}

/// Fills a cluster and backs it up twice. Also backs up one topic to a store that starts rejecting uploads halfway.
async fn back_up(cluster: &mut Cluster, location: &str, store: &Store, report: &mut Report) -> Result<ClusterState> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await?;
    dataset::fill(&client, &nodes[0]).await?;

    let began = Instant::now();
    let mut creating = BackupCommand::start(&nodes, &["backup", "create", "--to", location])?;
    creating.until("an object is written", async || Ok(largest(&Path::new(location).join("events")).is_ok())).await?;
    cluster.kill(0)?;
    let first = creating.json()?;
    report.figure("create_s", round(began.elapsed()));
    cluster.start_node(0)?;
    cluster.wait_healthy(TIMEOUT).await?;
    ensure!(first["events"].as_u64() >= Some(EVENTS), "events are missing: {first}");

    dataset::publish(&client, ORDERS, EVENTS..EVENTS + EVENTS / 10).await?;
    let second = BackupCommand::start(&nodes, &["backup", "create", "--to", location])?.json()?;
    let bytes = second["bytes"].as_u64();
    let written = second["written"].as_u64();
    ensure!(
        written > Some(0) && written < bytes.map(|bytes| bytes / 2),
        "the second backup is not incremental: {second}"
    );
    report.figure("bytes", json!(bytes));
    report.figure("written", json!(written));
    let listed = weft(&["--json", "backup", "list", "--from", location])?;
    let listed: Value = serde_json::from_str(&listed).context("JSON")?;
    ensure!(listed.as_array().is_some_and(|backups| backups.len() == 2), "listed is {listed}");

    store.limit(OBJECT_QUOTA);
    let to_store = ["backup", "create", "--to", "s3://burnt/weft", "--topic", ORDERS];
    let refused = BackupCommand::start_with(&nodes, &to_store, Some(&store.endpoint))?
        .json()
        .err()
        .context("the store was full")?;
    ensure!(refused.to_string().contains("QuotaExceeded"), "the store's error is not reported: {refused:#}");
    let list = ["backup", "list", "--from", "s3://burnt/weft"];
    let none = BackupCommand::start_with(&nodes, &list, Some(&store.endpoint))?
        .json()
        .err()
        .context("half a backup is listed")?;
    ensure!(none.to_string().contains("holds no backup"), "{none:#}");
    store.limit(usize::MAX);
    let stored = BackupCommand::start_with(&nodes, &to_store, Some(&store.endpoint))?.json()?;
    ensure!(stored["written"].as_u64() < stored["bytes"].as_u64(), "existing objects were uploaded again: {stored}");
    ClusterState::read(&client).await
}

/// A backup with a flipped bit is rejected before anything is changed.
async fn restore_damaged(cluster: &Cluster, location: &str) -> Result<()> {
    let nodes = cluster.addresses();
    let restored = BackupCommand::start(&nodes, &["backup", "restore", "--from", location, "--takeover"])?.json();
    let refused = restored.err().context("a flipped bit is restored")?;
    let topics = Client::connect(nodes).await?.topics().list().await?;
    ensure!(topics.is_empty(), "a damaged backup has left {} topics", topics.len());
    ensure!(refused.to_string().contains("is corrupt"), "the error does not name the corruption: {refused:#}");
    Ok(())
}

/// Restores the backup while the restore command and a node are killed, and compares the result with the original.
async fn restore(
    cluster: &mut Cluster,
    location: &str,
    store: &Endpoint,
    was: &ClusterState,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await?;
    let arguments = ["backup", "restore", "--from", location, "--takeover"];
    let mut first = BackupCommand::start(&nodes, &arguments)?;
    first.until("events are there", async || Ok(dataset::count(&client).await > 0)).await?;
    // The restore is repeated even if it has already finished.
    first.kill()?;
    let began = Instant::now();
    let before = dataset::count(&client).await;
    let mut second = BackupCommand::start(&nodes, &[&arguments[..], &["--no-verify"]].concat())?;
    second.until("more events are there", async || Ok(dataset::count(&client).await > before)).await?;
    cluster.kill(0)?;
    let restored = second.json()?;
    report.figure("restore_s", round(began.elapsed()));
    report.figure("restored", restored.clone());
    cluster.start_node(0)?;
    cluster.wait_healthy(TIMEOUT).await?;

    let again = BackupCommand::start(&nodes, &arguments)?.json()?;
    ensure!(again["before"] == again["events"], "a restored backup was restored again: {again}");
    let is = ClusterState::read(&client).await?;
    was.compare(&is, report);

    let beside = ["backup", "restore", "--from", "s3://burnt/weft", "--topic", ORDERS, "--as", "beside"];
    BackupCommand::start_with(&nodes, &beside, Some(store))?.json()?;
    let copied = dataset::digests(&client, "beside").await?;
    report.check(copied == was.events[ORDERS], || "a topic restored from S3 has other events".to_owned());
    let apart = ["backup", "restore", "--from", location, "--topic", ORDERS, "--prefix", "old.", "--into", "copies"];
    BackupCommand::start(&nodes, &apart)?.json()?;
    let copied = dataset::digests(&client.in_namespace("copies"), &format!("old.{ORDERS}")).await?;
    report.check(copied == was.events[ORDERS], || "a topic in another namespace has other events".to_owned());

    dataset::publish(&client, ORDERS, 0..1).await?;
    let refused = BackupCommand::start(&nodes, &[&arguments[..], &["--allow-own-topics"]].concat())?
        .json()
        .err()
        .context("the restore wrote into a topic with other events")?;
    ensure!(refused.to_string().contains("--as"), "the error suggests no remedy: {refused:#}");
    Ok(())
}

/// A topic that deletes events once all groups have acked them must keep them for the group that is restored last.
async fn restore_queue(cluster: &Cluster) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-backup-").context("create a directory for backups")?;
    let nodes = cluster.addresses();
    let location = directory.path().to_str().context("the path is not UTF-8")?;
    let client = Client::connect(nodes.clone()).await?;
    let acked = Retention { acked: Some(true), ..Retention::default() };
    client.topics().create_kept("queue", 1, 0, Duration::ZERO, acked).await?;
    client.groups().create("queue", "waiting", StartAt::Earliest, GroupSettings::default()).await?;
    dataset::publish(&client, "queue", 0..100).await?;
    // After the earlier restores, a new topic does not start at offset 0.
    let first = client.topics().describe("queue").await?.partitions[0].start_offset.context("no start offset")?;
    for number in 0..20 {
        let group = format!("done-{number}");
        client.groups().create("queue", &group, StartAt::Earliest, GroupSettings::default()).await?;
        client.groups().skip("queue", &group, &[(0, first, first + 99)]).await?;
    }
    BackupCommand::start(&nodes, &["backup", "create", "--to", location, "--topic", "queue"])?.json()?;
    let copy = ["backup", "restore", "--from", location, "--prefix", "again.", "--apply-retention"];
    BackupCommand::start(&nodes, &copy)?.json()?;
    let partitions = client.topics().describe("again.queue").await?.partitions;
    let held: Vec<_> = partitions.iter().map(|partition| (partition.start_offset, partition.end_offset)).collect();
    ensure!(
        held == [(Some(first), Some(first + 100))],
        "of 100 events that a group waits for, a restored topic holds {held:?}"
    );
    Ok(())
}

/// A running command. Dropping it kills the process.
struct BackupCommand(Option<Child>);

impl BackupCommand {
    fn start(nodes: &[String], arguments: &[&str]) -> Result<BackupCommand> {
        BackupCommand::start_with(nodes, arguments, None)
    }

    /// Starts a command, with the environment variables for `store` if there is one.
    fn start_with(nodes: &[String], arguments: &[&str], store: Option<&Endpoint>) -> Result<BackupCommand> {
        let mut command = command()?;
        command.args(["--json", "--server", &nodes.join(",")]).args(arguments);
        if let Some(store) = store {
            // The store is on this machine, whatever proxy the environment names.
            command.env("NO_PROXY", "127.0.0.1");
            command.env("AWS_ENDPOINT_URL", &store.url).env("AWS_REGION", "eu-central-1");
            command.env("AWS_ACCESS_KEY_ID", &store.key).env("AWS_SECRET_ACCESS_KEY", &store.secret);
        }
        let process = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        Ok(BackupCommand(Some(process.context("start weft backup")?)))
    }

    /// Waits until a condition holds or the command has exited.
    async fn until(&mut self, what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
        let began = Instant::now();
        while !holds().await? {
            if self.0.as_mut().context("it runs")?.try_wait()?.is_some() {
                return Ok(());
            }
            ensure!(began.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// kill -9.
    fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.0.take() {
            process.kill().context("kill a command")?;
            process.wait().context("reap a command")?;
        }
        Ok(())
    }

    /// Waits for the command and returns its JSON output.
    fn json(mut self) -> Result<Value> {
        let output = self.0.take().context("it runs")?.wait_with_output()?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
        }
        serde_json::from_slice(&output.stdout).context("it prints JSON")
    }
}

impl Drop for BackupCommand {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Returns the largest file in a directory tree.
fn largest(directory: &Path) -> Result<PathBuf> {
    let mut directories = vec![directory.to_owned()];
    let mut found: Option<(u64, PathBuf)> = None;
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory).with_context(|| format!("read {}", directory.display()))? {
            let entry = entry?;
            let about = entry.metadata()?;
            if about.is_dir() {
                directories.push(entry.path());
            } else if found.as_ref().is_none_or(|(bytes, _)| about.len() > *bytes) {
                found = Some((about.len(), entry.path()));
            }
        }
    }
    found.map(|(_, path)| path).context("there is no file")
}

/// Flips a bit in the middle of a file. A second call restores it.
fn flip(file: &Path) -> Result<()> {
    let mut bytes = std::fs::read(file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).context("write an object")
}

fn round(time: Duration) -> f64 {
    (time.as_secs_f64() * 10.0).round() / 10.0
}
