//! Helpers that run external programs and install missing ones on CI machines.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

/// Returns whether this runs in CI, where checks may change the machine.
pub fn in_ci() -> bool {
    std::env::var("CI").as_deref() == Ok("true")
}

/// Returns the path of `name` in Cargo's target directory, where checks install their tools.
pub fn in_target(name: &str) -> Result<PathBuf> {
    let executable = std::env::current_exe().context("find this executable")?;
    let target = executable.parent().and_then(Path::parent).context("the executable is not in a target directory")?;
    Ok(target.join(name))
}

/// Runs a program to completion, and fails unless it exits successfully.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status();
    let status = status.with_context(|| format!("start {:?}", command.get_program()))?;
    if !status.success() {
        bail!("{:?} {:?} failed with {status}", command.get_program(), command.get_args().collect::<Vec<_>>());
    }
    Ok(())
}

/// Downloads a Debian package, without its dependencies, and extracts it into `directory`.
pub fn unpack(package: &str, directory: &Path) -> Result<()> {
    let fetched = TempDir::with_prefix("weft-e2e-package-")?;
    let download = || run(Command::new("apt-get").args(["-q", "download", package]).current_dir(&fetched));
    download().or_else(|_| run(Command::new("apt-get").args(["-q", "update"])).and_then(|()| download()))?;
    let file = fs::read_dir(&fetched)?.next().context("apt-get downloaded nothing")??.path();
    run(Command::new("dpkg").arg("--extract").arg(file).arg(directory))
}
