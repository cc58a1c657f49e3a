//! Running Cargo and other programs from the workspace root.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Runs Cargo and fails unless it succeeds.
pub(crate) fn cargo(args: &[&str]) -> Result<()> {
    run(&mut cargo_command(args))
}

/// Returns a Cargo command that runs in the workspace root.
pub(crate) fn cargo_command(args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args).current_dir(root());
    remove_package_variables(&mut command);
    command
}

/// Removes the variables that `cargo run` sets for xtask. Some build scripts track them, and would trigger a rebuild.
pub(crate) fn remove_package_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
}

/// Runs a command and fails unless it succeeds.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("start {:?}", command.get_program()))?;
    ensure!(status.success(), "{} failed with {status}", command_line(command));
    Ok(())
}

/// Runs a program in the workspace root and returns its standard output.
pub(crate) fn output(program: &str, args: &[&str]) -> Result<String> {
    stdout_of(Command::new(program).args(args).current_dir(root()))
}

/// Runs a command and returns its standard output.
pub(crate) fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("start {:?}", command.get_program()))?;
    ensure!(output.status.success(), "{} failed with {}", command_line(command), output.status);
    String::from_utf8(output.stdout).with_context(|| format!("{} printed invalid UTF-8", command_line(command)))
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    format!("`{}`", words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" "))
}

/// Whether the environment variable `CI` is `true`.
pub(crate) fn in_ci() -> bool {
    std::env::var("CI").as_deref() == Ok("true")
}

/// The root directory of the workspace.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a subdirectory of the workspace")
}

/// Cargo's target directory.
pub(crate) fn target_directory() -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(directory) => root().join(directory),
        None => root().join("target"),
    }
}

/// Creates and returns the directory for files that outlive `cargo clean`, and that all checkouts share.
pub(crate) fn cache_directory() -> Result<PathBuf> {
    let configured = std::env::var_os("XDG_CACHE_HOME").filter(|directory| !directory.is_empty()).map(PathBuf::from);
    let cache = configured.or_else(|| Some(std::env::home_dir()?.join(".cache")));
    let directory = cache.context("there is no cache directory; set XDG_CACHE_HOME")?.join("weft-proof");
    std::fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    Ok(directory)
}

/// The path of an executable that was built with the dev profile.
pub(crate) fn dev_binary(name: &str) -> PathBuf {
    target_directory().join("debug").join(name)
}
