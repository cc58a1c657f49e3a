//! The stages of the SDKs in other languages. Each SDK's `ci.sh` installs its tools and runs its checks.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::build::{self, FEATURES_PACKAGE, TestKind};
use super::e2e_checks::subcommand;
use super::linters::skip;
use super::plan::xtask;
use super::stage::Load::{Heavy, Light};
use super::stage::Stage;
use crate::commands::{in_ci, root, run};

/// The directories in `sdk/`, each with the name of the stage that builds it.
pub(super) const SDKS: [(&str, &str); 4] = [
    ("python", "sdk python prepare"),
    ("typescript", "sdk typescript prepare"),
    ("go", "sdk go prepare"),
    ("java", "sdk java prepare"),
];

/// The stage that builds an SDK and its conformance driver.
pub(super) fn build(language: &str) -> Stage {
    step(language, "prepare").timeout_minutes(30)
}

/// An SDK's linters and type checker, and its unit tests and installation checks, which need the stage that builds `weft`.
pub(super) fn checks((language, build): (&str, &'static str), binaries: &'static str) -> [Stage; 2] {
    [step(language, "lint").needs(build), step(language, "test").needs(build).needs(binaries)]
}

/// An SDK's long checks, with real application servers and other versions of its dependencies.
pub(super) fn proof((language, build): (&str, &'static str), binaries: &'static str) -> Stage {
    Stage { load: Heavy, ..step(language, "proof") }.timeout_minutes(60).needs(build).needs(binaries)
}

/// Lints and tests the Rust SDK with its Cargo feature, which the shared build omits.
pub(super) fn test_opentelemetry() -> Result<()> {
    let packages = ["--package", "weft-sdk", "--package", FEATURES_PACKAGE];
    let tests = build::cargo_build(&[&packages[..], &["--features", "weft-sdk/opentelemetry", "--tests"]].concat())?;
    tests.lint()?;
    tests.run(Path::new("sdk/rust"), TestKind::All, &[])
}

/// Returns the SDKs whose drivers the conformance suite starts, given the arguments for `weft-e2e`.
pub(super) fn used_by(args: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let selected = args.split_once("--language ").map(|(_, language)| language);
    SDKS.into_iter().filter(move |(language, _)| subcommand(args) == "sdk" && selected.is_none_or(|it| it == *language))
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
