//! `cargo xtask add-release`: records a released commit for the compatibility gate.

use std::process::Command;

use anyhow::Result;

use crate::commands::{dev_binary, output, run};
use crate::release::{binary_of, with_checkout};
use crate::stages::build;

/// Builds `revision` and records its fixtures in a new directory of `checks/compat/releases`.
pub(crate) fn add_release(revision: &str) -> Result<()> {
    let commit = output("git", &["rev-parse", "--verify", &format!("{revision}^{{commit}}")])?;
    let commit = commit.trim();
    let binary = binary_of(commit)?;
    build::binaries()?;
    with_checkout(commit, |source| {
        let mut record = Command::new(dev_binary("weft-compat"));
        run(record.args(["record", "--commit", commit]).arg("--binary").arg(&binary).arg("--source").arg(source))
    })
}
