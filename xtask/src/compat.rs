//! The commands of the compatibility gate that need released binaries: recording, and the upgrade paths.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::commands::{dev_binary, output, root, run};
use crate::release::{binary_of, released_commits, with_checkout};
use crate::stages::build;

/// The SDKs that list their own APIs. The gate lists that of Rust.
const LANGUAGES: [&str; 4] = ["python", "typescript", "go", "java"];
/// The first release whose binary the upgrade paths and the recorded clusters use.
pub(crate) const OLDEST_BINARY: usize = 3;

/// Builds `revision`, records its data in a new directory of `checks/compat/releases`, and replaces `checks/compat/interfaces`.
pub(crate) fn add_release(revision: &str) -> Result<()> {
    let commit = output("git", &["rev-parse", "--verify", &format!("{revision}^{{commit}}")])?;
    let commit = commit.trim();
    let binary = binary_of(commit)?;
    build::binaries()?;
    with_checkout(commit, |source| {
        let mut record = Command::new(dev_binary("weft-compat"));
        run(record.args(["record", "--commit", commit]).arg("--binary").arg(&binary).arg("--source").arg(source))?;
        LANGUAGES.into_iter().try_for_each(|language| record_api(language, source))
    })
}

/// Lists an SDK in the checkout `source` with this repository's tools.
fn record_api(language: &str, source: &Path) -> Result<()> {
    let script = root().join("sdk").join(language).join("ci.sh");
    let listed = Command::new(&script).arg("api").arg(source).stderr(Stdio::inherit()).output();
    let listed = listed.with_context(|| format!("start {}", script.display()))?;
    ensure!(listed.status.success() && !listed.stdout.is_empty(), "cannot list the API of the {language} SDK");
    Ok(fs::write(root().join(format!("checks/compat/interfaces/api-{language}.txt")), listed.stdout)?)
}

/// Records the clusters that are missing from `checks/compat/clusters`.
pub(crate) fn record_clusters() -> Result<()> {
    build::binaries()?;
    run(Command::new(dev_binary("weft-compat")).arg("record-clusters").args(binaries_from(OLDEST_BINARY)?))
}

/// Checks the upgrade paths from the release with the number `first`, and from all later ones.
pub(crate) fn upgrade_paths(first: usize, rest: &[String]) -> Result<()> {
    run(Command::new(dev_binary("weft-compat")).arg("upgrade-paths").args(binaries_from(first)?).args(rest))
}

/// Returns `NUMBER=FILE` for each release from `first` on. Builds the binaries that are not cached.
fn binaries_from(first: usize) -> Result<Vec<OsString>> {
    let mut arguments = Vec::new();
    for (number, commit) in (1..).zip(released_commits()?).skip(first - 1) {
        let mut argument = OsString::from(format!("{number}="));
        argument.push(binary_of(&commit)?);
        arguments.push(argument);
    }
    Ok(arguments)
}
