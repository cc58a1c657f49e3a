//! Stages that depend on an optional tool, and are reported as skipped without it.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::child::SKIPPED_PREFIX;
use crate::commands::{in_ci, root, run, target_directory};
use crate::release;

/// Checks the GitHub workflows with actionlint.
pub(super) fn workflows() -> Result<()> {
    let actionlint = match find_actionlint() {
        Ok(actionlint) => actionlint,
        Err(error) => return skip(&format!("{error:#}")),
    };
    let directory = root().join(".github/workflows");
    let entries = std::fs::read_dir(&directory).with_context(|| format!("list {}", directory.display()))?;
    let files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    run(Command::new(actionlint).args(files).current_dir(root()))
}

/// Finds actionlint. In CI, installs it into the target directory if micromamba is available.
fn find_actionlint() -> Result<PathBuf> {
    if release::is_installed("actionlint") {
        return Ok("actionlint".into());
    }
    let prefix = target_directory().join("actionlint");
    let installed = prefix.join("bin/actionlint");
    if !installed.exists() {
        ensure!(in_ci() && release::is_installed("micromamba"), "actionlint is not installed");
        let mut install = Command::new("micromamba");
        install.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]).arg(prefix);
        run(install.arg("actionlint")).context("install actionlint")?;
    }
    Ok(installed)
}

/// Builds the manual with mdBook.
pub(super) fn book() -> Result<()> {
    if !release::is_installed("mdbook") {
        return skip("mdbook is not installed; run `cargo install mdbook`");
    }
    let output = Command::new("mdbook").args(["build", "docs"]).current_dir(root()).output().context("start mdbook")?;
    // mdBook exits with 0 even if an included file is missing, or if it mistakes text for HTML.
    let log = String::from_utf8_lossy(&output.stderr);
    let has_problems = log.contains("ERROR") || log.contains("WARN");
    ensure!(output.status.success() && !has_problems, "mdbook failed with {}: {log}", output.status);
    Ok(())
}

/// Verifies the Debian package with the tools of the systems that install it.
pub(super) fn package() -> Result<()> {
    match ["dpkg-deb", "systemd-analyze"].into_iter().find(|tool| !release::is_installed(tool)) {
        Some(missing) => skip(&format!("{missing} is not installed")),
        None => release::verify_package(),
    }
}

pub(super) fn skip(reason: &str) -> Result<()> {
    println!("{SKIPPED_PREFIX}{reason}");
    Ok(())
}
