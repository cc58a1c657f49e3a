//! `cargo xtask test`, `unit` and `proof`: lists of stages, and the runner that executes them concurrently.
//!
//! Every stage is a child process with its own log file and timeout. See `docs/internals/testing.md`.

mod areas;
pub(crate) mod build;
mod changed;
mod child;
mod e2e_checks;
mod features;
mod kafka_clients;
mod linters;
mod plan;
pub(crate) mod proof;
mod scenarios;
mod scheduler;
mod scripts;
mod sdks;
mod stage;
mod step;
mod summary;
mod workspace;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;

use self::build::TestKind;
use self::changed::Scope;
use self::stage::Stage;
pub(crate) use self::step::Step;
use self::workspace::Workspace;
use crate::commands::target_directory;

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

/// Runs the stages of CI, or those that the current changes can affect.
pub(crate) fn test(args: &TestArgs) -> Result<ExitCode> {
    let workspace = Workspace::load()?;
    let scope = if args.changed {
        Scope::of_changes(&workspace, &changed::paths(args.since.as_deref())?)?
    } else {
        Scope::sample(&workspace)?
    };
    let stages = stage::select(plan::test(&workspace, &scope), &args.run.only, &args.run.exclude)?;
    execute(&stages, &args.run)
}

/// Builds, runs and lints the tests of one crate. `args` are passed to the test harness.
pub(crate) fn unit(name: &str, args: &[String]) -> Result<()> {
    let workspace = Workspace::load()?;
    let package = workspace.find(name)?;
    let build = build::tests(std::slice::from_ref(&package.name))?;
    // The simulator's integration tests are the scenarios, which take minutes and need a process each.
    let kind = if package.name == scenarios::PACKAGE { TestKind::Unit } else { TestKind::All };
    let tested = build.run(Path::new(&package.directory), kind, args);
    tested.and(build.lint())
}

/// Builds and runs the simulator's scenarios that `args` select.
pub(crate) fn run_scenarios(args: &[String]) -> Result<()> {
    scenarios::run(&build::tests(&[scenarios::PACKAGE.to_owned()])?, args)
}

/// Runs or lists stages.
fn execute(stages: &[Stage], args: &RunArgs) -> Result<ExitCode> {
    if args.list {
        stages.iter().for_each(|stage| println!("{}", stage.name));
        return Ok(ExitCode::SUCCESS);
    }

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let capacity = (!args.serial).then(|| scheduler::capacity(cores));
    let summary = scheduler::run(stages, capacity, &target_directory().join("stage-logs"))?;
    print!("{summary}");
    Ok(if summary.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
