//! The stages of the SDKs in other languages. Each SDK's `ci.sh` installs its tools and runs its checks.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::linters::skip;
use super::plan::xtask;
use super::stage::Load::Light;
use super::stage::Stage;
use crate::commands::{in_ci, root, run};

/// The directories in `sdk/`, each with the name of the stage that builds it.
pub(super) const SDKS: [(&str, &str); 4] = [
    ("python", "sdk python prepare"),
    ("typescript", "sdk typescript prepare"),
    ("go", "sdk go prepare"),
    ("java", "sdk java prepare"),
];

/// The stages that build the SDKs and their conformance drivers.
pub(super) fn builds() -> [Stage; 4] {
    SDKS.map(|(language, _)| step(language, "prepare").timeout_minutes(30))
}

/// The linters, type checkers, unit tests and installation checks. The last two need the stage that builds `weft`.
pub(super) fn checks(binaries: &'static str) -> Vec<Stage> {
    let of_sdk = |(language, build): (&str, &'static str)| {
        [step(language, "lint").needs(build), step(language, "test").needs(build).needs(binaries)]
    };
    SDKS.into_iter().flat_map(of_sdk).collect()
}

/// Returns whether an SDK's own linters check the file at `path`, which is relative to the workspace root.
pub(super) fn contains(path: &str) -> bool {
    let path = Path::new(path);
    path.starts_with("examples/events") || SDKS.iter().any(|(language, _)| path.starts_with(format!("sdk/{language}")))
}

/// Runs a step of an SDK's `ci.sh`. Outside CI, skips it if the language's toolchain is not installed.
pub(super) fn run_step(language: &str, step: &str) -> Result<()> {
    let toolchain = match language {
        "python" => "python3",
        "typescript" => "npm",
        "java" => "mvn",
        other => other,
    };
    if Command::new(toolchain).arg("--help").output().is_err() {
        ensure!(!in_ci(), "{toolchain} is not installed");
        return skip(&format!("{toolchain} is not installed"));
    }
    run(Command::new(root().join(format!("sdk/{language}/ci.sh"))).arg(step))
}

fn step(language: &str, step: &str) -> Stage {
    xtask(&format!("sdk {language} {step}"), Light, &["step", "sdk", language, step])
}
