//! Compares the Cargo features of the default `weft` build with those of the workspace build that the tests use.
//!
//! The workspace build enables more features. If the code of `weft` came to depend on one of them, the tests would pass
//! and `cargo install` would fail. This stage fails when a new difference appears, which takes a second where a second
//! build takes minutes. The default build itself runs in `proof` and in its own GitHub job.
//!
//! The stage also checks that the package `workspace-features` enables all features of the workspace build.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::build::FEATURES_PACKAGE;
use super::workspace::Workspace;
use crate::commands::{cargo_command, stdout_of};

/// Features that only the workspace build enables. Code that is part of the default `weft` must not use them.
const WORKSPACE_ONLY: &[(&str, &[&str])] = &[
    // For tests and the simulator.
    ("tokio", &["test-util"]),
    ("weft-proto", &["default"]),
    // For the end-to-end checks, through lzma-rust2.
    ("sha2", &["alloc", "default", "oid"]),
];
/// The feature with which any of Weft's own crates exports its test fixtures.
const FIXTURES_FEATURE: &str = "testing";

/// The enabled features of each package, by name and version.
type Features = BTreeMap<(String, String), BTreeSet<String>>;

pub(super) fn check() -> Result<()> {
    check_default_build()?;
    check_features_package()
}

/// A difference would make `cargo xtask unit` compile libraries again.
fn check_features_package() -> Result<()> {
    let workspace = Workspace::load()?;
    let mut missing = BTreeSet::new();
    // The second set includes macros and build scripts. Cargo resolves their features separately, but `cargo tree` mixes both.
    for edges in ["normal,dev,no-proc-macro", "normal,dev,build"] {
        let enabled = tree(&["--package", FEATURES_PACKAGE, "--edges", edges])?;
        for (key, features) in tree(&["--workspace", "--edges", edges])? {
            let is_leaf = features.is_empty() && workspace.find(&key.0).is_ok();
            if !is_leaf && enabled.get(&key) != Some(&features) {
                missing.insert(format!("{} {features:?}", key.0));
            }
        }
    }
    ensure!(
        missing.is_empty(),
        "{FEATURES_PACKAGE} does not enable {}; add the new dependency or feature to xtask/{FEATURES_PACKAGE}/Cargo.toml",
        Vec::from_iter(missing).join(", "),
    );
    Ok(())
}

fn check_default_build() -> Result<()> {
    let default_build = tree(&["--package", "weft-cli", "--edges", "normal,no-proc-macro"])?;
    let workspace_build = tree(&["--workspace", "--edges", "normal,dev,no-proc-macro"])?;
    // Weft's code can only name the items of its direct dependencies.
    let direct = tree(&["--workspace", "--edges", "normal", "--depth", "1", "--no-dedupe"])?;
    let unexpected = unexpected_features(&default_build, &workspace_build, &direct);
    ensure!(
        unexpected.is_empty(),
        "only the workspace build enables {}; if `weft` uses a feature, enable it in Cargo.toml, else add it to \
         WORKSPACE_ONLY in {}",
        unexpected.join(", "),
        file!(),
    );
    Ok(())
}

fn tree(selection: &[&str]) -> Result<Features> {
    let mut command = cargo_command(&["tree", "--locked", "--prefix", "none", "--format", "{p}|{f}"]);
    let features = parse_tree(&stdout_of(command.args(selection))?);
    ensure!(features.keys().any(|(name, _)| name == "tokio"), "cannot parse the output of `cargo tree`");
    Ok(features)
}

fn parse_tree(tree: &str) -> Features {
    let mut packages = Features::new();
    for (package, features) in tree.lines().filter_map(|line| line.trim_end_matches(" (*)").rsplit_once('|')) {
        let mut words = package.split(' ').map(str::to_owned);
        let key = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        packages.entry(key).or_default().extend(features.split_terminator(',').map(str::to_owned));
    }
    packages
}

fn unexpected_features(default_build: &Features, workspace_build: &Features, direct: &Features) -> Vec<String> {
    let is_known = |package: &str, feature: &str| {
        (package.starts_with("weft-") && feature == FIXTURES_FEATURE)
            || WORKSPACE_ONLY.iter().any(|(name, features)| *name == package && features.contains(&feature))
    };
    let mut unexpected = Vec::new();
    for (key, enabled) in default_build.iter().filter(|(key, _)| direct.contains_key(*key)) {
        let (name, _) = key;
        let added = workspace_build.get(key).into_iter().flatten().filter(|feature| !enabled.contains(*feature));
        unexpected.extend(added.filter(|feature| !is_known(name, feature)).map(|feature| format!("{name}/{feature}")));
    }
    unexpected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_new_feature_of_a_direct_dependency() {
        let default_build = parse_tree("weft-node v0.1.0 (/src/node)|\ntokio v1.5.0|net,rt\nmio v1.0.0|net\n");
        let workspace_build = parse_tree(
            "weft-node v0.1.0 (/src/node)|testing\ntokio v1.5.0|fs,net,rt,test-util (*)\nmio v1.0.0|log,net\n",
        );
        let direct = parse_tree("weft-node v0.1.0 (/src/node)|\ntokio v1.5.0|\n");
        assert_eq!(unexpected_features(&default_build, &workspace_build, &direct), ["tokio/fs"]);
        assert!(unexpected_features(&default_build, &default_build, &direct).is_empty());
    }
}
