//! `cargo xtask test` and `cargo xtask proof`: lists of stages, and the runner that executes them concurrently.
//!
//! Every stage is a child process with its own log file and timeout. See `docs/internals/testing.md`.

pub(crate) mod build;
mod changed;
mod child;
mod e2e_checks;
mod features;
mod kafka_clients;
mod linters;
mod plan;
mod scenarios;
mod scheduler;
mod scripts;
mod sdks;
mod stage;
mod step;
mod summary;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;

use self::changed::Scope;
use self::stage::Stage;
pub(crate) use self::step::Step;
use self::workspace::Workspace;
use crate::commands::target_folder;

/// Options that `test` and `proof` share.
#[derive(clap::Args)]
pub(crate) struct RunArgs {
    /// Run only these stages and their prerequisites. A name also matches longer names: `e2e` matches `e2e grpc`.
    #[arg(long, value_name = "STAGE", num_args = 1..)]
    only: Vec<String>,
    /// Omit these stages, unless another stage requires them. Names match as for --only.
    #[arg(long, value_name = "STAGE", num_args = 1..)]
    exclude: Vec<String>,
    /// Print the names of the selected stages without running them.
    #[arg(long)]
    list: bool,
    /// Run one stage at a time.
    #[arg(long)]
    serial: bool,
}

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct TestArgs {
    #[command(flatten)]
    run: RunArgs,
    /// Run only the stages that uncommitted changes and unpushed commits can affect.
    #[arg(long)]
    changed: bool,
    /// With --changed, compare with this commit. Defaults to the merge base with the upstream branch, else HEAD~1.
    #[arg(long, value_name = "COMMIT", requires = "changed")]
    since: Option<String>,
}

/// Options of `cargo xtask proof`.
#[derive(clap::Args)]
pub(crate) struct ProofArgs {
    #[command(flatten)]
    run: RunArgs,
    /// The first of the 500 consecutive simulator seeds.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    first_seed: u64,
}

/// Runs the stages of CI, or those that the current changes can affect.
pub(crate) fn test(args: &TestArgs) -> Result<ExitCode> {
    let workspace = Workspace::load()?;
    let scope = if args.changed {
        Scope::of_changes(&workspace, &changed::paths(args.since.as_deref())?)
    } else {
        Scope::everything()
    };
    execute(plan::test(&workspace, &scope), &args.run)
}

/// Runs the long versions of the checks.
pub(crate) fn proof(args: &ProofArgs) -> Result<ExitCode> {
    execute(plan::proof(args.first_seed), &args.run)
}

fn execute(stages: Vec<Stage>, args: &RunArgs) -> Result<ExitCode> {
    let stages = stage::select(stages, &args.only, &args.exclude)?;
    if args.list {
        stages.iter().for_each(|stage| println!("{}", stage.name));
        return Ok(ExitCode::SUCCESS);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let capacity = if args.serial { None } else { Some(scheduler::capacity(cores)) };
    let summary = scheduler::run(&stages, capacity, &target_folder().join("stage-logs"))?;
    print!("{summary}");
    Ok(if summary.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
