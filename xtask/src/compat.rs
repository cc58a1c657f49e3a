//! `cargo xtask add-release`: records a released commit for the compatibility gate.

use anyhow::Result;

use crate::commands::{cargo_command, output, run};
use crate::release::{binary_of, with_checkout};

/// Builds `revision` and records its fixtures in a new directory of `compat/releases`.
pub(crate) fn add_release(revision: &str) -> Result<()> {
    let commit = output("git", &["rev-parse", "--verify", &format!("{revision}^{{commit}}")])?;
    let commit = commit.trim();
    let binary = binary_of(commit)?;
    with_checkout(commit, |source| {
        let mut cargo = cargo_command(&["run", "--quiet", "-p", "weft-compat", "--", "record", "--commit", commit]);
        run(cargo.arg("--binary").arg(&binary).arg("--source").arg(source))
    })
}
