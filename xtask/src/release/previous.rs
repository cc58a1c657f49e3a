//! The binaries of the releases in `checks/compat/releases`, each built once from its own commit and then cached.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::commands::{cache_directory, cargo_command, output, root, run, target_directory};

/// Returns the commit of every release, oldest first.
pub(crate) fn released_commits() -> Result<Vec<String>> {
    let mut releases = Vec::new();
    for entry in fs::read_dir(root().join("checks/compat/releases")).context("list checks/compat/releases")? {
        let entry = entry?;
        let number: u32 = entry.file_name().to_string_lossy().parse().context("parse a release number")?;
        releases.push((number, fs::read_to_string(entry.path().join("commit.txt")).context("read commit.txt")?));
    }
    ensure!(!releases.is_empty(), "checks/compat/releases is empty");
    releases.sort();
    Ok(releases.into_iter().map(|(_, commit)| commit.trim().to_owned()).collect())
}

/// Returns the `weft` binary of a commit, given by its full hash.
///
/// # Errors
/// Git lacks the commit, as in a shallow clone, or the build fails.
pub(crate) fn binary_of(commit: &str) -> Result<PathBuf> {
    let directory = cache_directory()?.join("releases");
    let weft = directory.join(format!("weft-{commit}-{}", std::env::consts::ARCH));
    if weft.exists() {
        return Ok(weft);
    }
    println!("building weft {commit}");
    // The releases share their compiled dependencies.
    let objects = target_directory().join("previous/target");
    with_checkout(commit, |source| {
        let mut cargo = cargo_command(&["build", "--quiet", "--locked", "--bin", "weft"]);
        cargo.current_dir(source).env("CARGO_TARGET_DIR", &objects);
        // One codegen unit takes less CPU time. Keep the optimisation level: without it, a node is too slow for the upgrade check.
        cargo.env("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1");
        run(cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0"))
    })?;

    // The cache can be on another file system, and an interrupted copy must not look like a binary.
    let partial = weft.with_extension("partial");
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    fs::copy(objects.join("debug/weft"), &partial).context("copy the binary to the cache")?;
    fs::rename(&partial, &weft).context("keep the binary")?;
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
