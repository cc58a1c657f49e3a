//! The stage `scripts`: Ruff and ESLint on Python and JavaScript files, and mypy on Python files that are not tests.
//! The SDKs have their own stages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::linters::skip;
use super::sdks;
use crate::commands::{in_ci, output, root, run, target_directory};
use crate::release;

/// Files that predate this stage, one path per line. Never add to the list.
const EXEMPT_FILES: &str = include_str!("../../lint/exempt.txt");
const ESLINT_CONFIG: &str = include_str!("../../lint/eslint.config.mjs");

const RUFF: &str = "ruff==0.17.9";
const MYPY: &str = "mypy==2.5.0";
const ESLINT_PACKAGES: [&str; 3] = ["eslint@10.17.0", "@eslint/js@10.0.1", "globals@17.16.0"];

/// Checks all files that are not exempt. Installs the tools into the target directory on first use.
pub(super) fn check() -> Result<()> {
    let listed = output("git", &["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
    let files: Vec<&str> = listed.split_terminator('\0').filter(|path| root().join(path).exists()).collect();

    let python = checked_files(&files, &["py"]);
    if !python.is_empty() {
        run(python_tool(RUFF)?.args(["check", "--no-cache", "--target-version", "py315"]).args(&python))?;
    }
    let sources: Vec<&str> = python.into_iter().filter(|path| !is_test(path)).collect();
    if !sources.is_empty() {
        run(python_tool(MYPY)?.args(["--strict", "--cache-dir", "/dev/null"]).args(sources))?;
    }

    if !release::is_installed("npm") {
        ensure!(!in_ci(), "npm is not installed");
        return skip("npm is not installed, so JavaScript was not checked");
    }
    run(eslint()?.args(checked_files(&files, &["js", "mjs", "cjs"])))
}

fn checked_files<'a>(files: &[&'a str], extensions: &[&str]) -> Vec<&'a str> {
    let has_extension = |path: &str| path.rsplit_once('.').is_some_and(|(_, last)| extensions.contains(&last));
    let is_exempt = |path: &str| sdks::contains(path) || EXEMPT_FILES.lines().any(|exempt| exempt == path);
    files.iter().copied().filter(|path| has_extension(path) && !is_exempt(path)).collect()
}

fn is_test(path: &str) -> bool {
    Path::new(path).components().any(|part| part.as_os_str() == "e2e" || part.as_os_str() == "tests")
}

/// Returns the command of the tool that `requirement`, `NAME==VERSION`, installs.
fn python_tool(requirement: &str) -> Result<Command> {
    let directory = installed(requirement, |directory| {
        let mut install = Command::new("python3");
        run(install.args(["-m", "pip", "install", "--quiet", "--upgrade", requirement, "--target"]).arg(directory))
    })?;
    let name = requirement.split_once("==").map_or(requirement, |(name, _)| name);
    let mut command = Command::new(directory.join("bin").join(name));
    command.env("PYTHONPATH", directory).current_dir(root());
    Ok(command)
}

fn eslint() -> Result<Command> {
    let directory = installed(ESLINT_PACKAGES[0], |directory| {
        let mut install = Command::new("npm");
        install.args(["install", "--silent", "--no-audit", "--no-fund", "--prefix"]).arg(directory);
        run(install.args(ESLINT_PACKAGES))
    })?;
    // The configuration imports packages, so it must be beside `node_modules`.
    let config = directory.join("eslint.config.mjs");
    fs::write(&config, ESLINT_CONFIG).with_context(|| format!("write {}", config.display()))?;

    let mut command = Command::new(directory.join("node_modules/.bin/eslint"));
    command.args(["--max-warnings", "0", "--config"]).arg(config).current_dir(root());
    Ok(command)
}

/// Returns the directory of a tool. Calls `install` unless an earlier call has completed.
fn installed(name: &str, install: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let directory = target_directory().join("linters").join(name);
    let marker = directory.join(".installed");
    if !marker.exists() {
        fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
        install(&directory).with_context(|| format!("install {name}"))?;
        fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))?;
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_new_files_and_type_checks_only_sources() {
        let files = [
            "checks/e2e/python/client.py",
            "checks/e2e/python/new.py",
            "examples/new.py",
            "sdk/python/new.py",
            "checks/e2e/node/new.js",
        ];
        let python = checked_files(&files, &["py"]);
        assert_eq!(python, ["checks/e2e/python/new.py", "examples/new.py"]);
        assert_eq!(python.into_iter().map(is_test).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn every_exempt_file_exists() {
        let missing: Vec<_> = EXEMPT_FILES.lines().filter(|path| !root().join(path).exists()).collect();
        assert_eq!(missing, [""; 0]);
    }
}
