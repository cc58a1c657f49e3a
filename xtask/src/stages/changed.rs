//! The scope of `cargo xtask test`: either the fixed sample, or the tests and checks that some changed files can affect.
//!
//! Cargo's dependency graph selects the unit tests, and the table in `areas.rs` selects the slow checks.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::areas::{ALL, Area, KUBERNETES, SAMPLE, area_of};
use super::e2e_checks::CHECKS;
use super::scenarios;
use super::workspace::{Package, Workspace};
use crate::commands::{output, root};

/// The tests and checks to run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Scope {
    /// The packages whose tests run.
    pub(super) packages: BTreeSet<String>,
    /// The modules of simulator scenarios.
    pub(super) scenarios: BTreeSet<String>,
    /// Whether a few random seeds run.
    pub(super) seeds: bool,
    /// The end-to-end checks, as arguments for `weft-e2e`, in the order of their priority.
    pub(super) checks: Vec<&'static str>,
    /// The pages of the manual whose commands run, without `docs/` and `.md`.
    pub(super) pages: BTreeSet<String>,
    /// The SDKs whose linters and tests run.
    pub(super) sdks: BTreeSet<&'static str>,
    /// Whether the compatibility gate runs.
    pub(super) compatibility: bool,
}

impl Scope {
    /// The scope of CI.
    pub(super) fn sample(workspace: &Workspace) -> Result<Scope> {
        let mut scope = Scope::default();
        scope.add_sample(workspace)?;
        Ok(scope)
    }

    /// The scope of changes to `paths`, which are relative to the workspace root.
    pub(super) fn of_changes(workspace: &Workspace, paths: &[String]) -> Result<Scope> {
        let mut scope = Scope::default();
        for path in paths {
            let Some((area, _)) = area_of(path) else {
                scope.add_sample(workspace)?;
                continue;
            };
            if !scope.add_test_module(path)? {
                scope.add_area(area)?;
            }
            match workspace.owner(path) {
                // A patched dependency is linked through a third-party crate, which the graph does not include.
                Some(package) if package.directory.starts_with("stand-ins") => scope.add_sample(workspace)?,
                Some(package) => scope.add_package(workspace, package),
                None => scope.pages.extend(page_with_commands(path)),
            }
        }
        // A whole check covers its parts, and `command-line` covers every page.
        let selected = scope.checks.clone();
        scope.checks.retain(|check| check.split_once(' ').is_none_or(|(whole, _)| !selected.contains(&whole)));
        scope.pages.retain(|_| !selected.contains(&"command-line"));
        Ok(scope)
    }

    fn add_sample(&mut self, workspace: &Workspace) -> Result<()> {
        self.packages.extend(workspace.packages.iter().map(|package| package.name.clone()));
        self.compatibility = true;
        self.add_area(&SAMPLE)
    }

    fn add_area(&mut self, area: &Area) -> Result<()> {
        match area.scenarios {
            ALL => self.scenarios.extend(scenarios::modules()?),
            modules => self.scenarios.extend(modules.split_whitespace().map(str::to_owned)),
        }
        match area.checks {
            [ALL] => self.add_checks(CHECKS.iter().map(|check| check.args)),
            checks => self.add_checks(checks.iter().copied()),
        }
        self.seeds |= area.seeds;
        self.sdks.extend(area.sdks);
        self.packages.extend(area.readers.iter().map(|name| (*name).to_owned()));
        Ok(())
    }

    fn add_checks(&mut self, checks: impl IntoIterator<Item = &'static str>) {
        for check in checks {
            if !self.checks.contains(&check) {
                self.checks.push(check);
            }
        }
    }

    /// If `path` is in the module of a scenario or an end-to-end check, selects that one and returns true.
    fn add_test_module(&mut self, path: &str) -> Result<bool> {
        let module_in = |directory| {
            Some(Path::new(path).strip_prefix(directory).ok()?.iter().next()?.to_str()?.trim_end_matches(".rs"))
        };
        if let Some(module) = module_in(scenarios::DIRECTORY)
            && scenarios::modules()?.contains(module)
        {
            self.scenarios.insert(module.to_owned());
            return Ok(true);
        }
        if path == "checks/e2e/src/faults/kubernetes_services.rs" {
            self.add_checks([KUBERNETES]);
            return Ok(true);
        }
        let module = module_in("checks/e2e/src");
        let checks: Vec<_> =
            CHECKS.iter().filter(|check| Some(check.module) == module).map(|check| check.args).collect();
        self.add_checks(checks.iter().copied());
        Ok(!checks.is_empty())
    }

    fn add_package(&mut self, workspace: &Workspace, changed: &Package) {
        let rebuilt = workspace.dependents(&changed.name);
        for package in &workspace.packages {
            let tests_use_it = package.dev_dependencies.iter().any(|name| rebuilt.contains(name.as_str()));
            if rebuilt.contains(package.name.as_str()) || tests_use_it {
                self.packages.insert(package.name.clone());
            }
        }
        self.compatibility |= rebuilt.contains("weft-cli") || rebuilt.contains("weft-compat");
    }
}

/// Returns the name of the manual's page at `path`, if it has a block of shell commands.
fn page_with_commands(path: &str) -> Option<String> {
    let name = path.strip_prefix("docs/")?.strip_suffix(".md")?;
    let text = std::fs::read_to_string(root().join(path)).ok()?;
    text.lines().any(|line| ["```sh", "```bash", "```console"].contains(&line.trim())).then(|| name.to_owned())
}

/// The files that `--changed` considers: those that differ from the commit `since`, or from the default base.
pub(super) fn paths(since: Option<&str>) -> Result<Vec<String>> {
    let base = since.map_or_else(default_base, |commit| Some(commit.to_owned()));
    let base = base.context("there is no earlier commit to compare with; pass --since")?;
    let paths = paths_since(&base)?;
    println!("files changed since {base}: {}", paths.len());
    Ok(paths)
}

/// The files that differ from `commit`, including untracked ones.
fn paths_since(commit: &str) -> Result<Vec<String>> {
    let modified = output("git", &["diff", "--name-only", "--no-renames", "-z", commit, "--"])?;
    let untracked = output("git", &["ls-files", "--others", "--exclude-standard", "-z"])?;
    Ok((modified + &untracked).split_terminator('\0').map(str::to_owned).collect())
}

fn default_base() -> Option<String> {
    ["@{upstream}", "origin/HEAD", "HEAD~1"].into_iter().find_map(|other| {
        let merge_base = Command::new("git").args(["merge-base", "HEAD", other]).current_dir(root()).output().ok()?;
        merge_base.status.success().then(|| String::from_utf8_lossy(&merge_base.stdout).trim().to_owned())
    })
}
