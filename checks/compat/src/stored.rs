//! What each release stored: its data directory, its backup and its formats. No upgrade step excuses a difference.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use weft_common::address::redact_webhook;
use weft_common::{FEATURE_LEVEL, SERVING_LEVEL_MIN};

use crate::cluster::Cluster;
use crate::facts::{self, Facts, require_all};
use crate::node::Node;
use crate::release::{self, Release, repository};
use crate::takeover::take_over;
use crate::{archive, descriptors};

pub(crate) const DATA_QUERIES: [&str; 2] = ["restored", "stored"];

pub(crate) fn check_data(binary: &Path, release: Release) -> Result<()> {
    let scenario = release.scenario()?;
    let expected = facts::read(&release.path(release::DATA_EXPECTED))?.into_iter().map(as_shown).collect();
    let cluster = Cluster::open(binary, &[release.path(release::DATA)])?;
    check_opened(cluster, binary, release, |node| require_all(&expected, &scenario.run(&DATA_QUERIES, node)?))
}

/// A group's description hides the path of its webhook. The lines of `handler list` compare the whole URL.
fn as_shown(fact: String) -> String {
    match fact.strip_suffix('"').and_then(|fact| fact.split_once(".handler = \"")) {
        Some((name, url)) if name.starts_with("group list") => format!("{name}.handler = \"{}\"", redact_webhook(url)),
        _ => fact,
    }
}

/// Checks a cluster that `binary` has just opened, and that ran at the feature level of `release`. `verify` must pass at once, and
/// again after finalizing and a crash.
pub(crate) fn check_opened(
    mut cluster: Cluster,
    binary: &Path,
    release: Release,
    verify: impl Fn(&Node) -> Result<()>,
) -> Result<()> {
    cluster.require_level(release.feature_level().max(SERVING_LEVEL_MIN))?;
    verify(cluster.node(0))?;

    cluster.node(0).cli(&["cluster", "upgrade", "finalize"])?;
    cluster.crash_and_restart(binary).context("restart after finalizing")?;
    cluster.require_level(FEATURE_LEVEL)?;
    // Leaders serve the queries, and the last node of a recording has the shortest logs.
    let last = cluster.running().last().context("no node is running")?;
    cluster.transfer_shards(last.name)?;
    verify(last).context("after finalizing")
}

pub(crate) fn check_backup(binary: &Path, release: Release) -> Result<()> {
    require_all(&expected_after_restore(release)?, &restored_backup(binary, release)?)
}

/// What a client sees after the release's backup is restored into an empty cluster.
pub(crate) fn restored_backup(binary: &Path, release: Release) -> Result<Facts> {
    let cluster = Cluster::bootstrap(binary, 1)?;
    let node = cluster.node(0);
    archive::unpack(&release.path(release::BACKUP), &node.sandbox.path("backup"))?;
    take_over(node, &["backup", "restore", "--from", "backup"])?;
    release.scenario()?.run(&["restored", "backup"], node)
}

/// Release 3 lost the routes of HTTP services in a restore, and so recorded an incomplete export. The services must instead equal those
/// of the cluster that was backed up. Its delayed event is stored only after the restore, so it gets an offset of the new history.
/// Release 6 did not restore a Thrift service without settings, which is now created to keep its mode.
fn expected_after_restore(release: Release) -> Result<Facts> {
    let is_services = |line: &String| line.starts_with("export services | ");
    let mut expected = facts::read(&release.path(release::BACKUP_EXPECTED))?;
    if release.0 == 3 {
        expected.retain(|line| !is_services(line) && line != "subscribe alarms | [0].offset = 0");
        expected.extend(facts::read(&release.path(release::DATA_EXPECTED))?.into_iter().filter(is_services));
    }
    if release.0 == 6 {
        expected.remove("export services | [0].services = 9 items");
        expected.insert("export services | [0].services[9].name = \"thrift:Hive\"".into());
        expected.insert("export services | [0].services = 10 items".into());
    }
    Ok(expected)
}

/// Checks that no stored message has changed, and that no golden file was rewritten.
pub(crate) fn check_formats(release: Release) -> Result<()> {
    let released = descriptors::formats(&fs::read(release.path(release::DESCRIPTORS))?)?;
    require_all(&released, &descriptors::formats(&descriptors::compile(&repository())?)?)?;
    // Release 1 has no golden files.
    if release.0 > 1 {
        require_all(&facts::read(&release.path(release::GOLDEN_BYTES))?, &golden_bytes(&repository())?)?;
    }
    Ok(())
}

/// The bytes that a checkout's own tests pin.
pub(crate) fn golden_bytes(source: &Path) -> Result<Facts> {
    let mut facts = Facts::new();
    for entry in fs::read_dir(source.join("checks/fuzz/golden"))? {
        let entry = entry?;
        let hex = fs::read_to_string(entry.path())?.replace('\n', "");
        facts.insert(format!("{} = {hex}", entry.file_name().display()));
    }
    Ok(facts)
}
