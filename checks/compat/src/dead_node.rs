//! A migration that waits for a lost node, n3, until an operator removes it.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::node::{Sandbox, wait_until};
use crate::recorded_clusters::DEAD_NODE;
use crate::release::Release;

const REMEDY: &str = "weft cluster remove";
const AUDIT_TOPIC: &str = "audit";

/// Starts the two survivors, checks that they wait and name the remedy, and applies it. They have the feature level of `release`.
pub(crate) fn remove(cluster: &mut Cluster, binary: &Path, release: Release) -> Result<()> {
    cluster.start(0, binary)?;
    cluster.start(1, binary)?;
    let node = cluster.node(0);
    node.wait_until_logged("waits for n3:")?;
    ensure!(node.log()?.contains(REMEDY), "the log lacks the remedy");

    ensure!(node.require_ready().is_err(), "a node is ready although the feature level cannot rise");
    cluster.require_level(release.feature_level())?;
    node.cli(&["cluster", "members"])?;
    // The error of a client is not that of an old cluster, which it would never retry.
    let error = node.cli(&["topic", "list"]).err().context("a node serves clients before the migration")?;
    ensure!(error.to_string().contains(REMEDY), "a client's error lacks the remedy: {error:#}");

    node.cli(&["cluster", "remove", "n3"])?;
    cluster.wait_until_healthy()
}

/// Checks that the tasks which change the registry at startup outlast the migration, which rejects their commands.
pub(crate) fn check_startup_tasks(binary: &Path) -> Result<()> {
    let sandbox = Sandbox::empty(binary)?;
    let token_file = sandbox.path("token");
    fs::write(&token_file, sandbox.run(sandbox.command().args(["token", "generate"]))?)?;
    let mut cluster = DEAD_NODE.unpack(binary)?;
    cluster.set("access.admin_token_file", &token_file.to_string_lossy());
    cluster.set("access.audit_topic", AUDIT_TOPIC);
    remove(&mut cluster, binary, DEAD_NODE.release)?;

    let node = cluster.node(0);
    let tokens = Value::from(node.cli(&["token", "list"])?);
    ensure!(tokens[0][0]["principal"] == "admin", "the administrator's token is missing: {tokens}");
    wait_until(|| {
        let records = Value::from(node.cli(&["subscribe", AUDIT_TOPIC, "--from", "earliest", "--until-end"])?);
        ensure!(records.to_string().contains("remove node"), "the removal is not in the audit log: {records}");
        Ok(())
    })
}
