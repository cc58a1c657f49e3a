//! The stages that install, build and lint the Kafka clients in `checks/e2e/kafka`.

use std::process::Command;

use anyhow::{Result, ensure};

use super::linters::skip;
use super::plan::xtask;
use super::sdks::SDKS;
use super::stage::Load::Light;
use super::stage::Stage;
use crate::commands::{in_ci, root, run};

pub(super) const BUILD: &str = "kafka clients prepare";
const TOOLCHAINS: [&str; 4] = ["python3", "npm", "mvn", "go"];

/// The stage that installs the clients while the Rust code compiles.
///
/// It follows the SDKs' builds if they run, because it reuses their Maven plugins and Go's compiled standard library, and
/// Maven does not lock its repository.
pub(super) fn build(built_sdks: &[&str]) -> Stage {
    let stage = xtask(BUILD, Light, &["step", "kafka-clients", "prepare"]).timeout_minutes(30);
    let shared = SDKS.iter().filter(|(language, _)| built_sdks.contains(language) && ["go", "java"].contains(language));
    shared.fold(stage, |stage, (_, build)| stage.after(build))
}

pub(super) fn lint() -> Stage {
    xtask("kafka clients lint", Light, &["step", "kafka-clients", "lint"]).needs(BUILD)
}

/// Runs a step of `checks/e2e/kafka/ci.sh`. Outside CI, skips it if a toolchain is not installed.
pub(super) fn run_step(step: &str) -> Result<()> {
    if let Some(missing) = TOOLCHAINS.into_iter().find(|tool| Command::new(tool).arg("--version").output().is_err()) {
        ensure!(!in_ci(), "{missing} is not installed");
        return skip(&format!("{missing} is not installed"));
    }
    run(Command::new(root().join("checks/e2e/kafka/ci.sh")).arg(step))
}
