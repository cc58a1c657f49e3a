//! The workspace's packages and the dependencies between them, from `cargo metadata`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::commands::{cargo_command, root, stdout_of};

/// One member of the workspace.
pub(super) struct Package {
    pub(super) name: String,
    /// Relative to the workspace root.
    pub(super) directory: String,
    /// Normal and build dependencies.
    pub(super) dependencies: Vec<String>,
    pub(super) dev_dependencies: Vec<String>,
    pub(super) has_tests: bool,
    pub(super) has_doc_tests: bool,
}

/// All members of the workspace.
pub(super) struct Workspace {
    pub(super) packages: Vec<Package>,
}

impl Workspace {
    pub(super) fn load() -> Result<Workspace> {
        let metadata = stdout_of(&mut cargo_command(&["metadata", "--no-deps", "--format-version", "1"]))?;
        let metadata: Value = serde_json::from_str(&metadata).context("parse the output of `cargo metadata`")?;
        let packages = metadata["packages"].as_array().context("`cargo metadata` lists no packages")?;
        let packages = packages.iter().map(|package| parse(package).context("unexpected output of `cargo metadata`"));
        Ok(Workspace { packages: packages.collect::<Result<_>>()? })
    }

    /// The innermost package that contains a path.
    pub(super) fn owner(&self, path: &str) -> Option<&Package> {
        let containing = self.packages.iter().filter(|package| Path::new(path).starts_with(&package.directory));
        containing.max_by_key(|package| package.directory.len())
    }

    /// Finds a package by its name, with or without `weft-`, or by its directory.
    pub(super) fn find(&self, name: &str) -> Result<&Package> {
        let matches = |package: &&Package| {
            package.name == name
                || package.name.strip_prefix("weft-") == Some(name)
                || Path::new(&package.directory) == Path::new(name)
        };
        self.packages.iter().find(matches).with_context(|| {
            let names: Vec<&str> = self.packages.iter().map(|package| package.name.as_str()).collect();
            format!("there is no crate {name:?}; use one of {}", names.join(", "))
        })
    }

    /// The names of a package and of all workspace packages that it links, directly or not.
    #[cfg(test)]
    fn dependencies<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        let mut pending = vec![name];
        while let Some(next) = pending.pop() {
            if let Some(package) = self.packages.iter().find(|package| package.name == next)
                && found.insert(next)
            {
                pending.extend(package.dependencies.iter().map(String::as_str));
            }
        }
        found
    }

    /// The names of a package and of all packages that link it, directly or not.
    pub(super) fn dependents<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::from([name]);
        let mut pending = vec![name];
        while let Some(next) = pending.pop() {
            for package in &self.packages {
                if package.dependencies.iter().any(|dependency| dependency == next) && found.insert(&package.name) {
                    pending.push(&package.name);
                }
            }
        }
        found
    }
}

fn parse(package: &Value) -> Option<Package> {
    let dependencies = package["dependencies"].as_array()?;
    let names = |dev: bool| {
        let of_kind = dependencies.iter().filter(|dependency| (dependency["kind"] == "dev") == dev);
        of_kind.filter_map(|dependency| dependency["name"].as_str().map(str::to_owned)).collect()
    };
    let directory = Path::new(package["manifest_path"].as_str()?).parent()?.strip_prefix(root()).ok()?;
    Some(Package {
        name: package["name"].as_str()?.to_owned(),
        directory: directory.to_str()?.to_owned(),
        dependencies: names(false),
        dev_dependencies: names(true),
        has_tests: package["targets"].as_array()?.iter().any(|target| target["test"] == true),
        has_doc_tests: package["targets"].as_array()?.iter().any(|target| target["doctest"] == true),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stages::build::FEATURES_PACKAGE;

    fn manifest() -> Result<toml::Table> {
        Ok(std::fs::read_to_string(root().join("Cargo.toml"))?.parse()?)
    }

    #[test]
    fn plain_cargo_commands_select_exactly_the_product() -> Result<()> {
        let workspace = Workspace::load()?;
        let mut selected = BTreeSet::new();
        for directory in manifest()?["workspace"]["default-members"].as_array().context("not a list")? {
            selected.insert(workspace.find(directory.as_str().context("not a path")?)?.name.as_str());
        }
        let mut expected = workspace.dependencies("weft-cli");
        expected.extend([FEATURES_PACKAGE, "base2histogram"]);
        assert_eq!(selected, expected);
        Ok(())
    }

    #[test]
    fn the_quick_profile_resets_every_hot_crate() -> Result<()> {
        let manifest = manifest()?;
        let crates =
            |profile: &str| manifest["profile"][profile]["package"].as_table().map(|it| Vec::from_iter(it.keys()));
        assert_eq!(crates("quick"), crates("release"));
        Ok(())
    }
}
