//! Records a release with its own binary and sources.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::facts::{Facts, json_fields};
use crate::node::{Node, Sandbox};
use crate::release::{self, Release};
use crate::scenario::{self, Scenario};
use crate::{archive, configuration, descriptors, endpoints, flags, kafka, observe, peer, sdk_api};

pub(crate) fn run(commit: &str, binary: &Path, source: &Path) -> Result<()> {
    let release = find_or_add(commit)?;
    scenario::serve_mock_instance()?;
    let scenario =
        Scenario::parse(&fs::read_to_string(release::repository().join("checks/compat/scenario.txt"))?, release)?;
    fs::write(release.path(release::SCENARIO), scenario.to_text(release))?;

    fs::copy(source.join("deploy/weft.toml"), release.path(release::CONFIGURATION))?;
    release.write_facts(release::KEYS, &configuration::keys(&release.read(release::CONFIGURATION)?)?)?;
    release.write_facts(release::FLAGS, &flags::list(&Sandbox::new(binary)?)?)?;
    fs::write(release.path(release::DESCRIPTORS), descriptors::compile(source)?)?;
    let golden = source.join(if release.0 <= 5 { "fuzz/golden" } else { peer::GOLDEN_DIRECTORY });
    if golden.exists() {
        release.write_facts(release::GOLDEN_BYTES, &peer::golden_bytes(&golden)?)?;
    }
    sdk_api::record(release, source)?;

    record_data(binary, release, &scenario)?;
    record_stable(release, [release::DATA_EXPECTED], || Ok([observe::opened_data(binary, release, &scenario)?]))?;
    if release.has_backup() {
        record_stable(release, [release::BACKUP_EXPECTED], || {
            Ok([observe::restored_backup(binary, release, &scenario)?])
        })?;
    }
    record_stable(release, [release::JSON_FIELDS, release::ROUTES, release::METRICS], || {
        let sandbox = Sandbox::new(binary)?;
        let node = Node::start(&sandbox, release)?;
        let facts =
            [observe::scenario_fields(&node, &scenario)?, endpoints::routes(&node)?, endpoints::metrics(&node)?];
        release.write_facts(release::PEER_MESSAGES, &peer::capture(&node)?)?;
        if release.has_kafka() {
            release.write_facts(release::KAFKA_VERSIONS, &kafka::api_versions(&node)?)?;
        }
        Ok(facts)
    })?;
    println!(
        "Recorded release {0}. Add the SDK's new functions to the Rust files in checks/compat/releases/{0}.",
        release.0
    );
    Ok(())
}

/// Returns the release of a commit. A new release starts with the SDK program of the one before it.
fn find_or_add(commit: &str) -> Result<Release> {
    let releases = Release::all()?;
    for release in &releases {
        if release.read(release::COMMIT)?.trim() == commit {
            return Ok(*release);
        }
    }
    let previous = *releases.last().context("checks/compat/releases is empty")?;
    let release = Release(previous.0 + 1);
    fs::create_dir(release.path(""))?;
    fs::write(release.path(release::COMMIT), format!("{commit}\n"))?;
    for file in [release::SDK_PROGRAM, release::SDK_SIGNATURES] {
        fs::copy(previous.path(file), release.path(file))?;
    }
    Ok(release)
}

fn record_data(binary: &Path, release: Release, scenario: &Scenario) -> Result<()> {
    let sandbox = Sandbox::new(binary)?;
    let node = Node::start(&sandbox, release)?;
    scenario.run(&["checkpointed"], &node, json_fields)?;
    node.stop()?;

    let node = Node::start(&sandbox, release)?;
    scenario.run(&["journaled"], &node, json_fields)?;
    if release.has_backup() {
        node.cli(&["backup", "create", "--to", "backup"])?;
        archive::pack(&sandbox.path("backup"), &release.path(release::BACKUP))?;
    }
    drop(node);
    archive::pack(&sandbox.path("data"), &release.path(release::DATA))
}

/// Observes twice and writes the lines that both runs have. This drops ports, random IDs and the current time.
fn record_stable<const N: usize>(
    release: Release,
    files: [&str; N],
    observe: impl Fn() -> Result<[Facts; N]>,
) -> Result<()> {
    let first = observe()?;
    let second = observe()?;
    for (index, file) in files.iter().enumerate() {
        release.write_facts(file, &(&first[index] & &second[index]))?;
    }
    Ok(())
}
