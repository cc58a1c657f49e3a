//! The stages of `cargo xtask proof`, each with its inputs. Prerequisites precede the stages that require them.

use std::path::Path;

use anyhow::Result;

use super::modules::{ModuleGraph, module_paths};
use crate::commands::target_directory;
use crate::install::QUICK_PROFILE;
use crate::stages::areas::{AreaCheck, KUBERNETES};
use crate::stages::e2e_checks::{
    CHECKS, Check, KAFKA_APPLICATIONS, KAFKA_DIFFERENTIAL, LIMIT_FAMILIES, LIMITS, LONG_CHECKS, LONG_FAULTS, MIRROR,
    PIPELINE, UPGRADE, subcommand,
};
use crate::stages::inputs::Inputs;
use crate::stages::plan::{self, BUILD_BINARIES, TOOLS, xtask};
use crate::stages::stage::Load::{Exclusive, Heavy, Light};
use crate::stages::stage::Stage;
use crate::stages::{kafka_clients, scenarios, sdks};

pub(super) const RELEASE: &str = "release";
const E2E_SOURCES: &str = "checks/e2e/src";
const LONG_MINUTES: u64 = 120;

/// The code that exists for releases before the last one.
const OLD_RELEASE_FILES: [&str; 3] =
    ["cluster/registry/src/registry/release_1.rs", "node/link/src/hello.rs", "node/storage/src/identity.rs"];
const LIMIT_FILES: [&str; 2] = ["cluster/registry/src/registry/limits.rs", "checks/e2e/src/limits"];
const REPRODUCIBILITY_FILES: [&str; 4] =
    ["xtask/src/release/binary.rs", "xtask/src/release/image.rs", "deploy/Dockerfile", "proto/build.rs"];

/// What decides the stages of a proof.
pub(super) struct PlanOptions {
    pub(super) first_seed: u64,
    pub(super) seed_minutes: u32,
    /// The number of releases.
    pub(super) releases: usize,
    /// Whether `WEFT_BIN` replaces the distribution binary.
    pub(super) has_own_binary: bool,
    /// The files that have changed since the last release. `None` includes all extended stages.
    pub(super) changed: Option<Vec<String>>,
    /// Extended stages to include in any case, by their full names.
    pub(super) named: Vec<String>,
}

impl PlanOptions {
    fn has_changed(&self, paths: &[impl AsRef<Path>]) -> bool {
        let Some(changed) = &self.changed else { return true };
        changed.iter().any(|file| paths.iter().any(|path| Path::new(file).starts_with(path)))
    }
}

/// Returns the long versions of the checks, and the extended stages that `options` include.
pub(super) fn stages(options: &PlanOptions) -> Result<Vec<Stage>> {
    let mut plan = ProofPlan { options, e2e: ModuleGraph::read(E2E_SOURCES)?, stages: Vec::new() };
    plan.add_builds();
    plan.add_artifacts();
    plan.add_end_to_end();
    plan.add_limits();
    plan.add_sdks();
    plan.add_simulation()?;
    plan.add_counts();
    plan.add_system();
    Ok(plan.stages)
}

struct ProofPlan<'a> {
    options: &'a PlanOptions,
    e2e: ModuleGraph,
    stages: Vec<Stage>,
}

impl ProofPlan<'_> {
    fn add_builds(&mut self) {
        let languages = sdks::SDKS.map(|(language, _)| language);
        self.stages.extend([plan::build_binaries(), plan::build_tests([scenarios::PACKAGE]), plan::tools([])]);
        self.stages.extend(languages.map(sdks::build));
        self.stages.push(kafka_clients::build(&languages));
    }

    fn add_artifacts(&mut self) {
        // Link-time optimisation uses one core, so simulations run beside it.
        let long = |name, args: &[&str]| xtask(name, Heavy, args).timeout_minutes(LONG_MINUTES);
        let release = Inputs::new(&["weft-cli"], &["deploy", "xtask/src/release", "xtask/pgo", "LICENSE"]);
        let install =
            Inputs::new(&["weft-cli"], &["xtask/src/install.rs", "examples/quickstart-rust", "sdk/rust/Cargo.toml"]);
        let install = Inputs { uses_commit: true, ..install.in_areas_of(AreaCheck::Unlisted) };
        self.stages.extend([
            xtask("book", Light, &["step", "book"]).inputs(Inputs::new(&[], &["docs"])),
            long(RELEASE, &["release"]).inputs(release.clone()),
            xtask("package", Light, &["step", "package"]).needs(RELEASE).inputs(release.clone()),
            long("install quick", &["install-check", "--profile", QUICK_PROFILE]).inputs(install.clone()),
        ]);

        let twice = Stage { load: Exclusive, ..long("reproducible image", &["step", "image-twice"]) }.needs(RELEASE);
        self.add_extended(twice.inputs(release.in_areas_of(AreaCheck::Unlisted)), &REPRODUCIBILITY_FILES);
        self.add_extended(long("install release", &["install-check"]).inputs(install), &[".cargo", "stand-ins"]);
    }

    fn add_end_to_end(&mut self) {
        for check in CHECKS.iter().chain(&KAFKA_APPLICATIONS).chain([&PIPELINE, &MIRROR, &KAFKA_DIFFERENTIAL]) {
            let stage = plan::e2e(check.args);
            self.stages.push(self.on_distribution(stage.clone()).inputs(self.product_and_check(check)));
            self.add_faults(&stage, check);
        }
        self.stages.extend([
            self.variant("large upload", "http --upload-mib 1024"),
            self.variant("mirror round trip", "backup-round-trip --mirror --seeds 6"),
            self.variant("backup to moto", "backup --moto"),
            self.variant("mirror maker", "kafka --only mirror-maker"),
            self.variant("franz-go tests", "kafka --only franz-go"),
            self.variant("connect pipeline", "kafka --only connect"),
        ]);
        for name in LONG_FAULTS {
            let stage = self.variant(name, &format!("faults --only {name}"));
            self.stages.push(Stage { load: Exclusive, ..stage }.timeout_minutes(LONG_MINUTES));
        }

        let [build, _] = plan::kubernetes();
        let area = AreaCheck::EndToEnd(KUBERNETES.into());
        self.stages.push(build.inputs(Inputs::new(&["weft-cli"], &[]).in_areas_of(area.clone())));
        let mut discovery = self.variant(KUBERNETES, &format!("faults --only {KUBERNETES}"));
        discovery.inputs = discovery.inputs.map(|inputs| inputs.in_areas_of(area));
        self.stages.push(discovery);
    }

    fn add_limits(&mut self) {
        let inputs = self.product_and_check(&LIMITS);
        let cheapest = self.on_distribution(plan::e2e(LIMITS.args));
        self.stages.push(cheapest.clone().inputs(inputs.clone()));
        self.add_faults(&cheapest, &LIMITS);
        for family in LIMIT_FAMILIES.split_whitespace() {
            let stage = self.on_distribution(plan::e2e(&format!("limits --only {family}")));
            self.add_extended(stage.timeout_minutes(LONG_MINUTES).inputs(inputs.clone()), &LIMIT_FILES);
        }
    }

    fn add_sdks(&mut self) {
        self.stages.extend(sdks::SDKS.map(|sdk| self.on_distribution(sdks::proof(sdk, BUILD_BINARIES))));
        let proxied = self.variant("sdk behind nginx", "sdk --nginx");
        self.stages.push(Stage { load: Exclusive, ..proxied }.timeout_minutes(LONG_MINUTES));
        self.stages.push(Stage { load: Exclusive, ..self.variant("sdk in zones", "sdk --only zones") });
        let opentelemetry = xtask("opentelemetry feature", Heavy, &["step", "opentelemetry"]).after(BUILD_BINARIES);
        self.stages.push(opentelemetry.inputs(Inputs::new(&["weft-sdk"], &[])));
    }

    fn add_simulation(&mut self) -> Result<()> {
        let minutes = self.options.seed_minutes;
        let simulator = Inputs::new(&[scenarios::PACKAGE], &[]);
        let random =
            Inputs { excluded: vec![scenarios::DIRECTORY.into()], ..simulator.clone() }.in_areas_of(AreaCheck::Seeds);
        let [mut seeds, determinism] = plan::seeds(self.options.first_seed, u64::MAX);
        // The number of seeds depends on the CPU time that the stage gets.
        seeds.load = Exclusive;
        seeds.args.extend(["--minutes".into(), minutes.to_string()]);
        self.stages.push(seeds.timeout_minutes(u64::from(minutes) + 15).inputs(random.clone()));
        self.stages.push(determinism.inputs(random));

        let modules = scenarios::modules()?;
        let graph = ModuleGraph::read(scenarios::DIRECTORY)?;
        for module in &modules {
            let mut stage = plan::scenarios([module.as_str()]);
            if self.options.has_changed(&module_paths(scenarios::DIRECTORY, module)) {
                stage = stage.variable("WEFT_SIM_SEEDS", "all");
            }
            stage.name = format!("{} {module}", stage.name);
            stage.args.push(scenarios::INCLUDE_IGNORED.into());
            let excluded = graph.unused_by(module, modules.iter().map(String::as_str));
            let inputs = Inputs { excluded, ..simulator.clone() }.in_areas_of(AreaCheck::Scenarios(module.clone()));
            self.stages.push(stage.timeout_minutes(LONG_MINUTES).inputs(inputs));
        }
        Ok(())
    }

    /// The work per operation, against `checks/bench/counts.json`. Counting needs a dynamically linked binary, so it uses a release build.
    fn add_counts(&mut self) {
        let stage = xtask("bench counts", Exclusive, &["bench", "counts", "--check"]).timeout_minutes(LONG_MINUTES);
        let inputs = Inputs::new(&["weft-cli"], &["bench", "node/broker", "node/mesh", "node/net"]);
        self.stages.push(stage.clone().inputs(inputs.in_areas_of(AreaCheck::Seeds)));

        let mut calls = stage;
        calls.args.extend(["--only".into(), "call".into()]);
        for (stage, sources) in
            [(calls, "checks/bench/src/counts"), (plan::instruction_counts(), "checks/bench/src/check")]
        {
            let fault = stage.with_fault("slower", "instructions, up from");
            self.add_extended(fault.inputs(Inputs::new(&[], &[sources])), &[sources]);
        }
    }

    fn add_system(&mut self) {
        for check in &LONG_CHECKS {
            let stage = self.system(check.args, &["step", "e2e", check.args]);
            self.stages.push(stage.clone().inputs(self.product_and_check(check)));
            self.add_faults(&stage, check);
        }
        for release in 1..self.options.releases {
            let stage = self.system(&format!("release {release} upgrade"), &["step", "upgrade", &release.to_string()]);
            self.add_extended(stage.inputs(self.product_and_check(&UPGRADE)), &OLD_RELEASE_FILES);
        }
    }

    /// Adds a stage that a release needs only if one of `paths` has changed.
    fn add_extended(&mut self, stage: Stage, paths: &[impl AsRef<Path>]) {
        if self.options.has_changed(paths) || self.options.named.contains(&stage.name) {
            self.stages.push(stage);
        }
    }

    /// An injected fault tests the check, not the product, so it depends only on the check's own code and client programs.
    fn add_faults(&mut self, stage: &Stage, check: &Check) {
        let mut paths = Vec::from(module_paths(E2E_SOURCES, check.module));
        paths.push(format!("checks/e2e/{}", check.module));
        paths.extend(check.reads.iter().filter(|path| path.starts_with("examples")).map(|path| (*path).to_owned()));
        for script in self.e2e.scripts_of(check.module) {
            paths.extend([format!("checks/e2e/python/{script}"), format!("checks/e2e/node/{script}")]);
        }

        for (fault, failure) in check.faults {
            let inputs = Inputs { paths: paths.clone(), ..Inputs::default() };
            self.add_extended(stage.with_fault(fault, failure).inputs(inputs), &paths);
        }
    }

    /// Makes a stage test the binary that users run.
    fn on_distribution(&self, stage: Stage) -> Stage {
        if self.options.has_own_binary {
            return stage;
        }
        stage.variable("WEFT_BIN", &target_directory().join("dist/weft").to_string_lossy()).needs(RELEASE)
    }

    fn system(&self, name: &str, args: &[&str]) -> Stage {
        let stage = xtask(&format!("system {name}"), Exclusive, args).timeout_minutes(LONG_MINUTES);
        self.on_distribution(stage.needs(BUILD_BINARIES).after(TOOLS))
    }

    /// Returns a stage that runs a check with other arguments.
    fn variant(&self, name: &str, args: &str) -> Stage {
        let check = CHECKS.iter().find(|check| subcommand(check.args) == subcommand(args));
        let inputs = self.product_and_check(check.expect("a unit test builds the plan"));
        self.on_distribution(Stage { name: format!("e2e {name}"), load: Heavy, ..plan::e2e(args) }).inputs(inputs)
    }

    /// The check, the parts of the product that it covers, the shared harness, and the other checks whose code it uses.
    fn product_and_check(&self, check: &Check) -> Inputs {
        // Several checks install their Node.js packages with `tools.py`.
        let paths = [check.reads, check.covers, &["examples/tools.py"]].concat();
        let modules = CHECKS.iter().chain(&LONG_CHECKS).chain([&LIMITS]).map(|check| check.module);
        let inputs = Inputs::new(&["weft-cli", "weft-e2e", "hello", "quickstart"], &paths);
        Inputs { excluded: self.e2e.unused_by(check.module, modules), ..inputs }
            .in_areas_of(AreaCheck::EndToEnd(subcommand(check.args).to_owned()))
    }
}
