//! Writes a standby and its source, and takes a recorded standby into service.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::node::{Node, Process, wait_until};
use crate::scenario::Scenario;
use crate::takeover::take_over;

/// A topic that the scenario leaves empty, and does not query.
const MARKER_TOPIC: &str = "unconfirmed";

/// Mirrors the scenario's two sections one after the other, and archives both clusters after a `kill -9`.
pub(crate) fn record(binary: &Path, scenario: &Scenario, standby_archive: &Path, source_archive: &Path) -> Result<()> {
    let mut source = Cluster::bootstrap(binary, 1)?;
    let mut standby = Cluster::bootstrap(binary, 1)?;
    for section in ["first", "second"] {
        scenario.run(&[section], source.node(0))?;
        // The mirror of release 5 cannot follow a recreated topic.
        if section == "second" && standby.node(0).feature_level()? == 5 {
            standby.node(0).cli(&["topic", "delete", "recreated", "--yes"])?;
        }
        copy(source.node(0), standby.node(0), section)?;
    }

    source.kill(0);
    standby.kill(0);
    source.pack(0, source_archive)?;
    standby.pack(0, standby_archive)
}

/// Opens a standby without its source, and promotes it.
pub(crate) fn promote(binary: &Path, standby_archive: &Path) -> Result<Cluster> {
    let standby = open(binary, standby_archive)?;
    take_over(standby.node(0), &["mirror", "promote"])?;
    // The source never returns, so its fence would stay pending.
    standby.node(0).cli(&["mirror", "delete"])?;
    Ok(standby)
}

/// Opens a standby and its source, continues the mirror with a new event, and switches. Returns the standby.
pub(crate) fn switch(binary: &Path, standby_archive: &Path, source_archive: &Path) -> Result<Cluster> {
    let source = Cluster::open(binary, &[source_archive])?;
    let standby = open(binary, standby_archive)?;
    source.node(0).cli(&["publish", MARKER_TOPIC, "--data", "upgraded"])?;
    standby.node(0).cli(&["mirror", "switch", "--from", &source.node(0).client_address])?;
    require_markers(standby.node(0), &["first", "second", "upgraded"])?;
    Ok(standby)
}

/// A standby is not healthy while its mirror is stopped.
fn open(binary: &Path, archive: &Path) -> Result<Cluster> {
    let mut standby = Cluster::new(binary, 1)?;
    standby.unpack(0, archive)?;
    standby.start_until_ready(binary, 1)?;
    Ok(standby)
}

/// Runs the mirror until the standby has a complete cut with everything that the source has stored so far.
fn copy(source: &Node, standby: &Node, marker: &str) -> Result<()> {
    source.cli(&["publish", MARKER_TOPIC, "--data", marker])?;
    let log = standby.sandbox.path("mirror.log");
    let mut command = standby.sandbox.command();
    command.args(["mirror", "run", "--interval", "200ms"]);
    command.args(["--server", &standby.client_address, "--from", &source.client_address]);
    let _mirror = Process::spawn(&mut command, &log)?;

    // Readers of a standby see an event once its cut is complete.
    let copied = wait_until(|| {
        ensure!(markers(standby)?.last().is_some_and(|last| last == marker), "the standby lacks the last event");
        standby.cli(&["mirror", "status", "--check"]).map(drop)
    });
    copied.with_context(|| fs::read_to_string(&log).unwrap_or_default())
}

fn markers(node: &Node) -> Result<Vec<String>> {
    let events = node.cli(&["subscribe", MARKER_TOPIC, "--from", "earliest", "--until-end"])?;
    Ok(events.iter().filter_map(|event| event["data"].as_str().map(str::to_owned)).collect())
}

fn require_markers(node: &Node, expected: &[&str]) -> Result<()> {
    let found = markers(node)?;
    ensure!(found == expected, "the standby has the events {found:?} instead of {expected:?}");
    Ok(())
}
