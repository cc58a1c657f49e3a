//! The one set of build artifacts that all commands share, and the stages that use it: lint and tests.
//!
//! Cargo resolves features from the selected packages, so different selections would recompile libraries. Every command here selects
//! either the whole workspace or [`FEATURES_PACKAGE`], which enables the same features. All of them use `.ci/rustc-wrapper`, which
//! compiles tests with Clippy. The lint stage therefore only has to read the build's diagnostics.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::scenarios;
use crate::commands::{cargo_command, root, run, target_directory};

/// A package without code, whose dev-dependencies enable every feature of the workspace build.
pub(super) const FEATURES_PACKAGE: &str = "workspace-features";
/// The Cargo profile of long simulations.
const SIMULATION_PROFILE: &str = "simulation";

/// Which test executables of a package to run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TestKind {
    All,
    Unit,
    Integration,
}

/// Selects all executables, except for the benchmarks, which no test runs. `--examples` enables the features of dev-dependencies.
/// Without them, the tests would rebuild many libraries.
const EXECUTABLES: [&str; 5] = ["--workspace", "--exclude", "weft-bench", "--bins", "--examples"];

/// Builds the executables that tests run.
pub(crate) fn binaries() -> Result<()> {
    cargo_build(&EXECUTABLES).map(drop)
}

/// Builds the executables of `packages`, and only the libraries that those link.
pub(crate) fn binaries_of(packages: &[&str]) -> Result<()> {
    cargo_build(&[&selection(packages)[..], &["--bins", "--examples"]].concat()).map(drop)
}

/// Builds the optimised simulator, and returns its path.
pub(crate) fn optimised_simulator() -> Result<PathBuf> {
    optimised(&["--examples"])?;
    Ok(optimised_simulator_path())
}

pub(super) fn optimised_simulator_path() -> PathBuf {
    target_directory().join(SIMULATION_PROFILE).join("weft-sim")
}

/// Builds the optimised simulator and its scenarios.
pub(super) fn optimised_scenarios() -> Result<TestBuild> {
    optimised(&["--test", "sim"])
}

fn optimised(targets: &[&str]) -> Result<TestBuild> {
    cargo_build(
        &[&selection(&[scenarios::PACKAGE])[..], &["--profile", SIMULATION_PROFILE, "--bins"], targets].concat(),
    )
}

/// Builds the test executables of `packages`, and only the libraries that those link.
pub(super) fn tests(packages: &[String]) -> Result<TestBuild> {
    cargo_build(&[&selection(packages)[..], &["--tests"]].concat())
}

/// Builds the test executables and examples of `packages`, and saves the result for later stages.
pub(super) fn tests_for_stages(packages: &[String]) -> Result<()> {
    let build = cargo_build(&[&selection(packages)[..], &["--tests", "--examples"]].concat())?;
    // The executables are up to date. This collects their warnings.
    let executables = cargo_build(&EXECUTABLES)?;
    fs::write(messages_file(), build.messages + &executables.messages).context("save Cargo's messages")
}

/// Runs the examples in the documentation comments of `packages`.
pub(super) fn doc_tests(packages: &[String]) -> Result<()> {
    run(wrapped_cargo(&["test", "--locked", "--doc", "--no-fail-fast"]).args(selection(packages)))
}

/// The result of building tests.
pub(super) struct TestBuild {
    /// Cargo's JSON messages.
    messages: String,
}

impl TestBuild {
    /// Loads the result of [`tests_for_stages`].
    pub(super) fn saved() -> Result<TestBuild> {
        let messages = fs::read_to_string(messages_file()).context("read the messages of the stage \"build tests\"")?;
        Ok(TestBuild { messages })
    }

    /// Fails if the compiler or Clippy reported a warning. Cargo repeats the diagnostics of crates that were up to date.
    pub(super) fn lint(&self) -> Result<()> {
        let warnings = diagnostics(&self.messages, "warning");
        warnings.iter().for_each(|warning| eprint!("{warning}"));
        ensure!(warnings.is_empty(), "warnings: {}", warnings.len());
        Ok(())
    }

    /// Returns the test executables of the package in `directory`.
    pub(super) fn executables(&self, directory: &Path, kind: TestKind) -> Result<BTreeSet<PathBuf>> {
        let executables = test_executables(&self.messages, &root().join(directory).join("Cargo.toml"), kind);
        ensure!(!executables.is_empty(), "the build produced no test executable for {}", directory.display());
        Ok(executables)
    }

    /// Runs the tests of the package in `directory`, with `args` for the test harness. Fails if `args` select no test.
    pub(super) fn run(&self, directory: &Path, kind: TestKind, args: &[String]) -> Result<()> {
        let mut selected = 0;
        let mut failed = 0;
        for executable in self.executables(directory, kind)? {
            selected += scenarios::list(test_command(&executable, directory).args(args))?.len();
            if let Err(error) = run(test_command(&executable, directory).args(args)) {
                eprintln!("{error:#}");
                failed += 1;
            }
        }
        ensure!(failed == 0, "failed test executables: {failed}");
        ensure!(selected > 0 || args.is_empty(), "no test in {} matches {args:?}", directory.display());
        Ok(())
    }
}

/// Returns a command that runs a test executable of the package in `directory`, as `cargo test` would.
pub(super) fn test_command(executable: &Path, directory: &Path) -> Command {
    let directory = root().join(directory);
    let mut command = Command::new(executable);
    command.current_dir(&directory).env("CARGO_MANIFEST_DIR", &directory);
    command
}

fn selection(packages: &[impl AsRef<str>]) -> Vec<&str> {
    packages.iter().map(AsRef::as_ref).chain([FEATURES_PACKAGE]).flat_map(|name| ["--package", name]).collect()
}

fn wrapped_cargo(args: &[&str]) -> Command {
    let mut command = cargo_command(args);
    // Cargo hashes the wrapper's path into symbol names, which affects code generation. With a bare name, the build does not
    // depend on the location of the checkout.
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":");
    path.push(root().join(".ci"));
    command.env("PATH", path).env("RUSTC_WORKSPACE_WRAPPER", "rustc-wrapper");
    // The compiler allocates with jemalloc. Huge pages save about 5% of its time.
    command.env("MALLOC_CONF", "thp:always,metadata_thp:always");
    command
}

/// Runs `cargo build` with these packages and targets.
pub(super) fn cargo_build(selection: &[&str]) -> Result<TestBuild> {
    let mut command = wrapped_cargo(&["build", "--locked", "--keep-going", "--timings", "--message-format=json"]);
    let output = command.args(selection).stderr(Stdio::inherit()).output().context("start cargo")?;
    let messages = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        diagnostics(&messages, "error").iter().for_each(|error| eprint!("{error}"));
        bail!("cargo build failed with {}", output.status);
    }
    Ok(TestBuild { messages })
}

fn messages_file() -> PathBuf {
    target_directory().join("build-messages.jsonl")
}

fn parse(messages: &str, reason: &'static str) -> impl Iterator<Item = Value> {
    let parsed = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    parsed.filter(move |message| message["reason"] == reason)
}

/// The rendered diagnostics of one level. A library and its unit tests report the same ones, so duplicates are removed.
fn diagnostics(messages: &str, level: &str) -> BTreeSet<String> {
    parse(messages, "compiler-message")
        .filter(|message| message["message"]["level"].as_str().is_some_and(|found| found.starts_with(level)))
        .filter_map(|message| message["message"]["rendered"].as_str().map(str::to_owned))
        .collect()
}

fn test_executables(messages: &str, manifest: &Path, kind: TestKind) -> BTreeSet<PathBuf> {
    let kind_of = |artifact: &Value| match artifact["target"]["kind"][0].as_str() {
        Some("test") => TestKind::Integration,
        _ => TestKind::Unit,
    };
    parse(messages, "compiler-artifact")
        .filter(|artifact| artifact["manifest_path"].as_str().map(Path::new) == Some(manifest))
        .filter(|artifact| artifact["profile"]["test"] == true && artifact["target"]["test"] == true)
        .filter(|artifact| kind == TestKind::All || kind == kind_of(artifact))
        .filter_map(|artifact| artifact["executable"].as_str().map(PathBuf::from))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finds_the_test_executables_of_one_package() {
        let artifact = |manifest: &str, kind: &str, is_test: bool, executable: &str| {
            let artifact = json!({
                "reason": "compiler-artifact", "manifest_path": manifest, "executable": executable,
                "target": {"kind": [kind], "test": true}, "profile": {"test": is_test},
            });
            format!("{artifact}\n")
        };
        let messages = [
            artifact("a/Cargo.toml", "bin", false, "program"),
            artifact("a/Cargo.toml", "bin", true, "unit"),
            artifact("a/Cargo.toml", "test", true, "integration"),
            artifact("a/b/Cargo.toml", "lib", true, "nested"),
        ];
        let found = |kind| Vec::from_iter(test_executables(&messages.concat(), Path::new("a/Cargo.toml"), kind));
        assert_eq!(found(TestKind::All), ["integration", "unit"].map(PathBuf::from));
        assert_eq!(found(TestKind::Unit), [PathBuf::from("unit")]);
        assert_eq!(found(TestKind::Integration), [PathBuf::from("integration")]);
    }

    #[test]
    fn reports_each_warning_once() {
        let message =
            |level, text| json!({"reason": "compiler-message", "message": {"level": level, "rendered": text}});
        let messages = format!("{0}\n{0}\n{1}\n", message("warning", "unused"), message("error", "mismatch"));
        assert_eq!(Vec::from_iter(diagnostics(&messages, "warning")), ["unused"]);
    }
}
