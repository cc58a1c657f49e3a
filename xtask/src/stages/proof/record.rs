//! The record of the stages that have passed.
//!
//! A stage that passes leaves an empty file, named after the hash of its inputs, in the user's cache directory. The record
//! therefore survives `cargo clean`, and holds for every branch and checkout with the same inputs. A failure writes its
//! reason to that file.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::stages::inputs::TreeSnapshot;
use crate::stages::stage::Stage;
use crate::stages::summary::Outcome;
use crate::stages::workspace::Workspace;

const HASH_DIGITS: usize = 64;

pub(super) fn cache_directory() -> Result<PathBuf> {
    let configured = std::env::var_os("XDG_CACHE_HOME").filter(|directory| !directory.is_empty()).map(PathBuf::from);
    let cache = configured.or_else(|| Some(std::env::home_dir()?.join(".cache")));
    Ok(cache.context("there is no directory for the record of passed stages; set XDG_CACHE_HOME")?.join("weft-proof"))
}

/// The stages that have passed, by the hash of their inputs.
pub(super) struct PassRecord {
    workspace: Workspace,
    directory: PathBuf,
}

impl PassRecord {
    pub(super) fn open(workspace: Workspace, directory: PathBuf) -> Result<PassRecord> {
        fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
        Ok(PassRecord { workspace, directory })
    }

    fn file(&self, tree: &TreeSnapshot, stage: &Stage) -> Option<PathBuf> {
        Some(self.directory.join(tree.hash(&self.workspace, stage)?))
    }

    pub(super) fn has_passed(&self, tree: &TreeSnapshot, stage: &Stage) -> bool {
        self.file(tree, stage).and_then(|file| fs::read(file).ok()).is_some_and(|failure| failure.is_empty())
    }

    /// Records a pass or a failure, in place of any earlier result.
    pub(super) fn update(
        &self,
        stage: &Stage,
        outcome: &Outcome,
        at_start: &TreeSnapshot,
        now: &TreeSnapshot,
    ) -> Result<()> {
        // If an input changed during the run, the stage may have seen either version.
        let Some(file) = self.file(at_start, stage).filter(|file| Some(file) == self.file(now, stage).as_ref()) else {
            return Ok(());
        };
        match outcome {
            Outcome::Passed => fs::write(&file, ""),
            Outcome::Failed(reason) => fs::write(&file, format!("{reason}\n")),
            _ => Ok(()),
        }
        .with_context(|| format!("update {}", file.display()))
    }

    /// Returns one line for each stage that has passed on the code in `tree`: the hash of its inputs, and its name.
    pub(super) fn export(&self, tree: &TreeSnapshot, stages: &[Stage]) -> String {
        let passed = stages.iter().filter(|stage| self.has_passed(tree, stage));
        passed.filter_map(|stage| Some(format!("{}  {}\n", tree.hash(&self.workspace, stage)?, stage.name))).collect()
    }

    /// Records the passes in the output of [`Self::export`], except for stages that failed here. Records nothing if a line is invalid.
    pub(super) fn import(&self, text: &str) -> Result<()> {
        let mut hashes = Vec::new();
        for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
            let Some(hash) = line.split_whitespace().next() else { continue };
            let is_hash = hash.len() == HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit());
            ensure!(is_hash, "line {number} does not start with a SHA-256 hash; create the file with --export");
            hashes.push(hash.to_ascii_lowercase());
        }
        for file in hashes.into_iter().map(|hash| self.directory.join(hash)).filter(|file| !file.exists()) {
            fs::write(&file, "").with_context(|| format!("create {}", file.display()))?;
        }
        Ok(())
    }

    /// Lists the stages that have not passed on the code in `tree`.
    pub(super) fn report(&self, tree: &TreeSnapshot, stages: &[Stage]) -> String {
        let checks = stages.iter().filter(|stage| stage.inputs.is_some());
        let total = checks.clone().count();
        let open: Vec<String> =
            checks.filter(|stage| !self.has_passed(tree, stage)).map(|stage| format!("  {}\n", stage.name)).collect();
        match open.len() {
            0 => format!("\nall {total} stages of proof have passed on the current code\n"),
            count => {
                format!("\n{count} of {total} stages of proof have not passed on the current code:\n{}", open.concat())
            }
        }
    }
}
