//! An encrypted backup, through the command line.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::Client;

use super::{BackupCommand, dataset, largest};

/// A published key from the tests of age.
const KEY: &str = "AGE-SECRET-KEY-1GQ9778VQXMMJVE8SK7J6VT8UJ4HDQAJUVSFCWCM02D8GEWQ72PVQ2Y5J33";

pub(super) async fn check(cluster: &Cluster) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-backup-").context("create a directory for backups")?;
    let root = directory.path().to_str().context("the path is not UTF-8")?;
    let (location, key_file) = (format!("{root}/backups"), format!("{root}/key"));
    std::fs::write(&key_file, KEY)?;
    let nodes = cluster.addresses();
    let run = |arguments: &[&str]| {
        BackupCommand::start(&nodes, &[&["backup"], arguments, &["--key-file", &key_file]].concat())?.json()
    };
    let client = Client::connect(nodes.clone()).await?;
    client.topics().create("secret", 1).await?;
    dataset::publish(&client, "secret", 0..100).await?;

    let create = ["create", "--to", &location, "--topic", "secret"];
    run(&create)?;
    ensure!(run(&create)?["written"] == 0, "the second backup does not reuse encrypted objects");
    let object = std::fs::read(largest(&directory.path().join("backups/events"))?)?;
    ensure!(object.starts_with(b"age-encryption.org/v1"), "an object is not encrypted");
    let refused = weft(&["backup", "list", "--from", &location]).err().context("no key is needed")?;
    ensure!(refused.to_string().contains("--key-file"), "the error does not name the key: {refused:#}");

    let restored = run(&["restore", "--from", &location, "--prefix", "decrypted."])?;
    ensure!(restored["events"] == 100, "events are missing: {restored}");
    Ok(())
}
