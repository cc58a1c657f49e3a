//! `cargo xtask proof`: the fixed list of checks for a release, and the extended checks that run by name or with `--all`.

use std::process::ExitCode;

use anyhow::Result;

use super::areas::KUBERNETES;
use super::e2e_checks::{
    CHECKS, Check, KAFKA_APPLICATIONS, KAFKA_DIFFERENTIAL, LIMIT_FAMILIES, LIMITS, LONG_CHECKS, LONG_FAULTS,
};
use super::plan::{self, BUILD_BINARIES, TOOLS, xtask};
use super::stage::Load::{Background, Exclusive, Heavy, Light};
use super::stage::{self, Stage};
use super::{RunArgs, build, kafka_clients, sdks};
use crate::commands::{dev_binary, target_directory};
use crate::install::QUICK_PROFILE;

/// The checks that every release must pass. A new one replaces another, so that a release stays within 150 minutes on two cores.
const RELEASE_CHECKS: [&str; 14] = [
    "sim seeds",
    "sim determinism",
    "sim scenarios",
    "book",
    "package",
    "e2e command-line",
    "e2e faults --group concurrent",
    "e2e faults --group exclusive",
    "e2e agents",
    "e2e kafka",
    "e2e sdk behind nginx",
    "system deployment",
    "system kubernetes",
    "system upgrade",
];

const BUILD_SIMULATOR: &str = "build simulator";
const BUILD_LAST_RELEASE: &str = "build last release";
const RELEASE: &str = "release";
const LONG_MINUTES: u64 = 120;

/// Options of `cargo xtask proof`.
#[derive(clap::Args)]
pub(crate) struct ProofArgs {
    #[command(flatten)]
    run: RunArgs,
    /// Include the extended stages, which otherwise run only if --only gives their full names, and every seed of each scenario.
    #[arg(long)]
    all: bool,
    /// The first of the consecutive simulator seeds.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    first_seed: u64,
    /// The number of simulator seeds.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    seeds: u32,
}

/// Runs the selected stages.
pub(crate) fn run(args: &ProofArgs) -> Result<ExitCode> {
    super::execute(&select(args)?, &args.run)
}

fn select(args: &ProofArgs) -> Result<Vec<Stage>> {
    let all = [simulation(args), builds(), artifacts(), end_to_end(), sdk_checks(), counts(), system()].concat();
    let included = stage::with_prerequisites(all, |stage| {
        args.all || RELEASE_CHECKS.contains(&stage.name.as_str()) || args.run.only.contains(&stage.name)
    });
    let mut stages = stage::select(included, &args.run.only, &args.run.exclude)?;

    // Some tools, such as a browser, take minutes to install, so only the selected checks get theirs.
    let checks = stages.iter().filter(|stage| stage.program == dev_binary("weft-e2e"));
    let tools = plan::tools(checks.map(|stage| stage.args[0].as_str()));
    if let Some(stage) = stages.iter_mut().find(|stage| stage.name == TOOLS) {
        *stage = tools;
    }
    Ok(stages)
}

/// These stages find the most faults, so they run first, and alone.
fn simulation(args: &ProofArgs) -> Vec<Stage> {
    let simulator = |name, args: &[&str]| Stage::new(name, Exclusive, build::optimised_simulator_path(), args);
    let range = format!("{}..{}", args.first_seed, args.first_seed.saturating_add(args.seeds.into()));
    let seeds = simulator("sim seeds", &["run", "--seeds", &range]).timeout_minutes(u64::from(args.seeds) + 15);
    let determinism = simulator("sim determinism", &["meta", "--seed", &args.first_seed.saturating_add(1).to_string()]);
    let mut scenarios = xtask("sim scenarios", Exclusive, &["step", "all-scenarios"]).timeout_minutes(LONG_MINUTES);
    if args.all {
        scenarios = scenarios.variable("WEFT_SIM_SEEDS", "all");
    }

    let mut stages =
        vec![xtask(BUILD_SIMULATOR, Exclusive, &["step", "build-simulator"]).timeout_minutes(LONG_MINUTES)];
    stages.extend([seeds, determinism, scenarios].map(|stage| stage.needs(BUILD_SIMULATOR)));
    stages
}

fn builds() -> Vec<Stage> {
    let languages = sdks::SDKS.map(|(language, _)| language);
    let mut stages = vec![
        xtask(BUILD_BINARIES, Heavy, &["step", "build-checks"]).timeout_minutes(LONG_MINUTES),
        xtask(RELEASE, Heavy, &["release"]).timeout_minutes(LONG_MINUTES),
        // Runs on the core that link-time optimisation leaves idle.
        xtask(BUILD_LAST_RELEASE, Background, &["step", "build-last-release"]).timeout_minutes(LONG_MINUTES),
        plan::tools([]),
    ];
    stages.extend(languages.map(sdks::build));
    stages.push(kafka_clients::build(&languages));
    stages
}

fn artifacts() -> Vec<Stage> {
    vec![
        xtask("book", Light, &["step", "book"]),
        xtask("package", Light, &["step", "package"]).needs(RELEASE),
        xtask("install quick", Heavy, &["install-check", "--profile", QUICK_PROFILE]).timeout_minutes(LONG_MINUTES),
        xtask("install release", Heavy, &["install-check"]).timeout_minutes(LONG_MINUTES),
        xtask("reproducible image", Exclusive, &["step", "image-twice"]).needs(RELEASE).timeout_minutes(LONG_MINUTES),
    ]
}

fn end_to_end() -> Vec<Stage> {
    let mut stages = Vec::new();
    for check in CHECKS.iter().chain(&KAFKA_APPLICATIONS).chain([&KAFKA_DIFFERENTIAL, &LIMITS]) {
        stages.extend(with_faults(on_distribution(plan::e2e(check.args)), check));
    }

    stages.extend([
        variant("large upload", "http --upload-mib 1024"),
        variant("mirror round trip", "backup-round-trip --mirror --seeds 6"),
        variant("mirror maker", "kafka --only mirror-maker"),
        variant("kafka clients follow a switch", "kafka --only switch"),
        variant("franz-go tests", "kafka --only franz-go"),
        variant("connect pipeline", "kafka --only connect"),
        variant("kubernetes-services", KUBERNETES),
    ]);
    for name in LONG_FAULTS {
        stages.push(long_and_alone(variant(name, &format!("faults --only {name}"))));
    }
    for family in LIMIT_FAMILIES.split_whitespace() {
        stages.push(long_and_alone(on_distribution(plan::e2e(&format!("limits --only {family}")))));
    }
    stages
}

fn sdk_checks() -> Vec<Stage> {
    let mut stages = Vec::from(sdks::SDKS.map(|sdk| on_distribution(sdks::proof(sdk, BUILD_BINARIES))));
    stages.extend([
        long_and_alone(variant("sdk behind nginx", "sdk --nginx")),
        long_and_alone(variant("sdk in zones", "sdk --only zones")),
        xtask("opentelemetry feature", Heavy, &["step", "opentelemetry"]).after(BUILD_BINARIES),
    ]);
    stages
}

/// The work per operation. Counting needs a dynamically linked binary, so it uses a release build.
fn counts() -> Vec<Stage> {
    let all = xtask("bench counts", Exclusive, &["bench", "counts", "--check"]).timeout_minutes(LONG_MINUTES);
    let mut slower = all.with_fault("slower", "instructions, up from");
    slower.args.extend(["--only".into(), "call".into()]);
    vec![all, slower]
}

fn system() -> Vec<Stage> {
    let mut stages = Vec::new();
    for check in &LONG_CHECKS {
        let mut stage = system_stage(check.args, &["step", "e2e", check.args]);
        if check.args == "upgrade" {
            stage = stage.needs(BUILD_LAST_RELEASE);
        }
        stages.extend(with_faults(stage, check));
    }
    stages.push(system_stage("upgrade-paths", &["step", "e2e", "upgrade-paths"]));
    stages
}

fn system_stage(name: &str, args: &[&str]) -> Stage {
    let stage = xtask(&format!("system {name}"), Exclusive, args).timeout_minutes(LONG_MINUTES);
    on_distribution(stage.needs(BUILD_BINARIES).after(TOOLS))
}

/// Returns a check's stage, followed by one for each of its injected faults.
fn with_faults(stage: Stage, check: &Check) -> Vec<Stage> {
    let faults = check.faults.iter().map(|(fault, failure)| stage.with_fault(fault, failure));
    std::iter::once(stage.clone()).chain(faults).collect()
}

/// Returns a stage that runs a check with other arguments.
fn variant(name: &str, args: &str) -> Stage {
    on_distribution(Stage { name: format!("e2e {name}"), load: Heavy, ..plan::e2e(args) })
}

fn long_and_alone(stage: Stage) -> Stage {
    Stage { load: Exclusive, ..stage }.timeout_minutes(LONG_MINUTES)
}

/// Makes a stage test the binary that users run, unless `WEFT_BIN` names another.
fn on_distribution(stage: Stage) -> Stage {
    if std::env::var_os("WEFT_BIN").is_some() {
        return stage;
    }
    stage.variable("WEFT_BIN", &target_directory().join("dist/weft").to_string_lossy()).needs(RELEASE)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn names(flags: &[&str]) -> Result<Vec<String>> {
        let parsed = crate::Args::try_parse_from([&["xtask", "proof"], flags].concat())?;
        let crate::Command::Proof(args) = parsed.command else { unreachable!("the subcommand is given") };
        let stages = select(&args)?;
        plan::tests::assert_well_formed(&stages)?;
        Ok(stages.into_iter().map(|stage| stage.name).collect())
    }

    #[test]
    fn a_release_has_at_most_25_stages_and_starts_with_the_simulator() -> Result<()> {
        let names = names(&[])?;
        assert!(names.len() <= 25, "{names:?}");
        assert_eq!(names[..2], [BUILD_SIMULATOR, "sim seeds"]);
        for check in RELEASE_CHECKS {
            assert!(names.contains(&check.to_owned()), "{check}");
        }
        Ok(())
    }

    #[test]
    fn extended_stages_run_by_their_full_name_or_with_all() -> Result<()> {
        let fault = "e2e agents break permissive".to_owned();
        assert!(!names(&["--only", "e2e agents"])?.contains(&fault));
        assert!(names(&["--only", &fault])?.contains(&fault));
        assert!(names(&["--all"])?.contains(&fault));
        Ok(())
    }

    #[test]
    fn rerunning_a_check_repeats_no_other() -> Result<()> {
        let mut names = names(&["--only", "system upgrade"])?;
        names.retain(|name| RELEASE_CHECKS.contains(&name.as_str()));
        assert_eq!(names, ["system upgrade"]);
        Ok(())
    }
}
