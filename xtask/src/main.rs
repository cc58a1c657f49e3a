//! `cargo xtask`: the entry point for the workspace's checks, benchmarks and releases.

mod bans;
mod commands;
mod compat;
mod install;
mod release;
mod rules;
mod stages;
mod tasks;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about = "Checks, simulations, benchmarks and releases of Weft")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the stages of CI: lint, unit tests, the compatibility gate, and a sample of the simulation and the end-to-end checks.
    Test(stages::TestArgs),
    /// Run and lint the unit tests of one crate, for example `unit broker forward::`.
    Unit {
        /// The crate's name, with or without `weft-`, or its directory.
        #[arg(value_name = "CRATE")]
        name: String,
        /// Name filters and other arguments for the test harness.
        #[arg(value_name = "FILTER", trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<String>,
    },
    /// Run scripted simulator scenarios, each in its own process, for example `scenarios kafka:: --include-ignored`.
    Scenarios {
        /// Name filters, and optionally --include-ignored.
        #[arg(value_name = "FILTER", trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<String>,
    },
    /// Check a release candidate: simulations, then end-to-end checks and the upgrade on the distribution binary.
    Proof(stages::proof::ProofArgs),
    /// Check the repository's rules: dependencies, licences, file layout and links in the manual.
    #[command(alias = "walls")]
    Rules,
    /// Run simulated clusters with `--seed N` or `--seeds A..B`. `weft-sim run --help` lists all options.
    Sim {
        /// Use an optimised build without debug assertions, for long runs. Must precede the other arguments.
        #[arg(long)]
        release: bool,
        /// Arguments for weft-sim.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<String>,
    },
    /// Run one end-to-end check with real processes, for example `e2e flights --break drop`.
    E2e {
        /// Arguments for weft-e2e.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        rest: Vec<String>,
    },
    /// Run one benchmark on a release build, for example `bench spine`. `bench counts` counts instructions.
    Bench {
        /// Arguments for weft-bench.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        rest: Vec<String>,
    },
    /// Fuzz every decoder, starting from a new seed.
    Fuzz {
        /// Seconds per decoder.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Build the static binary, its symbols, the Debian package, the SBOM and checksums into target/dist.
    Release,
    /// Record the execution profile with which `release` optimises the binary. Needs llvm-profdata and Maven.
    Pgo,
    /// Build the container image with buildah or podman.
    Image {
        /// The name and tag of the image.
        #[arg(long, default_value = "weft:latest")]
        tag: String,
    },
    /// Install the last commit with `cargo install --git`, run it, and build a separate project against its Rust SDK.
    InstallCheck {
        /// The Cargo profile.
        #[arg(long, default_value = "release")]
        profile: String,
    },
    /// Record a released commit in checks/compat/releases, for the compatibility gate.
    AddRelease {
        /// The commit or its tag.
        commit: String,
    },
    /// Record the clusters that are missing from checks/compat/clusters, with the released binaries.
    RecordClusters,
    /// Install a Git hook that checks formatting and the repository's rules before each commit.
    Hooks,
    /// Run the work of one stage.
    #[command(hide = true, subcommand)]
    Step(stages::Step),
}

fn main() -> Result<ExitCode> {
    match Args::parse().command {
        Command::Test(args) => return stages::test(&args),
        Command::Proof(args) => return stages::proof::run(&args),
        Command::Unit { name, rest } => stages::unit(&name, &rest),
        Command::Scenarios { rest } => stages::run_scenarios(&rest),
        Command::Rules => rules::check(),
        Command::Sim { release, rest } => tasks::sim(release, &rest),
        Command::E2e { rest } => tasks::e2e(&rest),
        Command::Bench { rest } => tasks::bench(&rest),
        Command::Fuzz { seconds } => tasks::fuzz(seconds),
        Command::Release => release::release(),
        Command::Pgo => release::record_profile(),
        Command::Image { tag } => release::image(&tag).map(drop),
        Command::InstallCheck { profile } => install::check(&profile),
        Command::AddRelease { commit } => compat::add_release(&commit),
        Command::RecordClusters => compat::record_clusters(),
        Command::Hooks => tasks::hooks(),
        Command::Step(step) => step.run(),
    }?;
    Ok(ExitCode::SUCCESS)
}
