//! `cargo xtask proof`: runs the long checks that have not passed for the release candidate.

mod modules;
mod plan;
mod progress;
mod record;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use self::plan::PlanOptions;
use self::progress::ProofProgress;
use self::record::ProofRecord;
use super::inputs::TreeSnapshot;
use super::stage::{self, Stage};
use super::workspace::Workspace;
use super::{RunArgs, changed};
use crate::commands::{cache_directory, target_directory};
use crate::release;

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
    /// Include the extended stages, which otherwise run only if their files have changed since the last release.
    #[arg(long)]
    all: bool,
    /// Make the last commit the release candidate, so that all checks of the product run again. The first run does this itself.
    #[arg(long, conflicts_with_all = ["transfer", "list"])]
    freeze: bool,
    /// List the stages that have passed, with their commits and durations, without running stages.
    #[arg(long)]
    status: bool,
    /// Also run the stages that have already passed.
    #[arg(long)]
    again: bool,
    /// The first of the consecutive simulator seeds.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    first_seed: u64,
    /// Run simulator seeds for this many minutes.
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    seed_minutes: u32,
    /// Adopt the candidate and the passes in a file from --export, without running stages.
    #[arg(long, value_name = "FILE", group = "transfer")]
    import: Option<PathBuf>,
    /// Write the candidate and the stages that have passed to a file, without running stages.
    #[arg(long, value_name = "FILE", group = "transfer")]
    export: Option<PathBuf>,
}

/// Runs the selected stages that have not passed, and lists all that still have not.
pub(crate) fn run(args: &ProofArgs) -> Result<ExitCode> {
    let releases = release::released_commits()?;
    let last_release = releases.last().context("checks/compat/releases is empty")?;
    let mut all = plan::stages(&PlanOptions {
        first_seed: args.first_seed,
        seed_minutes: args.seed_minutes,
        releases: releases.len(),
        has_own_binary: std::env::var_os("WEFT_BIN").is_some(),
        changed: if args.all { None } else { Some(changed::paths_since(last_release)?) },
        named: args.run.only.clone(),
    })?;
    let mut progress = ProofProgress {
        workspace: Workspace::load()?,
        record: ProofRecord::open(cache_directory()?.join("record.txt"))?,
        distribution_stamp: target_directory().join("dist/.inputs"),
    };
    let at_start = TreeSnapshot::take()?;

    if let Some(file) = &args.import {
        let text = fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
        progress.record.import(&text).with_context(|| format!("import {}", file.display()))?;
    }
    if let Some(file) = &args.export {
        let text = progress.record.export(all.iter().filter_map(|stage| progress.hash(&at_start, stage)));
        fs::write(file, text).with_context(|| format!("write {}", file.display()))?;
    }
    if args.freeze {
        ensure!(at_start.uncommitted.is_empty(), "--freeze: the working tree has changes; commit them first");
        progress.record.freeze(&at_start.commit)?;
    }
    if args.status || args.import.is_some() || args.export.is_some() {
        print!("{}", progress.report(&at_start, &all));
        return Ok(ExitCode::SUCCESS);
    }

    if !args.again {
        progress.reuse_distribution(&at_start, &mut all);
    }
    let is_open = |stage: &Stage| args.again || progress.pass(&at_start, stage).is_none();
    let mut stages = select_open(all.clone(), &args.run.only, &args.run.exclude, is_open)?;
    progress.prioritise(&mut stages);
    if args.run.list {
        stages.iter().for_each(|stage| println!("{}", stage.name));
        return Ok(ExitCode::SUCCESS);
    }

    if progress.record.candidate().is_none() {
        progress.record.freeze(&at_start.commit)?;
    }
    let time = args.minutes.map(|minutes| Duration::from_secs(u64::from(minutes) * 60));
    let summary = super::execute(&stages, &args.run, time, |stage, result| {
        progress.update(stage, result, &at_start, &TreeSnapshot::take()?)
    })?;
    print!("{summary}");
    print!("{}", progress.report(&TreeSnapshot::take()?, &all));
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
