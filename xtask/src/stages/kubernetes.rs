//! The build with the Cargo feature `kubernetes`, which the shared build omits because of its large dependencies.
//!
//! The feature changes the features of shared dependencies and the `weft` executable, so it has its own target directory.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::build::{self, TestKind};
use crate::commands::target_directory;

/// The path of `weft` with the feature.
pub(super) fn binary() -> PathBuf {
    directory().join("debug/weft")
}

/// Builds `weft` with the feature, and lints and tests the node's Kubernetes code.
pub(super) fn build_and_test() -> Result<()> {
    let directory = directory();
    let directory = directory.to_string_lossy();
    let selection = ["--package", "weft-cli", "--package", "weft-node", "--features", "weft-cli/kubernetes"];
    let tests = build::cargo_build(&[&selection[..], &["--bins", "--tests", "--target-dir", &directory]].concat())?;
    tests.lint()?;
    tests.run(Path::new("node"), TestKind::All, &["kubernetes".to_owned()])
}

fn directory() -> PathBuf {
    target_directory().join("kubernetes")
}
