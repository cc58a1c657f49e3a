//! Disaster recovery with mirrors, between real processes.

mod access;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::{Cluster, command};
use weft_sdk::{Ack, Client};

use super::{BackupCommand, TIMEOUT};
use crate::harness;
use crate::report::Report;

/// Runs the check.
pub(crate) async fn run() -> Report {
    let mut report = harness::report("mirror", None::<()>);
    let outcomes =
        [Box::pin(access::check()).await.context("access"), Box::pin(reports_a_rollback()).await.context("divergence")];
    for error in outcomes.into_iter().filter_map(Result::err) {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(nodes: usize, shards: &str) -> Result<Cluster> {
    Cluster::start_with(nodes, &[("WEFT_RAFT__SHARDS", shards)]).await
}

async fn connect(cluster: &Cluster) -> Result<Client> {
    Ok(Client::builder().servers(cluster.addresses()).timeout(TIMEOUT).ignore_redirects().connect().await?)
}

/// Starts a `weft mirror` command that has a source.
fn mirror(source: &Cluster, standby: &Cluster, arguments: &[&str]) -> Result<BackupCommand> {
    let from = source.addresses().join(",");
    BackupCommand::start(&standby.addresses(), &[&["mirror"], arguments, &["--from", &from]].concat())
}

/// Waits until a cut that follows the call has been applied, which the next checkpoint proves.
async fn caught_up(process: &mut BackupCommand, standby: &Client) -> Result<()> {
    for _ in 0..2 {
        let since = Instant::now();
        let has_newer_cut = async || {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let elapsed = since.elapsed();
            let mirror = standby.cluster().status().await?.mirrors.pop().unwrap_or_default();
            Ok(mirror.checkpoint.is_some() && Duration::from_millis(mirror.lag_ms) < elapsed)
        };
        process.until("the mirror has caught up", has_newer_cut).await?;
    }
    if process.0.as_mut().context("it was started")?.try_wait()?.is_some() {
        BackupCommand(process.0.take()).json().context("the mirror has exited")?;
    }
    Ok(())
}

/// The source's disk is replaced by an older copy, so it assigns an offset twice.
async fn reports_a_rollback() -> Result<()> {
    let mut source = start(1, "2").await?;
    let standby = start(1, "2").await?;
    let client = connect(&source).await?;
    let publish = async || client.publish("orders", vec![weft_sdk::event("", "")], Ack::Committed).await?.remove(0);
    client.topics().create("orders", 1).await?;
    publish().await?;

    let data = source.data_dir(0);
    let snapshot = data.with_extension("snapshot");
    copy_directory(&mut source, &data, &snapshot).await?;
    publish().await?;
    caught_up(&mut mirror(&source, &standby, &["run", "--interval", "200ms"])?, &connect(&standby).await?).await?;
    copy_directory(&mut source, &snapshot, &data).await?;

    let status =
        |flags: &[&str]| BackupCommand::start(&standby.addresses(), &[&["mirror", "status"], flags].concat())?.json();
    let standby_client = connect(&standby).await?;
    let mirror_status = async || anyhow::Ok(standby_client.cluster().status().await?.mirrors.pop().unwrap_or_default());
    client.topics().create("others", 1).await?;
    for case in ["behind the standby", "at the same offset", "ahead"] {
        let earlier_ms = mirror_status().await?.round.unwrap_or_default().cut_ms;
        let mut process = mirror(&source, &standby, &["run", "--interval", "1m"])?;
        let has_new_round = async || Ok(mirror_status().await?.round.is_some_and(|round| round.cut_ms > earlier_ms));
        process.until("a round ends", has_new_round).await?;

        let reported = &status(&[])?["mirrors"][0];
        let has_diverged = reported["problem"].as_str().is_some_and(|problem| problem.contains("has diverged"));
        ensure!(has_diverged && reported["topics"][0]["state"] == "failing", "with the source {case}: {reported}");
        ensure!(
            reported["running"] == true && reported["topics_current"] == 1,
            "the other topic is not copied: {reported}"
        );
        ensure!(status(&["--check"]).is_err(), "the check passes with the source {case}");
        publish().await?;
    }

    let undecided = BackupCommand::start(&standby.addresses(), &["mirror", "promote", "--partial"])?.json();
    ensure!(undecided.is_err_and(|error| error.to_string().contains("--rehearsal")), "a promotion needs no purpose");
    let promoted =
        BackupCommand::start(&standby.addresses(), &["mirror", "promote", "--partial", "--takeover"])?.json()?;
    ensure!(promoted["missing_topics"][0] == "default/orders" && promoted["fence"] == "pending", "{promoted}");
    ensure!(status(&["--check"]).is_err(), "the check passes while the fence is pending");
    let mut process = mirror(&source, &standby, &["run"])?;
    process.until("the mirror exits", async || Ok(false)).await?;
    ensure!(status(&["--check"])?["mirrors"][0]["fence"] == "done", "the source is not fenced");

    let backups = source.data_dir(0).with_extension("backups");
    let backup =
        command()?.args(["--server", &source.addresses()[0], "backup", "create", "--to"]).arg(backups).output()?;
    ensure!(backup.status.code() == Some(3), "the backup of a fenced cluster is not incomplete: {backup:?}");
    Ok(())
}

/// Replaces `to` with a copy of `from` while the cluster's only node is down.
async fn copy_directory(cluster: &mut Cluster, from: &Path, to: &Path) -> Result<()> {
    cluster.terminate(0, TIMEOUT).await?;
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success(), "cannot copy {}", from.display());
    cluster.start_node(0)?;
    cluster.wait_healthy(TIMEOUT).await
}
