//! Programs of the machine: how they are run, and how a machine of the checks gets those that it lacks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

/// Whether this is a machine of the checks alone.
pub fn in_ci() -> bool {
    std::env::var("CI").as_deref() == Ok("true")
}

/// A folder of the target folder, for what checks install.
pub fn in_target(name: &str) -> Result<PathBuf> {
    let executable = std::env::current_exe().context("find this executable")?;
    let target = executable.parent().and_then(Path::parent).context("the executable is in a target folder")?;
    Ok(target.join(name))
}

/// Runs a program to its end, which has to be a good one.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status();
    let status = status.with_context(|| format!("start {:?}", command.get_program()))?;
    if !status.success() {
        bail!("{:?} {:?} ended with {status}", command.get_program(), command.get_args().collect::<Vec<_>>());
    }
    Ok(())
}

/// Fetches a package of Debian, without those that it depends on, and unpacks it into a folder.
pub fn unpack(package: &str, folder: &Path) -> Result<()> {
    let fetched = TempDir::with_prefix("weft-e2e-package-")?;
    let download = || run(Command::new("apt-get").args(["-q", "download", package]).current_dir(&fetched));
    download().or_else(|_| run(Command::new("apt-get").args(["-q", "update"])).and_then(|()| download()))?;
    let file = fs::read_dir(&fetched)?.next().context("apt-get has fetched nothing")??.path();
    run(Command::new("dpkg").arg("--extract").arg(file).arg(folder))
}
