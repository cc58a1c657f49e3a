//! Which stages have passed for the candidate, given the files in the working tree.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use super::plan::RELEASE;
use super::record::{ProofRecord, StageRun};
use crate::stages::inputs::TreeSnapshot;
use crate::stages::stage::Stage;
use crate::stages::summary::{Outcome, StageResult};
use crate::stages::workspace::Workspace;

/// The record, and what is needed to hash a stage's inputs.
pub(super) struct ProofProgress {
    pub(super) workspace: Workspace,
    pub(super) record: ProofRecord,
    /// A file beside the distribution binary, with the hash of its inputs. Every build of that binary deletes it.
    pub(super) distribution_stamp: PathBuf,
}

impl ProofProgress {
    pub(super) fn hash(&self, tree: &TreeSnapshot, stage: &Stage) -> Option<String> {
        tree.hash(&self.workspace, stage, self.record.candidate().unwrap_or_default())
    }

    pub(super) fn pass(&self, tree: &TreeSnapshot, stage: &Stage) -> Option<&StageRun> {
        self.record.pass(&self.hash(tree, stage)?)
    }

    /// Records a pass or a failure.
    pub(super) fn update(
        &mut self,
        stage: &Stage,
        result: &StageResult,
        at_start: &TreeSnapshot,
        now: &TreeSnapshot,
    ) -> Result<()> {
        let passed = match result.outcome {
            Outcome::Passed => true,
            Outcome::Failed(_) => false,
            Outcome::Skipped(_) | Outcome::Postponed => return Ok(()),
        };
        // If an input changed during the run, the stage may have seen either version.
        let Some(hash) = self.hash(at_start, stage).filter(|hash| Some(hash) == self.hash(now, stage).as_ref()) else {
            return Ok(());
        };
        if passed && stage.name == RELEASE {
            fs::write(&self.distribution_stamp, &hash).context("mark the distribution binary")?;
        }

        let suffix = if at_start.uncommitted.is_empty() { "" } else { "-dirty" };
        let commit = format!("{:.8}{suffix}", at_start.commit);
        self.record.add(StageRun { hash, passed, seconds: result.elapsed.as_secs(), commit, stage: stage.name.clone() })
    }

    /// Removes the build of the distribution binary from all prerequisites if that binary is up to date. Cargo would repeat the
    /// link-time optimisation after any commit, because the binary contains the commit's hash.
    pub(super) fn reuse_distribution(&self, tree: &TreeSnapshot, stages: &mut [Stage]) {
        let Ok(built) = fs::read_to_string(&self.distribution_stamp) else { return };
        let pass = stages.iter().find(|stage| stage.name == RELEASE).and_then(|stage| self.pass(tree, stage));
        if pass.is_some_and(|pass| pass.hash == built) {
            stages.iter_mut().for_each(|stage| stage.needs.retain(|name| *name != RELEASE));
        }
    }

    /// Puts prerequisites first, and then the stages that are likely to reveal a failure soonest.
    pub(super) fn prioritise(&self, stages: &mut [Stage]) {
        let prerequisites: Vec<&str> = stages.iter().flat_map(Stage::prerequisites).collect();
        stages.sort_by_cached_key(|stage| {
            (!prerequisites.contains(&stage.name.as_str())).then(|| self.record.seconds_per_failure(&stage.name))
        });
    }

    /// Lists the stages that have passed, with the commit and the duration of each, and then the others.
    pub(super) fn report(&self, tree: &TreeSnapshot, stages: &[Stage]) -> String {
        let mut passed = Vec::new();
        let mut open = Vec::new();
        for stage in stages.iter().filter(|stage| stage.inputs.is_some()) {
            match self.pass(tree, stage) {
                Some(run) => passed.push(format!("  {:14} {:>5} s  {}\n", run.commit, run.seconds, stage.name)),
                None => open.push(format!("  {}\n", stage.name)),
            }
        }

        let total = passed.len() + open.len();
        let candidate = self.record.candidate().unwrap_or(&tree.commit);
        let mut text = format!("\n{} of {total} stages have passed for candidate {candidate:.8}\n", passed.len());
        text += &passed.concat();
        if !open.is_empty() {
            text += &format!("not passed:\n{}", open.concat());
        }
        text
    }
}
