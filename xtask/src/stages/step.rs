//! The stages that xtask implements itself. The runner starts each as `xtask step NAME`.

use std::path::PathBuf;

use anyhow::{Context, Result};

use super::build::{self, TestBuild, TestKind};
use super::{features, kafka_clients, linters, scenarios, scripts, sdks};
use crate::{release, tasks};

/// The work of one stage.
#[derive(clap::Subcommand)]
pub(crate) enum Step {
    BuildBinaries,
    /// Builds the programs that test another `weft` binary.
    BuildChecks,
    /// Builds the optimised simulator and its scenarios.
    BuildSimulator,
    BuildLastRelease,
    /// Runs every scenario on the optimised build.
    AllScenarios,
    BuildTests {
        packages: Vec<String>,
    },
    Lint,
    Features,
    Workflows,
    Scripts,
    DocTests {
        packages: Vec<String>,
    },
    /// Lints and tests the Rust SDK with the Cargo feature `opentelemetry`.
    Opentelemetry,
    /// Runs a step of an SDK's `ci.sh`.
    Sdk {
        language: String,
        step: String,
    },
    /// Runs a step of `checks/e2e/kafka/ci.sh`.
    KafkaClients {
        step: String,
    },
    /// Runs all tests of the package in a directory.
    Tests {
        directory: PathBuf,
    },
    /// Runs the unit tests of the package in a directory.
    UnitTests {
        directory: PathBuf,
    },
    /// Runs the simulator's scenarios that these arguments for the test harness select.
    Scenarios {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<String>,
    },
    /// Runs an end-to-end check that needs the container image or released binaries.
    E2e {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        rest: Vec<String>,
    },
    Book,
    Package,
    ImageTwice,
}

impl Step {
    pub(crate) fn run(self) -> Result<()> {
        match self {
            Step::BuildBinaries => build::binaries(),
            Step::BuildChecks => build::binaries_of(&["weft-e2e", "weft-compat", "hello", "quickstart"]),
            Step::BuildSimulator => build::optimised_scenarios().map(drop),
            Step::BuildLastRelease => {
                release::binary_of(release::released_commits()?.last().context("there is no release")?).map(drop)
            }
            Step::AllScenarios => scenarios::run(&build::optimised_scenarios()?, &[scenarios::INCLUDE_IGNORED.into()]),
            Step::BuildTests { packages } => build::tests_for_stages(&packages),
            Step::Lint => TestBuild::saved()?.lint(),
            Step::Features => features::check(),
            Step::Workflows => linters::workflows(),
            Step::Scripts => scripts::check(),
            Step::Sdk { language, step } => sdks::run_step(&language, &step),
            Step::KafkaClients { step } => kafka_clients::run_step(&step),
            Step::DocTests { packages } => build::doc_tests(&packages),
            Step::Opentelemetry => sdks::test_opentelemetry(),
            Step::Tests { directory } => TestBuild::saved()?.run(&directory, TestKind::All, &[]),
            Step::UnitTests { directory } => TestBuild::saved()?.run(&directory, TestKind::Unit, &[]),
            Step::Scenarios { rest } => scenarios::run(&TestBuild::saved()?, &rest),
            Step::E2e { rest } => tasks::e2e_with_inputs(&rest),
            Step::Book => linters::book(),
            Step::Package => linters::package(),
            Step::ImageTwice => release::image_twice(),
        }
    }
}
