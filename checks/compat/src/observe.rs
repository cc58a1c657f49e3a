//! The observations that need a running node. `record` makes them with a release's binary, and `check` with the current one.

use std::path::Path;

use anyhow::Result;

use crate::archive;
use crate::facts::{Facts, json_fields, json_values};
use crate::node::{Node, Sandbox};
use crate::release::{self, Release};
use crate::scenario::Scenario;

/// What a client sees after the release's data directory is opened.
pub(crate) fn opened_data(binary: &Path, release: Release, scenario: &Scenario) -> Result<Facts> {
    let sandbox = Sandbox::new(binary)?;
    archive::unpack(&release.path(release::DATA), &sandbox.path("data"))?;
    let node = Node::start(&sandbox, release)?;
    scenario.run(&["restored", "stored"], &node, json_values)
}

/// What a client sees after the release's backup is restored into an empty cluster.
pub(crate) fn restored_backup(binary: &Path, release: Release, scenario: &Scenario) -> Result<Facts> {
    let sandbox = Sandbox::new(binary)?;
    archive::unpack(&release.path(release::BACKUP), &sandbox.path("backup"))?;
    let node = Node::start(&sandbox, release)?;
    node.cli(&["backup", "restore", "--from", "backup"])?;
    scenario.run(&["restored", "backup"], &node, json_values)
}

/// Runs all commands of the scenario against an empty node, and returns the fields of their output.
pub(crate) fn scenario_fields(node: &Node, scenario: &Scenario) -> Result<Facts> {
    scenario.run(&["checkpointed", "journaled", "restored", "stored", "backup", "fields"], node, json_fields)
}
