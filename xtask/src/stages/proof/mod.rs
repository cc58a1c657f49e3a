//! `cargo xtask proof`: runs the long checks that have not passed on the current code.

mod modules;
mod plan;
mod record;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};

use self::record::{PassRecord, cache_directory};
use super::RunArgs;
use super::inputs::TreeSnapshot;
use super::stage::{self, Stage};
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
    /// Add the passes in a file from --export to this machine's record, without running stages.
    #[arg(long, value_name = "FILE", group = "transfer")]
    import: Option<PathBuf>,
    /// Write the stages that have passed on the current code to a file, without running stages.
    #[arg(long, value_name = "FILE", group = "transfer")]
    export: Option<PathBuf>,
}

/// Runs the selected stages that have not passed, and lists all that still have not.
pub(crate) fn run(args: &ProofArgs) -> Result<ExitCode> {
    let workspace = Workspace::load()?;
    let all = plan::stages(args.first_seed, args.seed_minutes)?;
    let record = PassRecord::open(workspace, cache_directory()?)?;
    let at_start = TreeSnapshot::take()?;

    if let Some(file) = &args.import {
        let text = fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
        record.import(&text).with_context(|| format!("import {}", file.display()))?;
    }
    if let Some(file) = &args.export {
        fs::write(file, record.export(&at_start, &all)).with_context(|| format!("write {}", file.display()))?;
    }
    if args.import.is_some() || args.export.is_some() {
        print!("{}", record.report(&at_start, &all));
        return Ok(ExitCode::SUCCESS);
    }

    let is_open = |stage: &Stage| args.again || !record.has_passed(&at_start, stage);
    let stages = select_open(all.clone(), &args.run.only, &args.run.exclude, is_open)?;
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

/// Keeps the selected stages that are open, and their prerequisites. A build has no record, so it runs as a prerequisite, or if
/// `only` gives its full name.
fn select_open(
    all: Vec<Stage>,
    only: &[String],
    exclude: &[String],
    is_open: impl Fn(&Stage) -> bool,
) -> Result<Vec<Stage>> {
    Ok(stage::with_prerequisites(stage::select(all, only, exclude)?, |stage| {
        let is_due = if stage.inputs.is_some() { is_open(stage) } else { only.contains(&stage.name) };
        is_due && stage.is_selected(only, exclude)
    }))
}
