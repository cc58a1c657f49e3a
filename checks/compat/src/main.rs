//! The compatibility gate: records what a release stored and offered, and checks the current build against those recordings.
//!
//! See `docs/internals/compatibility-gate.md`.

mod archive;
mod breaks;
mod check;
mod cluster;
mod configuration;
mod dead_node;
mod descriptors;
mod durable_calls;
mod endpoints;
mod facts;
mod flags;
mod interfaces;
mod kafka;
mod node;
mod past;
mod peer;
mod peer_link;
mod record;
mod recorded_clusters;
mod refusals;
mod release;
mod rust_api;
mod scenario;
#[path = "../interfaces/rust/mod.rs"]
mod sdk_program;
mod standby;
mod stored;
mod takeover;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::release::{Binaries, ReleasedBinary};

#[derive(Parser)]
#[command(about = "Checks that Weft stays compatible with its releases")]
enum Command {
    /// Check the `weft` binary next to this one, or the one in WEFT_BIN, against all recordings.
    Check {
        /// Check only the recordings whose names contain this text.
        #[arg(long, default_value = "")]
        only: String,
    },
    /// Check the upgrades that cannot be recorded, from each of these releases: data that expires, and running clusters.
    UpgradePaths {
        /// A release's number and its `weft` binary.
        #[arg(value_name = "NUMBER=FILE", required = true)]
        binaries: Vec<ReleasedBinary>,
        /// Check only the paths whose names contain this text.
        #[arg(long, default_value = "")]
        only: String,
    },
    /// Record the newest release in checks/compat/releases and checks/compat/interfaces.
    Record {
        /// Full hash of the released commit.
        #[arg(long)]
        commit: String,
        /// The `weft` binary built from that commit.
        #[arg(long, value_name = "FILE")]
        binary: PathBuf,
        /// A checkout of that commit.
        #[arg(long, value_name = "DIR")]
        source: PathBuf,
    },
    /// Record the clusters that are missing from checks/compat/clusters.
    RecordClusters {
        /// A release's number and its `weft` binary.
        #[arg(value_name = "NUMBER=FILE", required = true)]
        binaries: Vec<ReleasedBinary>,
    },
}

fn main() -> Result<ExitCode> {
    let command = Command::parse();
    scenario::serve_mock_instance()?;
    let passed = match command {
        Command::Check { only } => check::recordings(&weft_e2e::cluster::binary()?, &only)?,
        Command::UpgradePaths { binaries, only } => {
            check::upgrade_paths(&weft_e2e::cluster::binary()?, &Binaries(binaries), &only)?
        }
        Command::Record { commit, binary, source } => {
            record::run(&commit, &binary.canonicalize()?, &source.canonicalize()?)?;
            true
        }
        Command::RecordClusters { binaries } => {
            recorded_clusters::record_missing(&Binaries(binaries))?;
            true
        }
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs a future to completion on the current thread, within a minute.
fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(node::STEP_TIMEOUT, future).await? })
}
