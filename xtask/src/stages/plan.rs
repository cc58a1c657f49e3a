//! The stages of `cargo xtask test` and `cargo xtask proof`.
//!
//! Prerequisites precede the stages that require them. Otherwise, the order is the priority.

use std::path::PathBuf;

use super::changed::{SIMULATOR_PACKAGE, Scope};
use super::e2e_checks::{CHECKS, Check, LONG_CHECKS, LONG_FAULTS};
use super::stage::Load::{self, Background, Exclusive, Heavy, Light, Negligible};
use super::stage::Stage;
use super::workspace::Workspace;
use super::{kafka_clients, sdks};
use crate::commands::dev_binary;

const BUILD_BINARIES: &str = "build binaries";
const BUILD_TESTS: &str = "build tests";
const TOOLS: &str = "tools";
const SDK_CHECK: &str = "sdk";
const KAFKA_CHECK: &str = "kafka";
const RELEASE: &str = "release";
const PREVIOUS_RELEASES: &str = "previous releases";

const SEEDS_IN_TEST: u64 = 3;
const SEEDS_IN_PROOF: u64 = 500;
/// Background stages wait for CPU time while others run, so their timeout must cover the whole run.
const BACKGROUND_MINUTES: u64 = 60;

/// The stages of CI, limited to `scope`.
pub(super) fn test(workspace: &Workspace, scope: &Scope) -> Vec<Stage> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut stages = vec![
        Stage::new("fmt", Negligible, cargo, &["fmt", "--all", "--check"]),
        xtask("rules", Negligible, &["rules"]),
        xtask("features", Negligible, &["step", "features"]),
        xtask("workflows", Negligible, &["step", "workflows"]),
        xtask("scripts", Negligible, &["step", "scripts"]),
    ];
    if scope.packages.is_empty() && scope.checks.is_empty() {
        return stages;
    }
    stages.extend(builds());
    stages.push(xtask("clippy", Negligible, &["step", "lint"]).needs(BUILD_TESTS));
    if !scope.checks.is_empty() || scope.instructions {
        stages.push(tools());
    }
    if scope.checks.contains(SDK_CHECK) {
        stages.extend(sdks::builds());
        stages.extend(sdks::checks(BUILD_BINARIES));
    }
    if scope.checks.contains(KAFKA_CHECK) {
        stages.push(kafka_clients::build(scope.checks.contains(SDK_CHECK)));
        stages.push(kafka_clients::lint());
    }
    if scope.scenarios.all {
        stages.extend(seeds(0, SEEDS_IN_TEST, BACKGROUND_MINUTES));
    }
    if !scope.scenarios.is_empty() {
        let modules = scope.scenarios.names.iter().filter(|_| !scope.scenarios.all);
        let mut stage = scenarios(&[]).timeout_minutes(BACKGROUND_MINUTES);
        stage.args.extend(modules.map(|module| format!("{module}::")));
        stages.push(stage);
    }
    stages.push(
        xtask("doc tests", Background, &["step", "doc-tests"]).needs(BUILD_TESTS).timeout_minutes(BACKGROUND_MINUTES),
    );
    if scope.instructions {
        stages.push(instruction_counts().timeout_minutes(BACKGROUND_MINUTES));
    }
    for package in
        workspace.packages.iter().filter(|package| package.has_tests && scope.packages.contains(&package.name))
    {
        // The simulator's integration tests are the scenarios.
        let step = if package.name == SIMULATOR_PACKAGE { "unit-tests" } else { "tests" };
        stages.push(
            xtask(&format!("unit {}", package.name), Heavy, &["step", step, &package.directory]).needs(BUILD_TESTS),
        );
    }
    if scope.compatibility {
        stages.push(Stage::new("compatibility", Light, dev_binary("weft-compat"), &["check"]).needs(BUILD_BINARIES));
    }
    let checks = CHECKS.iter().filter(|check| !check.proof_only && scope.checks.contains(check.name));
    stages.extend(checks.map(|check| e2e(check.name, check.load, &[check.args, check.short_args].concat())));
    stages
}

/// The long versions of the checks, and each check with each of its injected faults.
pub(super) fn proof(first_seed: u64) -> Vec<Stage> {
    let mut stages = Vec::from(builds());
    stages.push(tools());
    stages.extend(sdks::builds());
    stages.push(kafka_clients::build(true));
    stages.extend(seeds(first_seed, SEEDS_IN_PROOF, 300));
    stages.push(scenarios(&["--include-ignored"]).variable("WEFT_SIM_SEEDS", "all").timeout_minutes(300));
    let instructions = instruction_counts().timeout_minutes(300);
    stages.extend([instructions.with_fault("slower", "instructions, up from"), instructions]);

    for check in &CHECKS {
        stages.extend(with_faults(e2e(check.name, check.load, check.args), check));
    }
    stages.push(e2e("large upload", Heavy, &["http", "--upload-mib", "1024"]));
    stages.push(e2e("backup to moto", Heavy, &["backup", "--moto"]));
    stages.push(e2e("franz-go tests", Heavy, &[KAFKA_CHECK, "--only", "franz-go"]));
    stages.push(e2e("connect pipeline", Heavy, &[KAFKA_CHECK, "--only", "connect"]));
    stages.extend(LONG_FAULTS.map(|name| long(e2e(name, Exclusive, &["faults", "--only", name]))));

    stages.push(xtask("book", Light, &["step", "book"]));
    stages.push(long(xtask(RELEASE, Exclusive, &["release"])));
    stages.push(xtask("package", Light, &["step", "package"]).needs(RELEASE));
    stages.push(long(xtask("reproducible image", Exclusive, &["step", "image-twice"])).needs(RELEASE));
    stages.push(long(xtask("install", Exclusive, &["install-check"])));
    stages.push(long(xtask(PREVIOUS_RELEASES, Exclusive, &["step", "previous-releases"])));
    for check in &LONG_CHECKS {
        let stage = xtask(&format!("system {}", check.name), check.load, &[&["step", "e2e"], check.args].concat());
        let stage = long(stage).needs(BUILD_BINARIES).after(TOOLS);
        let stage = match check.name {
            "containers" | "kubernetes" => stage.needs(RELEASE),
            "upgrade" => stage.needs(PREVIOUS_RELEASES),
            _ => stage,
        };
        stages.extend(with_faults(stage, check));
    }
    stages
}

/// A stage that runs xtask itself.
pub(super) fn xtask(name: &str, load: Load, args: &[&str]) -> Stage {
    // The build replaces xtask's executable while it runs. This link keeps pointing to the running one.
    let running = PathBuf::from(format!("/proc/{}/exe", std::process::id()));
    let program = if running.exists() { running } else { dev_binary("xtask") };
    Stage::new(name, load, program, args)
}

/// The executables come first, so that tools can be installed and checks can start while the tests compile.
fn builds() -> [Stage; 2] {
    [
        xtask(BUILD_BINARIES, Heavy, &["step", "build-binaries"]).timeout_minutes(60),
        xtask(BUILD_TESTS, Heavy, &["step", "build-tests"]).needs(BUILD_BINARIES).timeout_minutes(60),
    ]
}

/// Package managers cannot run concurrently, so every stage that might install something waits for this one.
fn tools() -> Stage {
    Stage::new(TOOLS, Light, dev_binary("weft-e2e"), &["tools"]).needs(BUILD_BINARIES).timeout_minutes(30)
}

fn seeds(first: u64, count: u64, timeout_minutes: u64) -> [Stage; 2] {
    let simulator = |name, args: &[&str]| {
        Stage::new(name, Background, dev_binary("weft-sim"), args)
            .needs(BUILD_BINARIES)
            .timeout_minutes(timeout_minutes)
    };
    [
        simulator("sim seeds", &["run", "--seeds", &format!("{first}..{}", first.saturating_add(count))]),
        simulator("sim determinism", &["meta", "--seed", &first.saturating_add(1).to_string()]),
    ]
}

fn scenarios(args: &[&str]) -> Stage {
    xtask("sim scenarios", Background, &[&["step", "scenarios"], args].concat()).needs(BUILD_TESTS)
}

fn instruction_counts() -> Stage {
    Stage::new("bench check", Background, dev_binary("weft-bench"), &["check"]).needs(BUILD_BINARIES).after(TOOLS)
}

fn e2e(name: &str, load: Load, args: &[&str]) -> Stage {
    let stage = Stage::new(&format!("e2e {name}"), load, dev_binary("weft-e2e"), args);
    let stage = stage.needs(BUILD_BINARIES).after(TOOLS);
    match args.first().copied() {
        Some(SDK_CHECK) => sdks::SDKS.iter().fold(stage, |stage, (_, build)| stage.needs(build)),
        Some(KAFKA_CHECK) => stage.needs(kafka_clients::BUILD),
        _ => stage,
    }
}

fn long(stage: Stage) -> Stage {
    stage.timeout_minutes(120)
}

fn with_faults(stage: Stage, check: &Check) -> Vec<Stage> {
    let faulty = check.faults.iter().map(|(fault, failure)| stage.with_fault(fault, failure));
    std::iter::once(stage.clone()).chain(faulty).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::*;

    #[test]
    fn every_stage_is_unique_and_follows_its_prerequisites() -> anyhow::Result<()> {
        for stages in [test(&Workspace::load()?, &Scope::everything()), proof(0)] {
            let mut seen = BTreeSet::new();
            for stage in &stages {
                assert!(stage.prerequisites().all(|name| seen.contains(name)), "{stage:?}");
                assert!(seen.insert(stage.name.as_str()), "{stage:?}");
            }
        }
        Ok(())
    }

    #[test]
    fn xtask_accepts_the_arguments_of_its_stages() -> anyhow::Result<()> {
        let own_program = xtask("", Light, &[]).program;
        let stages = [test(&Workspace::load()?, &Scope::everything()), proof(0)].concat();
        for stage in stages.iter().filter(|stage| stage.program == own_program) {
            crate::Args::try_parse_from(std::iter::once("xtask").chain(stage.args.iter().map(String::as_str)))?;
        }
        Ok(())
    }
}
