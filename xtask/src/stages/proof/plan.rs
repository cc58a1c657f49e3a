//! The stages of `cargo xtask proof`, each with its inputs. Prerequisites precede the stages that require them.

use anyhow::Result;

use super::modules::ModuleGraph;
use crate::commands::target_directory;
use crate::stages::e2e_checks::{
    CHECKS, Check, KAFKA_APPLICATIONS, KAFKA_DIFFERENTIAL, LIMIT_FAMILIES, LIMITS, LONG_CHECKS, LONG_FAULTS, PIPELINE,
    subcommand,
};
use crate::stages::inputs::Inputs;
use crate::stages::plan::{self, BUILD_BINARIES, TOOLS, xtask};
use crate::stages::stage::Load::{Exclusive, Heavy, Light};
use crate::stages::stage::Stage;
use crate::stages::{kafka_clients, scenarios, sdks};

const BUILD_OPTIMISED: &str = "build optimised";
const RELEASE: &str = "release";
const PREVIOUS_RELEASES: &str = "previous releases";
const E2E_SOURCES: &str = "e2e/src";
const LONG_MINUTES: u64 = 120;

/// Returns the long versions of the checks, and each check with each of its injected faults.
pub(super) fn stages(first_seed: u64, seed_minutes: u32) -> Result<Vec<Stage>> {
    let languages = sdks::SDKS.map(|(language, _)| language);
    let mut stages = vec![plan::build_binaries(), plan::build_tests([scenarios::PACKAGE]), plan::tools([])];
    stages.extend(languages.map(sdks::build));
    stages.push(kafka_clients::build(&languages));

    let e2e = ModuleGraph::read(E2E_SOURCES)?;
    stages.extend(end_to_end(&e2e));
    stages.extend(sdks::SDKS.map(|sdk| sdks::proof(sdk, BUILD_BINARIES)));
    let opentelemetry = xtask("opentelemetry feature", Heavy, &["step", "opentelemetry"]).after(BUILD_BINARIES);
    stages.push(opentelemetry.inputs(Inputs::new(&["weft-sdk"], &[])));
    stages.extend(simulation(first_seed, seed_minutes)?);
    stages.extend(operation_counts());
    stages.extend(artifacts());
    stages.extend(LONG_CHECKS.iter().flat_map(|check| system(&e2e, check)));
    Ok(stages)
}

fn simulation(first_seed: u64, seed_minutes: u32) -> Result<Vec<Stage>> {
    let simulator = Inputs { excluded: vec![scenarios::DIRECTORY.into()], ..Inputs::new(&[scenarios::PACKAGE], &[]) };
    let [mut seeds, determinism] = plan::seeds(first_seed, u64::MAX);
    // The number of seeds depends on the CPU time that the stage gets.
    seeds.load = Exclusive;
    seeds.args.extend(["--minutes".into(), seed_minutes.to_string()]);
    let seeds = seeds.timeout_minutes(u64::from(seed_minutes) + 15);
    let mut stages = vec![seeds.inputs(simulator.clone()), determinism.inputs(simulator)];

    let modules = scenarios::modules()?;
    let graph = ModuleGraph::read(scenarios::DIRECTORY)?;
    for module in &modules {
        let mut stage = plan::scenarios([module.as_str()]).variable("WEFT_SIM_SEEDS", "all");
        stage.name = format!("{} {module}", stage.name);
        stage.args.push(scenarios::INCLUDE_IGNORED.into());
        let excluded = graph.unused_by(module, modules.iter().map(String::as_str));
        let inputs = Inputs { excluded, ..Inputs::new(&[scenarios::PACKAGE], &[]) };
        stages.push(stage.timeout_minutes(LONG_MINUTES).inputs(inputs));
    }
    let fault = plan::instruction_counts().with_fault("slower", "instructions, up from");
    stages.push(fault.inputs(Inputs::new(&[], &["bench/src/check"])));
    Ok(stages)
}

fn end_to_end(e2e: &ModuleGraph) -> Vec<Stage> {
    let mut stages: Vec<Stage> =
        CHECKS.iter().flat_map(|check| with_faults(e2e, plan::e2e(check.args), check)).collect();
    let variant = |name: &str, args: &str, load| {
        Stage { name: format!("e2e {name}"), load, ..plan::e2e(args) }.inputs(product_and_check(
            e2e,
            subcommand(args),
            &[],
        ))
    };
    stages.extend([
        variant("large upload", "http --upload-mib 1024", Heavy),
        variant("backup to moto", "backup --moto", Heavy),
        variant("mirror maker", "kafka --only mirror-maker", Heavy),
        variant("franz-go tests", "kafka --only franz-go", Heavy),
        variant("connect pipeline", "kafka --only connect", Heavy),
    ]);
    stages.extend(with_faults(e2e, plan::e2e(PIPELINE.args), &PIPELINE));
    stages.extend(KAFKA_APPLICATIONS.iter().flat_map(|check| with_faults(e2e, plan::e2e(check.args), check)));
    stages.extend(with_faults(e2e, plan::e2e(KAFKA_DIFFERENTIAL.args), &KAFKA_DIFFERENTIAL));
    let long_fault = |name| variant(name, &format!("faults --only {name}"), Exclusive).timeout_minutes(LONG_MINUTES);
    stages.extend(LONG_FAULTS.map(long_fault));
    stages.extend(limits(e2e));

    let [build, check] = plan::kubernetes();
    stages.extend([build.inputs(Inputs::new(&["weft-cli"], &[])), check.inputs(product_and_check(e2e, "faults", &[]))]);
    stages
}

/// The families of limits. The stated limits are those of an optimised build.
fn limits(e2e: &ModuleGraph) -> Vec<Stage> {
    let weft = target_directory().join("release/weft");
    let optimised = |args: &str| plan::e2e(args).variable("WEFT_BIN", &weft.to_string_lossy()).needs(BUILD_OPTIMISED);
    let mut stages =
        vec![xtask(BUILD_OPTIMISED, Exclusive, &["step", "build-optimised"]).timeout_minutes(LONG_MINUTES)];
    stages.extend(with_faults(e2e, optimised(LIMITS.args), &LIMITS));
    stages.extend(LIMIT_FAMILIES.split_whitespace().map(|family| {
        let stage = optimised(&format!("limits --only {family}"));
        stage.timeout_minutes(LONG_MINUTES).inputs(product_and_check(e2e, LIMITS.module, LIMITS.reads))
    }));
    stages
}

/// The work per operation of a release build, against `bench/counts.json`.
fn operation_counts() -> [Stage; 2] {
    let stage = xtask("bench counts", Exclusive, &["bench", "counts", "--check"]).timeout_minutes(LONG_MINUTES);
    let mut fault = stage.with_fault("slower", "instructions, up from");
    fault.args.extend(["--only".into(), "call".into()]);
    [stage.inputs(Inputs::new(&["weft-cli", "weft-bench"], &[])), fault.inputs(Inputs::new(&[], &["bench/src/counts"]))]
}

fn artifacts() -> Vec<Stage> {
    let long = |name, args: &[&str]| xtask(name, Exclusive, args).timeout_minutes(LONG_MINUTES);
    let release = Inputs::new(&["weft-cli"], &["deploy", "xtask/src/release", "LICENSE"]);
    let install = Inputs { uses_commit: true, ..Inputs::new(&["weft-cli", "quickstart"], &["xtask/src/install.rs"]) };
    vec![
        xtask("book", Light, &["step", "book"]).inputs(Inputs::new(&[], &["docs"])),
        long(RELEASE, &["release"]).inputs(release.clone()),
        xtask("package", Light, &["step", "package"]).needs(RELEASE).inputs(release.clone()),
        long("reproducible image", &["step", "image-twice"]).needs(RELEASE).inputs(release),
        long("install", &["install-check"]).inputs(install),
        long(PREVIOUS_RELEASES, &["step", "previous-releases"]),
    ]
}

fn system(e2e: &ModuleGraph, check: &Check) -> Vec<Stage> {
    let stage = xtask(&format!("system {}", check.args), check.load, &["step", "e2e", check.args]);
    let stage = stage.timeout_minutes(LONG_MINUTES).needs(BUILD_BINARIES).after(TOOLS);
    let stage = match check.args {
        "containers" => stage.needs(RELEASE),
        // The check needs the feature `kubernetes`, and its memory and time limits are those of an optimised build.
        "kubernetes" => {
            stage.variable("WEFT_BIN", &target_directory().join("dist/weft").to_string_lossy()).needs(RELEASE)
        }
        "upgrade" => stage.needs(PREVIOUS_RELEASES),
        _ => stage,
    };
    with_faults(e2e, stage, check)
}

fn with_faults(e2e: &ModuleGraph, stage: Stage, check: &Check) -> Vec<Stage> {
    let faulty =
        check.faults.iter().map(|(fault, failure)| stage.with_fault(fault, failure).inputs(check_alone(check)));
    std::iter::once(stage.clone().inputs(product_and_check(e2e, check.module, check.reads))).chain(faulty).collect()
}

/// The product, the check in `module`, the shared harness, and the other checks whose code it uses.
fn product_and_check(e2e: &ModuleGraph, module: &str, reads: &[&str]) -> Inputs {
    let mut inputs = Inputs::new(&["weft-cli", "weft-e2e", "hello", "quickstart"], reads);
    // Several checks install their Node.js packages with this script.
    inputs.paths.push("examples/tools.py".into());
    inputs.excluded =
        e2e.unused_by(module, CHECKS.iter().chain(&LONG_CHECKS).chain([&LIMITS]).map(|check| check.module));
    inputs
}

/// An injected fault tests the check, not the product. It depends only on the check, the shared harness and the client programs.
fn check_alone(check: &Check) -> Inputs {
    let others = CHECKS.iter().chain(&LONG_CHECKS).chain([&LIMITS]).filter(|other| other.module != check.module);
    let excluded = others
        .flat_map(|other| [format!("{E2E_SOURCES}/{}", other.module), format!("{E2E_SOURCES}/{}.rs", other.module)]);
    Inputs { excluded: excluded.collect(), ..Inputs::new(&[], &[&["e2e"], check.reads].concat()) }
}
