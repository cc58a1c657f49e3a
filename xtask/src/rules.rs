//! Repository rules that Cargo and the compiler cannot enforce: allowed dependencies, file size, and the accuracy of the docs.

mod book;
mod packages;
mod pages;
mod sources;
#[cfg(test)]
mod tests;

use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::commands::root;

/// Checks every rule and lists all violations, one per line.
pub(crate) fn check() -> Result<()> {
    let mut violations = Vec::new();
    let crates = packages::workspace_members()?;
    let files = sources::check(&mut violations)?;
    packages::check(&crates, &mut violations)?;
    pages::check(&crates, &mut violations)?;
    book::check(&mut violations)?;
    if !violations.is_empty() {
        bail!("rules violated:\n  {}", violations.join("\n  "));
    }
    println!("rules: {files} source files checked");
    Ok(())
}

/// Runs a program in the repository root and returns its standard output.
fn output(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).current_dir(root()).output();
    let output = output.with_context(|| format!("start {program} {}", args[0]))?;
    if !output.status.success() {
        bail!("{program} {}: {}", args[0], String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
