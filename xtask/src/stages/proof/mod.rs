//! `cargo xtask proof`: runs the long checks that have not passed on the current code.
//!
//! A stage that passes leaves an empty file, named after the hash of its inputs, in the user's cache directory. The record
//! therefore survives `cargo clean`, and holds for every branch and checkout with the same inputs.

mod modules;
mod plan;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};

use super::RunArgs;
use super::inputs::TreeSnapshot;
use super::stage::{self, Stage};
use super::summary::Outcome;
use super::workspace::Workspace;

/// The exit status of a run in which nothing failed, but `--minutes` left stages unfinished.
const EXIT_OUT_OF_TIME: u8 = 3;

/// Options of `cargo xtask proof`.
#[derive(clap::Args)]
pub(crate) struct ProofArgs {
    #[command(flatten)]
    run: RunArgs,
    /// Stop after this many minutes, with exit status 3 if stages remain. The next run continues with them.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// Also run the stages that have already passed on the current code.
    #[arg(long)]
    again: bool,
    /// The first of the consecutive simulator seeds.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    first_seed: u64,
    /// Run simulator seeds for this many minutes.
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    seed_minutes: u32,
}

/// Runs the selected stages that have not passed, and lists all that still have not.
pub(crate) fn run(args: &ProofArgs) -> Result<ExitCode> {
    let workspace = Workspace::load()?;
    let all = plan::stages(args.first_seed, args.seed_minutes)?;
    let record = PassRecord::open(workspace, cache_directory()?)?;
    let at_start = TreeSnapshot::take()?;

    let selected = stage::select(all.clone(), &args.run.only, &args.run.exclude)?;
    let stages = stage::with_prerequisites(selected, |stage| {
        let is_open = stage.inputs.is_some() && (args.again || !record.has_passed(&at_start, stage));
        is_open && stage.is_selected(&args.run.only, &args.run.exclude)
    });
    if args.run.list {
        stages.iter().for_each(|stage| println!("{}", stage.name));
        return Ok(ExitCode::SUCCESS);
    }

    let time = args.minutes.map(|minutes| Duration::from_secs(u64::from(minutes) * 60));
    let summary = super::execute(&stages, &args.run, time, |stage, outcome| {
        record.update(stage, outcome, &at_start, &TreeSnapshot::take()?)
    })?;
    print!("{summary}");
    print!("{}", record.report(&TreeSnapshot::take()?, &all));
    Ok(match (summary.has_failures(), summary.ran_out_of_time()) {
        (true, _) => ExitCode::FAILURE,
        (false, true) => ExitCode::from(EXIT_OUT_OF_TIME),
        (false, false) => ExitCode::SUCCESS,
    })
}

fn cache_directory() -> Result<PathBuf> {
    let configured = std::env::var_os("XDG_CACHE_HOME").filter(|directory| !directory.is_empty()).map(PathBuf::from);
    let cache = configured.or_else(|| Some(std::env::home_dir()?.join(".cache")));
    Ok(cache.context("there is no directory for the record of passed stages; set XDG_CACHE_HOME")?.join("weft-proof"))
}

/// The stages that have passed, by the hash of their inputs.
struct PassRecord {
    workspace: Workspace,
    directory: PathBuf,
}

impl PassRecord {
    fn open(workspace: Workspace, directory: PathBuf) -> Result<PassRecord> {
        fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
        Ok(PassRecord { workspace, directory })
    }

    fn file(&self, tree: &TreeSnapshot, stage: &Stage) -> Option<PathBuf> {
        Some(self.directory.join(tree.hash(&self.workspace, stage)?))
    }

    fn has_passed(&self, tree: &TreeSnapshot, stage: &Stage) -> bool {
        self.file(tree, stage).is_some_and(|file| file.exists())
    }

    /// Records a pass, or withdraws an earlier one after a failure.
    fn update(&self, stage: &Stage, outcome: &Outcome, at_start: &TreeSnapshot, now: &TreeSnapshot) -> Result<()> {
        // If an input changed during the run, the stage may have seen either version.
        let Some(file) = self.file(at_start, stage).filter(|file| Some(file) == self.file(now, stage).as_ref()) else {
            return Ok(());
        };
        match outcome {
            Outcome::Passed => fs::write(&file, ""),
            Outcome::Failed(_) if file.exists() => fs::remove_file(&file),
            _ => Ok(()),
        }
        .with_context(|| format!("update {}", file.display()))
    }

    /// Lists the stages that have not passed on the code in `tree`.
    fn report(&self, tree: &TreeSnapshot, stages: &[Stage]) -> String {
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
