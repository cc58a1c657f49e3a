//! Rolling upgrades that are refused. The new node must name the remedy and change nothing, and the remedy must work.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use weft_common::SERVING_LEVEL_MIN;

use crate::cluster::Cluster;
use crate::facts::{Facts, require_all};
use crate::node::Node;
use crate::recorded_clusters;
use crate::release::Release;

/// The node that gets the new binary first.
const UPGRADED: usize = 2;
/// Its steps work at every feature level that has a running cluster here.
const SCENARIO_RELEASE: Release = Release(3);

/// A cluster that `old` has created runs `last`, and was never finalized.
pub(crate) fn check_unfinalized(binary: &Path, old: &Path, last: &Path) -> Result<()> {
    let mut cluster = create(old)?;
    cluster.crash_and_restart(last)?;
    let expected = refuse(&mut cluster, binary, last, |node| {
        let status = node.wait_for_exit()?;
        let log = node.log()?;
        ensure!(status.code() == Some(1), "the new node exited with {status}:\n{log}");
        ensure!(log.contains("weft cluster upgrade finalize"), "the new node does not name the remedy:\n{log}");
        Ok(())
    })?;

    // An operator who has installed the new package has only its CLI.
    cluster.node(0).cli_of(binary, &["cluster", "upgrade", "finalize"])?;
    cluster.roll(binary).context("roll after finalizing")?;
    cluster.require_level(SERVING_LEVEL_MIN)?;
    require_all(&expected, &query(cluster.node(UPGRADED))?)
}

/// A cluster still runs `old`, whose links the new binary rejects.
pub(crate) fn check_running(binary: &Path, old: &Path, last: &Path) -> Result<()> {
    let mut cluster = create(old)?;
    let expected = refuse(&mut cluster, binary, old, |node| {
        node.wait_until_logged("0.6")?;
        ensure!(node.require_ready().is_err(), "the new node is ready");
        Ok(())
    })?;

    cluster.crash_and_restart(binary).context("start all nodes with the new binary")?;
    cluster.require_level(SERVING_LEVEL_MIN)?;
    require_all(&expected, &query(cluster.node(UPGRADED))?)?;
    cluster.roll(last).context("roll back")?;
    require_all(&expected, &query(cluster.node(UPGRADED))?).context("after a rollback")
}

/// The commands that prepare an upgrade work against a cluster that runs `old`. Other commands name the remedy.
pub(crate) fn check_commands(binary: &Path, old: &Path) -> Result<()> {
    let mut cluster = Cluster::bootstrap(old, 3)?;
    let level = cluster.node(0).feature_level()?;
    cluster.kill(2);
    let node = cluster.node(0);
    let cli = |arguments: &[&str]| node.cli_of(binary, arguments)?.pop().context("the command printed nothing");

    node.wait_until(|| {
        let members = cli(&["cluster", "members"])?;
        ensure!(members[2]["state"] == "down", "the killed node is not listed as down: {members}");
        Ok(())
    })?;
    for command in [&["cluster", "status"][..], &["cluster", "upgrade", "status"], &["cluster", "upgrade", "finalize"]]
    {
        let output = cli(command)?;
        ensure!(output["feature_level"] == level, "{command:?} reports another level than {level}: {output}");
    }
    cli(&["cluster", "remove", "n3"])?;

    let error = cli(&["topic", "list"]).err().context("another command accepts the old cluster")?;
    ensure!(error.to_string().contains("weft cluster upgrade finalize"), "the error lacks the remedy: {error:#}");
    Ok(())
}

fn create(old: &Path) -> Result<Cluster> {
    let cluster = Cluster::bootstrap(old, 3)?;
    recorded_clusters::scenario(SCENARIO_RELEASE)?.run(&["first"], cluster.node(0))?;
    Ok(cluster)
}

fn query(node: &Node) -> Result<Facts> {
    recorded_clusters::scenario(SCENARIO_RELEASE)?.run(&["queries"], node)
}

/// Returns the magic and the version of a `FORMAT` file. The rest changes with every start.
fn read_format(file: &Path) -> Result<[u8; 12]> {
    fs::read(file)?.first_chunk().copied().context("FORMAT is truncated")
}

/// Starts one node with `binary`, and lets `check_refusal` observe it. The other nodes must keep serving, and the node must then
/// return with `running`, the binary that it had. Returns the values that a client saw meanwhile.
fn refuse(
    cluster: &mut Cluster,
    binary: &Path,
    running: &Path,
    check_refusal: impl Fn(&Node) -> Result<()>,
) -> Result<Facts> {
    let level = cluster.node(0).feature_level()?;
    let format_file = cluster.node(UPGRADED).sandbox.path("data/FORMAT");
    cluster.stop(UPGRADED)?;
    let format = read_format(&format_file)?;

    cluster.start(UPGRADED, binary)?;
    check_refusal(cluster.node(UPGRADED))?;
    recorded_clusters::scenario(SCENARIO_RELEASE)?.run(&["second"], cluster.node(0)).context("on the other nodes")?;
    // Values that differ between two queries depend on the time.
    let expected = &query(cluster.node(0))? & &query(cluster.node(0))?;
    cluster.kill(UPGRADED);
    ensure!(read_format(&format_file)? == format, "the new node has changed the format of its data directory");

    cluster.start_all(running).context("return to the previous binary")?;
    cluster.require_level(level)?;
    cluster.transfer_shards(cluster.node(UPGRADED).name)?;
    require_all(&expected, &query(cluster.node(UPGRADED))?).context("after the return to the previous binary")?;
    Ok(expected)
}
