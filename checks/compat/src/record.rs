//! Records a release with its own binary and sources.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::release::{self, Release, gate_path};
use crate::scenario::Scenario;
use crate::{archive, descriptors, facts, interfaces, stored};

pub(crate) fn run(commit: &str, binary: &Path, source: &Path) -> Result<()> {
    let release = find_or_add(commit)?;
    let scenario = Scenario::read(&gate_path("scenario.txt"), release)?;
    fs::write(release.path(release::SCENARIO), scenario.to_text(release))?;
    fs::write(release.path(release::DESCRIPTORS), descriptors::compile(source)?)?;
    facts::write(&release.path(release::GOLDEN_BYTES), &stored::golden_bytes(source)?)?;

    record_data(binary, release, &scenario)?;
    facts::write_stable(&release.path(release::DATA_EXPECTED), || {
        scenario.run(&stored::DATA_QUERIES, Cluster::open(binary, &[release.path(release::DATA)])?.node(0))
    })?;
    facts::write_stable(&release.path(release::BACKUP_EXPECTED), || stored::restored_backup(binary, release))?;
    interfaces::record(binary, source, release)?;
    println!("Recorded {release}. Add the SDK's new functions to the files in checks/compat/interfaces/rust.");
    Ok(())
}

/// Returns the release of a commit. Only the last release can be recorded again, because it replaces the interfaces.
fn find_or_add(commit: &str) -> Result<Release> {
    let last = Release::last()?;
    for release in Release::all()? {
        if fs::read_to_string(release.path(release::COMMIT))?.trim() == commit {
            ensure!(release == last, "{commit} is {release}, and only the last release can be recorded again");
            return Ok(release);
        }
    }
    let release = Release(last.0 + 1);
    fs::create_dir(release.path(""))?;
    fs::write(release.path(release::COMMIT), format!("{commit}\n"))?;
    Ok(release)
}

fn record_data(binary: &Path, release: Release, scenario: &Scenario) -> Result<()> {
    let mut cluster = Cluster::bootstrap(binary, 1)?;
    scenario.run(&["checkpointed"], cluster.node(0))?;
    cluster.roll(binary)?;

    let node = cluster.node(0);
    scenario.run(&["journaled"], node)?;
    node.cli(&["backup", "create", "--to", "backup"])?;
    archive::pack(&node.sandbox.path("backup"), &release.path(release::BACKUP))?;
    cluster.kill(0);
    cluster.pack(0, &release.path(release::DATA))
}
