//! The stages of `cargo xtask test`, and those that `proof` shares with it.
//!
//! Prerequisites precede the stages that require them. Otherwise, the order is the priority.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::changed::Scope;
use super::e2e_checks::{load_of, subcommand};
use super::stage::Load::{self, Background, Heavy, Light, Negligible};
use super::stage::Stage;
use super::workspace::{Package, Workspace};
use super::{kafka_clients, scenarios, sdks};
use crate::commands::dev_binary;

pub(super) const BUILD_BINARIES: &str = "build binaries";
const BUILD_TESTS: &str = "build tests";
pub(super) const TOOLS: &str = "tools";
const KAFKA_CHECK: &str = "kafka";

/// Background stages wait for CPU time while others run, so their timeout must cover the whole run.
const BACKGROUND_MINUTES: u64 = 60;

/// The stages of `scope`.
pub(super) fn test(workspace: &Workspace, scope: &Scope) -> Vec<Stage> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut stages = vec![
        Stage::new("fmt", Negligible, cargo, &["fmt", "--all", "--check"]),
        xtask("rules", Negligible, &["rules"]),
        xtask("features", Negligible, &["step", "features"]),
        xtask("workflows", Negligible, &["step", "workflows"]),
        xtask("scripts", Negligible, &["step", "scripts"]),
    ];
    if *scope == Scope::default() {
        return stages;
    }
    let is_tested = |package: &&Package| package.has_tests && scope.packages.contains(&package.name);
    let tested: Vec<&Package> = workspace.packages.iter().filter(is_tested).collect();
    let mut built: BTreeSet<&str> = tested.iter().map(|package| package.name.as_str()).collect();
    if !scope.scenarios.is_empty() {
        built.insert(scenarios::PACKAGE);
    }

    stages.push(build_binaries());
    if !built.is_empty() {
        stages.push(build_tests(built));
        stages.push(xtask("clippy", Negligible, &["step", "lint"]).needs(BUILD_TESTS));
    }
    stages.extend(clients(scope));
    if !scope.scenarios.is_empty() {
        stages.push(scenarios(scope.scenarios.iter().map(String::as_str)));
    }
    if scope.seeds {
        stages.extend(sample_of_seeds());
    }
    stages.extend(end_to_end(scope));
    stages.extend(unit_tests(&tested));
    if scope.compatibility {
        stages.push(Stage::new("compatibility", Light, dev_binary("weft-compat"), &["check"]).needs(BUILD_BINARIES));
    }
    stages
}

/// The stages that install, build and test code in other languages. They run while the Rust code compiles.
fn clients(scope: &Scope) -> Vec<Stage> {
    let mut stages = Vec::new();
    if !scope.checks.is_empty() {
        stages.push(tools(scope.checks.iter().map(|args| subcommand(args))));
    }
    let drivers = scope.checks.iter().flat_map(|args| sdks::used_by(args)).map(|(language, _)| language);
    let built = Vec::from_iter(drivers.chain(scope.sdks.iter().copied()).collect::<BTreeSet<_>>());
    stages.extend(built.iter().map(|language| sdks::build(language)));
    let checked = sdks::SDKS.into_iter().filter(|(language, _)| scope.sdks.contains(language));
    stages.extend(checked.flat_map(|sdk| sdks::checks(sdk, BUILD_BINARIES)));
    if scope.checks.iter().any(|args| subcommand(args) == KAFKA_CHECK) {
        stages.extend([kafka_clients::build(&built), kafka_clients::lint()]);
    }
    stages
}

fn end_to_end(scope: &Scope) -> Vec<Stage> {
    let mut stages: Vec<Stage> = scope.checks.iter().map(|args| e2e(args)).collect();
    if !scope.pages.is_empty() {
        let pages = Vec::from_iter(scope.pages.iter().map(String::as_str)).join(",");
        let stage = Stage::new("e2e manual", Light, dev_binary("weft-e2e"), &["command-line"]);
        stages.push(stage.variable("WEFT_MANUAL_PAGES", &pages).needs(BUILD_BINARIES));
    }
    stages
}

fn unit_tests(packages: &[&Package]) -> Vec<Stage> {
    let mut stages = Vec::new();
    for package in packages {
        // The simulator's integration tests are the scenarios.
        let step = if package.name == scenarios::PACKAGE { "unit-tests" } else { "tests" };
        stages.push(
            xtask(&format!("unit {}", package.name), Heavy, &["step", step, &package.directory]).needs(BUILD_TESTS),
        );
    }
    let documented: Vec<&str> = packages.iter().filter(|it| it.has_doc_tests).map(|it| it.name.as_str()).collect();
    if !documented.is_empty() {
        let stage = xtask("doc tests", Background, &[&["step", "doc-tests"], &documented[..]].concat());
        stages.push(stage.needs(BUILD_TESTS).timeout_minutes(BACKGROUND_MINUTES));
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

fn build_binaries() -> Stage {
    xtask(BUILD_BINARIES, Heavy, &["step", "build-binaries"]).timeout_minutes(60)
}

/// Follows the executables, so that tools can be installed and checks can start while the tests compile.
fn build_tests<'a>(packages: impl IntoIterator<Item = &'a str>) -> Stage {
    let args: Vec<&str> = ["step", "build-tests"].into_iter().chain(packages).collect();
    xtask(BUILD_TESTS, Heavy, &args).needs(BUILD_BINARIES).timeout_minutes(60)
}

/// Installs the tools of these checks, or of all if there is none. Package managers cannot run concurrently, so every stage that
/// might install something waits for this one.
pub(super) fn tools<'a>(checks: impl IntoIterator<Item = &'a str>) -> Stage {
    let args: Vec<&str> = ["tools"].into_iter().chain(checks).collect();
    Stage::new(TOOLS, Light, dev_binary("weft-e2e"), &args).needs(BUILD_BINARIES).timeout_minutes(30)
}

fn simulator(name: &str, args: &[&str]) -> Stage {
    Stage::new(name, Background, dev_binary("weft-sim"), args).needs(BUILD_BINARIES).timeout_minutes(BACKGROUND_MINUTES)
}

/// Fixed, short seeds. Exploring new combinations is left to `proof`.
fn sample_of_seeds() -> [Stage; 2] {
    [
        simulator("sim seeds", &["run", "--basic", "--seeds", "0..2"]),
        simulator("sim determinism", &["meta", "--basic", "--seed", "2"]),
    ]
}

fn scenarios<'a>(modules: impl IntoIterator<Item = &'a str>) -> Stage {
    let mut stage = xtask("sim scenarios", Background, &["step", "scenarios"]);
    stage.args.extend(modules.into_iter().map(|module| format!("{module}::")));
    stage.needs(BUILD_TESTS).timeout_minutes(BACKGROUND_MINUTES)
}

/// Runs `weft-e2e` with `args`, which are separated by spaces.
pub(super) fn e2e(args: &str) -> Stage {
    let load = load_of(args).expect("a unit test checks the arguments in the tables");
    let stage = Stage::new(&format!("e2e {args}"), load, dev_binary("weft-e2e"), &Vec::from_iter(args.split(' ')));
    let stage = sdks::used_by(args).fold(stage, |stage, (_, build)| stage.needs(build));
    let stage = stage.needs(BUILD_BINARIES).after(TOOLS);
    if subcommand(args) == KAFKA_CHECK { stage.needs(kafka_clients::BUILD) } else { stage }
}

#[cfg(test)]
pub(super) mod tests {
    use anyhow::Result;
    use clap::Parser;

    use super::*;
    use crate::stages::areas::AREAS;

    /// Asserts that names are unique, that prerequisites come first, and that xtask accepts its own arguments.
    pub(in crate::stages) fn assert_well_formed(stages: &[Stage]) -> Result<()> {
        let own_program = xtask("", Light, &[]).program;
        let mut seen = BTreeSet::new();
        for stage in stages {
            assert!(stage.prerequisites().all(|name| seen.contains(name)), "{stage:?}");
            assert!(seen.insert(stage.name.as_str()), "{stage:?}");
            if stage.program == own_program {
                crate::Args::try_parse_from(std::iter::once("xtask").chain(stage.args.iter().map(String::as_str)))?;
            }
        }
        Ok(())
    }

    #[test]
    fn the_sample_and_every_area_have_a_well_formed_plan() -> Result<()> {
        let workspace = Workspace::load()?;
        assert_well_formed(&test(&workspace, &Scope::sample(&workspace)?))?;
        let paths: Vec<String> = AREAS.iter().flat_map(|area| area.paths).map(|path| (*path).to_owned()).collect();
        for changed in paths.chunks(1).chain([&paths[..]]) {
            assert_well_formed(&test(&workspace, &Scope::of_changes(&workspace, changed)?))?;
        }
        Ok(())
    }
}
