//! The version and the commit that the binary and its cluster report.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_e2e::cluster::{repository_file, weft};

/// `weft --version` and the cluster status show the same version, with the commit if the sources are a Git checkout.
pub(super) fn is_reported(node: &str) -> Result<()> {
    let reported: Value = serde_json::from_str(&weft(&["version", "--json"])?)?;
    let version = reported["version"].as_str().context("the version is missing")?;
    let commit = reported["commit"].as_str();
    ensure!(commit.is_some() || repository_file(".git").is_err(), "the commit is missing");
    let expected = commit.map_or_else(|| version.to_owned(), |commit| format!("{version}+{commit}"));
    for arguments in [&["--version"][..], &["--server", node, "cluster", "status"]] {
        let printed = weft(arguments)?;
        ensure!(printed.split_whitespace().any(|word| word == expected), "{arguments:?} lacks {expected}: {printed}");
    }
    Ok(())
}
