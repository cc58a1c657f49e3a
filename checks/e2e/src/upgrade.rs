//! The report before an upgrade, a rolling upgrade, a rollback and finalization. Three nodes of the last release are upgraded, rolled back and upgraded again,
//! each keeping its data directory, under load. The feature level rises only when the upgrade is finalized, and the last release is
//! rejected afterwards.

mod readiness;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_common::FEATURE_LEVEL;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_sdk::Client;

use crate::flights::load::Load;
use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness, rolling_restart, steady_load};

/// Part of both errors of a node that is too old for its cluster: the registry's rejection, and the one it exits with if it reads
/// the cluster's feature level first.
const TOO_OLD: &str = "a newer version";
/// The longest wait for that error.
const TOO_OLD_MAX: Duration = Duration::from_secs(30);

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The `weft` binary of the last release, which `cargo xtask e2e upgrade` builds.
    #[arg(long, value_name = "FILE")]
    previous: PathBuf,
    #[command(flatten)]
    frame: harness::Args<rolling_restart::Break>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let variables = [&SMALL_DATA_DIRS[..], &python_harness::LONG_STOP_TIMEOUT].concat();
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
    if level < FEATURE_LEVEL {
        readiness::check(&client, &nodes[0], directory).await.context("the report before the upgrade")?;
    }
    let load = Load::start(&nodes).await?;
    load.wait_for_progress().await?;

    // Every step replaces one version with the other, so requests must survive the shutdowns of both.
    let upgrade = async |report: &mut Report| {
        let steps = [("upgrade", None), ("rollback", Some(args.previous.as_path())), ("second_upgrade", None)];
        for (step, version) in steps {
            cluster.change_version(version);
            let stops = rolling_restart::restart(args.frame.how.is_some(), cluster).await.context(step)?;
            report.figure(&format!("{step}_stop_s"), stops);
            load.wait_for_progress().await?;
            require_level(&client, level).await.context(step)?;
        }
        weft(&["--server", &nodes[0], "cluster", "upgrade", "finalize"])?;
        require_level(&client, FEATURE_LEVEL).await.context("finalize")
    };
    steady_load::under_load(python, directory, "127.0.0.1", &nodes, report, upgrade).await?;

    report.figure("levels", [level, FEATURE_LEVEL].as_slice());
    if level < FEATURE_LEVEL {
        check_directory_is_refused(cluster, &args.previous).await?;
        check_too_old(cluster, &args.previous).await?;
    }
    load.stop(report).await
}

async fn require_level(client: &Client, level: u32) -> Result<()> {
    let found = client.cluster().status().await?.feature_level;
    ensure!(found == level, "the cluster runs at feature level {found} instead of {level}");
    Ok(())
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
