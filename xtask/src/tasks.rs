//! Commands that build one tool and run it in the foreground: `sim`, `e2e`, `bench`, `fuzz` and `hooks`.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};

use crate::commands::{cargo, cargo_command, dev_binary, output, root, run, target_directory};
use crate::stages::build;
use crate::{compat, release};

/// Runs `weft-sim run` with `rest`, on the dev build or an optimised one.
pub(crate) fn sim(is_release: bool, rest: &[String]) -> Result<()> {
    let binary = if is_release {
        build::optimised_simulator()?
    } else {
        build::binaries()?;
        dev_binary("weft-sim")
    };
    exec(Command::new(binary).arg("run").args(rest))
}

/// Builds the binaries and runs one end-to-end check.
pub(crate) fn e2e(rest: &[String]) -> Result<()> {
    build::binaries()?;
    e2e_with_inputs(rest)
}

/// Runs one end-to-end check, after building the container image or the releases that it needs.
pub(crate) fn e2e_with_inputs(rest: &[String]) -> Result<()> {
    match rest.first().context("specify a check")?.as_str() {
        // Without podman, the check itself reports what is missing.
        "containers" if release::is_installed("podman") => drop(release::image("weft:latest")?),
        "upgrade" if !rest.iter().any(|argument| argument.starts_with("--previous")) => {
            return upgrade(&rest[1..]);
        }
        "upgrade-paths" => return compat::upgrade_paths(compat::OLDEST_BINARY, &rest[1..]),
        _ => {}
    }
    exec(Command::new(dev_binary("weft-e2e")).args(rest))
}

/// Checks the upgrade paths from the last release, and then its rolling upgrade under load.
fn upgrade(rest: &[String]) -> Result<()> {
    let commits = release::released_commits()?;
    compat::upgrade_paths(commits.len(), &[])?;
    let previous = release::binary_of(commits.last().context("there is no release")?)?;
    exec(Command::new(dev_binary("weft-e2e")).args(["upgrade", "--previous"]).arg(previous).args(rest))
}

/// Runs `weft-bench` on a release build, or on the binary that `WEFT_BIN` names.
pub(crate) fn bench(rest: &[String]) -> Result<()> {
    build_optimised(std::env::var_os("WEFT_BIN").is_none())?;
    exec(Command::new(target_directory().join("release/weft-bench")).args(rest))
}

/// Builds `weft-bench`, and optionally `weft`, with the release profile. The whole workspace would take many minutes longer.
fn build_optimised(with_weft: bool) -> Result<()> {
    let mut build = vec!["build", "--release", "--bins", "--package", "weft-bench"];
    if with_weft {
        build.extend(["--package", "weft-cli"]);
    }
    cargo(&build)
}

/// Runs each decoder's fuzz test for `seconds`, from a new seed. The tests are optimised, unlike those of `test`.
pub(crate) fn fuzz(seconds: u64) -> Result<()> {
    let seed = SystemTime::now().duration_since(UNIX_EPOCH).context("read the clock")?.as_secs();
    println!("seed {seed}");
    let mut command = cargo_command(&["test", "--workspace", "--lib", "--bins", "fuzz_"]);
    run(command.env("WEFT_FUZZ_SEED", seed.to_string()).env("WEFT_FUZZ_SECONDS", seconds.to_string()))
}

/// Installs the Git pre-commit hook.
pub(crate) fn hooks() -> Result<()> {
    let directory = root().join(output("git", &["rev-parse", "--git-path", "hooks"])?.trim());
    std::fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    let hook = directory.join("pre-commit");
    std::fs::write(&hook, "#!/bin/sh\nset -e\ncargo fmt --all --check\ncargo xtask rules\n")
        .with_context(|| format!("write {}", hook.display()))?;
    std::fs::set_permissions(&hook, PermissionsExt::from_mode(0o755))?;
    println!("{} runs before each commit", hook.display());
    Ok(())
}

/// Replaces this process with the command, which preserves its exit status. Returns only on failure.
fn exec(command: &mut Command) -> Result<()> {
    Err(command.current_dir(root()).exec()).with_context(|| format!("start {:?}", command.get_program()))
}
