//! The stages that `--changed` selects in this workspace.

use super::*;
use crate::stages::areas::AREAS;
use crate::stages::plan;

fn workspace() -> Workspace {
    Workspace::load().expect("Cargo describes the workspace")
}

fn scope(paths: &[&str]) -> Scope {
    let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
    Scope::of_changes(&workspace(), &paths).expect("the scenarios are listed")
}

/// The names of the selected stages, sorted, without the static checks that always run.
fn stages(paths: &[&str]) -> Vec<String> {
    let stages = plan::test(&workspace(), &scope(paths)).into_iter().map(|stage| stage.name);
    let mut names: Vec<String> =
        stages.filter(|name| !["fmt", "rules", "features", "workflows", "scripts"].contains(&&**name)).collect();
    names.sort();
    names
}

#[test]
fn a_frontend_selects_its_dependents_and_its_own_scenarios_and_checks() {
    let path = "node/frontends/thrift/src/lib.rs";
    let expected = [
        "build binaries",
        "build tests",
        "clippy",
        "compatibility",
        "e2e behaviour --only thrift/",
        "e2e thrift",
        "sim scenarios",
        "tools",
        "unit weft-cli",
        "unit weft-cli-node",
        "unit weft-frontend-thrift",
        "unit weft-node",
        "unit weft-sim",
    ];
    assert_eq!(stages(&[path]), expected);
    assert_eq!(Vec::from_iter(scope(&[path]).scenarios), ["thrift"]);
}

#[test]
fn an_area_includes_checks_that_ci_does_not_run() -> Result<()> {
    let in_ci = Scope::sample(&workspace())?.checks;
    for (path, check) in [("node/console/src/lib.rs", "console"), ("kubernetes/node/src/lib.rs", KUBERNETES)] {
        assert!(scope(&[path]).checks.contains(&check) && !in_ci.contains(&check), "{path}");
    }
    Ok(())
}

#[test]
fn kafka_groups_do_not_rebuild_tls_or_storage() {
    let scope = scope(&["cluster/kafka/src/group/join.rs"]);
    assert!(scope.packages.contains("weft-shard") && scope.checks.contains(&"kafka"));
    assert!(!scope.packages.contains("weft-tls") && !scope.packages.contains("weft-storage"));
}

#[test]
fn a_dev_dependency_selects_only_the_tests_that_use_it() {
    let scope = scope(&["checks/fuzz/golden/card.bin"]);
    assert!(scope.packages.contains("weft-batch") && !scope.packages.contains("weft-bench"));
    assert!(scope.checks.is_empty() && scope.scenarios.is_empty() && !scope.compatibility);
}

#[test]
fn a_check_or_scenario_selects_itself_and_the_shared_harness_selects_all() {
    assert_eq!(scope(&["checks/e2e/src/tls/rollover.rs", "checks/e2e/src/tls.rs"]).checks, ["tls"]);
    assert_eq!(scope(&["checks/e2e/src/report.rs"]).checks.len(), CHECKS.len());
    assert_eq!(Vec::from_iter(scope(&["sim-tests/tests/sim/kafka/mod.rs"]).scenarios), ["kafka"]);
    assert!(scope(&["sim-tests/src/lib.rs"]).scenarios.len() > 40);
}

#[test]
fn a_whole_check_replaces_its_parts() {
    assert_eq!(scope(&["proto/thrift/src/lib.rs", "node/broker/src/lib.rs"]).checks, ["thrift", "behaviour"]);
}

#[test]
fn a_page_selects_its_commands_and_the_tests_that_read_it() {
    let expected = ["build binaries", "build tests", "clippy", "e2e manual", "unit weft-cli", "unit weft-node"];
    assert_eq!(stages(&["docs/events/files.md"]), expected);
    assert_eq!(Vec::from_iter(scope(&["docs/events/files.md", "docs/SUMMARY.md"]).pages), ["events/files"]);
}

#[test]
fn a_file_that_no_test_reads_builds_nothing() {
    assert!(stages(&["CHANGELOG.md", ".github/workflows/ci.yml"]).is_empty());
}

#[test]
fn an_unknown_or_global_file_selects_all_of_ci() -> Result<()> {
    let sample = Scope::sample(&workspace())?;
    for path in ["Cargo.lock", ".ci/run", "nodes/new.rs", "docs.rs", "stand-ins/base2histogram/src/lib.rs"] {
        assert_eq!(scope(&[path]), sample, "{path}");
    }
    Ok(())
}

#[test]
fn every_crate_has_an_area() {
    for package in workspace().packages {
        let (_, path) = area_of(&package.directory).unwrap_or_else(|| panic!("{} has no area", package.name));
        // These directories are crates themselves, so a crate below them must not inherit their area.
        assert!(path == package.directory || !["node", "proto"].contains(&path), "{} has no area", package.name);
    }
}

#[test]
fn the_tables_name_existing_paths_scenarios_and_packages() -> Result<()> {
    let workspace = workspace();
    let modules = scenarios::modules()?;
    for area in AREAS.iter().chain([&SAMPLE]) {
        for path in area.paths {
            assert!(root().join(path).exists(), "{path}");
        }
        for module in area.scenarios.split_whitespace() {
            assert!(module == ALL || modules.contains(module), "{module}");
        }
        for name in area.readers {
            assert_eq!(workspace.find(name)?.name, *name);
        }
    }
    for check in CHECKS.iter().chain(&crate::stages::e2e_checks::LONG_CHECKS) {
        let module = root().join("checks/e2e/src").join(check.module);
        assert!(module.is_dir() || module.with_extension("rs").exists(), "{}", check.module);
    }
    Ok(())
}
