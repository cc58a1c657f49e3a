//! The binaries of the releases in `compat/releases`, each built once from its own commit.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::commands::{cargo_command, output, root, run, target_directory};

/// Returns the `weft` binary of every release, oldest first. Those that are not in the target directory yet are built.
///
/// # Errors
/// Git lacks a commit, as in a shallow clone, or a build fails.
pub(crate) fn previous_all() -> Result<Vec<PathBuf>> {
    let mut releases = Vec::new();
    for entry in fs::read_dir(root().join("compat/releases")).context("list compat/releases")? {
        let entry = entry?;
        let number: u32 = entry.file_name().to_string_lossy().parse().context("parse a release number")?;
        releases.push((number, fs::read_to_string(entry.path().join("commit.txt")).context("read commit.txt")?));
    }
    ensure!(!releases.is_empty(), "compat/releases is empty");
    releases.sort();
    let binaries = releases.iter().map(|(_, commit)| binary_of(commit.trim())).collect::<Result<_>>()?;
    // The releases share their dependencies until all are built.
    let objects = target_directory().join("previous/target");
    if objects.exists() {
        fs::remove_dir_all(&objects).with_context(|| format!("remove {}", objects.display()))?;
    }
    Ok(binaries)
}

/// Returns the `weft` binary of a commit, given by its full hash.
pub(crate) fn binary_of(commit: &str) -> Result<PathBuf> {
    let directory = target_directory().join("previous");
    let weft = directory.join(format!("weft-{commit}"));
    if weft.exists() {
        return Ok(weft);
    }
    println!("building weft {commit}");
    let objects = directory.join("target");
    with_checkout(commit, |source| {
        let mut cargo = cargo_command(&["build", "--quiet", "--locked", "--bin", "weft"]);
        cargo.current_dir(source).env("CARGO_TARGET_DIR", &objects);
        // One codegen unit takes less CPU time. Keep the optimisation level: without it, a node is too slow for the upgrade check.
        cargo.env("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1");
        run(cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0"))
    })?;
    fs::rename(objects.join("debug/weft"), &weft).context("keep the binary")?;
    Ok(weft)
}

/// Calls `work` with a temporary checkout of a commit.
pub(crate) fn with_checkout(commit: &str, work: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let source = target_directory().join("previous/source");
    if source.exists() {
        fs::remove_dir_all(&source).with_context(|| format!("remove {}", source.display()))?;
    }
    let worktree = source.to_str().context("the path of the target directory is not UTF-8")?;
    // Forced, because Git may remember a worktree that was deleted with the target directory.
    output("git", &["worktree", "add", "--force", "--detach", worktree, commit])?;
    let result = work(&source);
    output("git", &["worktree", "remove", "--force", worktree])?;
    result
}
