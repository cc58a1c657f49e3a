//! A rolling upgrade, a rollback and finalization. Three nodes of the previous version are upgraded, rolled back and
//! upgraded again, each keeping its data directory, under load. New features are rejected until the upgrade is
//! finalized, and the previous version is rejected afterwards.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_common::{FEATURE_LEVEL, Feature};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_sdk::{Ack, Client, ErrorCode, Group, GroupSettings};

use crate::flights::TOPIC;
use crate::flights::load::Load;
use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness, rolling_restart, steady_load};

/// Part of both errors of a node that is too old for its cluster: the registry's rejection, and the one it exits with if it reads
/// the cluster's feature level first.
const TOO_OLD: &str = "a newer version";
/// The longest wait for that error.
const TOO_OLD_MAX: Duration = Duration::from_secs(30);
/// Release 1 transfers leadership without completing its proposals, and fails them with this error. This version words it differently,
/// so its own failures are not permitted.
const RELEASE_1_UNKNOWN_OUTCOME: &str = "the owner lost its leadership before the commit was known";
/// A topic whose groups are created by different versions, with an ack deadline that is not the default.
const DEADLINE_TOPIC: &str = "deadlines";
const ACK_DEADLINE_MS: u32 = 600_000;

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The `weft` binary of a release. `cargo xtask e2e upgrade` builds the last one.
    #[arg(long, value_name = "FILE")]
    previous: PathBuf,
    #[command(flatten)]
    frame: harness::Args<rolling_restart::Break>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let variables = [&SMALL_DATA_DIRS[..], &[stop_timeout(&args.previous)]].concat();
    let start = || Cluster::start_other(3, &variables, &args.previous);
    python_harness::python_on(
        start,
        "upgrade",
        args.frame.how,
        args.frame.keep,
        async |python, directory, cluster, report| check(python, directory, &args, cluster, report).await,
    )
    .await
}

/// `python_harness::LONG_STOP_TIMEOUT` under a name that both the release and this version accept. Release 1 knows only
/// the deprecated name.
fn stop_timeout(previous: &Path) -> (&'static str, &'static str) {
    let [(name, value)] = python_harness::LONG_STOP_TIMEOUT;
    let output = Command::new(previous).args(["config", "show"]).env(name, value).output();
    if output.is_ok_and(|output| output.status.success()) { (name, value) } else { ("WEFT_NODE__STOP_PATIENCE", value) }
}

async fn check(
    python: &Python,
    directory: &Path,
    args: &Args,
    cluster: &mut Cluster,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    let level = client.cluster().status().await?.feature_level;
    let is_new = level < FEATURE_LEVEL;
    report.figure("brings_level", is_new.then_some(FEATURE_LEVEL));
    let load = Load::start(&nodes).await?;
    load.wait_for_progress().await?;
    client.topics().create(DEADLINE_TOPIC, 1).await?;
    create_group(&client, "by-the-release").await?;

    cluster.change_version(None);
    report.figure("there_stop_s", rolling_restart::restart(false, cluster).await.context("to this version")?);
    load.wait_for_progress().await?;
    create_group(&client, "by-this-version").await?;
    check_ack_deadlines(&client).await.context("after the upgrade")?;
    check_rejected(&client, level).await?;
    if level < Feature::CallIsolation.level() {
        let set = set_drain_timeout(&nodes[0]);
        let is_rejected = set.as_ref().is_err_and(|error| format!("{error:#}").contains("feature level"));
        ensure!(is_rejected, "a drain timeout must be rejected before the upgrade is finalized: {set:?}");
    }

    // An error-free shutdown is a guarantee of the version that stops, so the steady load runs while this version is
    // replaced.
    cluster.change_version(Some(&args.previous));
    let back = async |report: &mut Report| {
        let stops = rolling_restart::restart(args.frame.how.is_some(), cluster)
            .await
            .context("back to the previous version")?;
        report.figure("back_stop_s", stops);
        Ok(())
    };
    let servers = steady_load::registered_servers(python, directory, "127.0.0.1", &nodes)?;
    steady_load::load(python, &nodes, (level == 1).then_some(RELEASE_1_UNKNOWN_OUTCOME), report, back).await?;
    drop(servers);
    check_ack_deadlines(&client).await.context("after the rollback")?;

    cluster.change_version(None);
    report.figure("again_stop_s", rolling_restart::restart(false, cluster).await.context("to this version once more")?);
    weft(&["--server", &nodes[0], "cluster", "upgrade", "finalize"])?;
    if is_new {
        client.topics().create_with("ids", 1, 0, Duration::from_secs(60)).await.context("after the upgrade")?;
        declare_oneway(&client).await.context("after the upgrade")?;
        set_drain_timeout(&nodes[0]).context("after the upgrade")?;
        check_directory_is_refused(cluster, &args.previous).await?;
        check_too_old(cluster, &args.previous).await?;
    }
    load.stop(report).await
}

async fn create_group(client: &Client, name: &str) -> Result<()> {
    let subscriber = client.subscriber(DEADLINE_TOPIC).ack_deadline(Duration::from_millis(ACK_DEADLINE_MS.into()));
    Ok(subscriber.group(name).await?.close().await?)
}

async fn check_ack_deadlines(client: &Client) -> Result<()> {
    let groups = client.groups().list(Some(DEADLINE_TOPIC)).await?;
    // Release 1 returns no `settings`, and release 2 no `ack_deadline_ms`.
    let deadline =
        |group: &Group| group.settings.as_ref().map_or(group.ack_deadline_ms, GroupSettings::ack_deadline_ms);
    ensure!(groups.iter().map(deadline).eq([ACK_DEADLINE_MS; 2]), "an ack deadline has changed: {groups:?}");
    Ok(())
}

/// Checks that the registry and the shards reject features above the cluster's `level`.
async fn check_rejected(client: &Client, level: u32) -> Result<()> {
    let mut results = Vec::new();
    if level < 3 {
        results.push(("a oneway method", declare_oneway(client).await));
    }
    if level < 2 {
        let drained = client.cluster().drain("n1").await.map(drop);
        let created = client.topics().create_with("ids", 1, 0, Duration::from_secs(60)).await.map(drop);
        let published = client.publish(TOPIC, vec![weft_sdk::event("early", "early")], Ack::Handled).await;
        let published = published.and_then(|results| results.into_iter().try_for_each(|result| result.map(drop)));
        results.extend([("a drain", drained), ("a deduplication window", created), ("HANDLED", published)]);
    }
    for (feature, result) in results {
        let is_rejected = result.as_ref().is_err_and(|error| error.code() == ErrorCode::FeatureLevel);
        ensure!(is_rejected, "{feature} must fail with FEATURE_LEVEL before the upgrade is finalized: {result:?}");
    }
    Ok(())
}

/// Uses a feature of level 3. The level is checked before the service is looked up.
async fn declare_oneway(client: &Client) -> Result<(), weft_sdk::Error> {
    match client.services().set_oneway_methods("thrift:Notes", vec!["thrift:Notes/note".into()]).await {
        Err(error) if error.code() != ErrorCode::UnknownService => Err(error),
        _ => Ok(()),
    }
}

/// Uses a feature of level 4.
fn set_drain_timeout(node: &str) -> Result<()> {
    let settings = ["--create", "--balance", "owned", "--drain-timeout", "1m"];
    weft(&[&["--server", node, "service", "configure", "upgrade.Owned"][..], &settings].concat()).map(drop)
}

/// Checks that the previous version exits on a finalized data directory without changing it, and that this version still opens it.
async fn check_directory_is_refused(cluster: &mut Cluster, previous: &Path) -> Result<()> {
    cluster.terminate(0, TOO_OLD_MAX).await?;
    let directory = cluster.data_dir(0);
    let read = || ["FORMAT", "FORMAT.copy", "CURRENT"].map(|name| std::fs::read(directory.join(name)).ok());
    let before = read();
    ensure!(before.iter().all(Option::is_some), "{} is not a data directory", directory.display());
    cluster.change_version(Some(previous));
    cluster.start_node(0)?;
    let status = cluster.wait_for_exit(0, TOO_OLD_MAX).await?;
    ensure!(status == 1, "the previous version exited with status {status} on a finalized data directory");
    ensure!(read() == before, "the previous version changed a finalized data directory");
    cluster.change_version(None);
    cluster.start_node(0)?;
    cluster.wait_healthy(2 * TOO_OLD_MAX).await
}

/// Checks that a node of the previous version cannot join after finalization, and logs the reason.
async fn check_too_old(cluster: &mut Cluster, previous: &Path) -> Result<()> {
    cluster.change_version(Some(previous));
    cluster.add(1)?;
    let newest = cluster.names().len() - 1;
    let deadline = Instant::now() + TOO_OLD_MAX;
    while !cluster.log(newest)?.contains(TOO_OLD) {
        ensure!(Instant::now() < deadline, "a node of the previous version did not log that it is too old");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.kill(newest)
}
