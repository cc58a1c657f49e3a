//! The compatibility gate: records what a release stored and offered, and checks the current build against every such record.
//!
//! See `docs/reference/compatibility-gate.md`.

mod archive;
mod check;
mod configuration;
mod descriptors;
mod endpoints;
mod facts;
mod flags;
mod kafka;
mod large_frames;
mod node;
mod observe;
mod past;
mod peer;
mod peer_link;
mod record;
mod release;
mod scenario;
mod sdk_api;
mod upgraded;

/// The programs in `releases/*/sdk_program.rs`. They use deprecated names on purpose.
#[allow(deprecated)]
mod sdk_programs {
    include!(concat!(env!("OUT_DIR"), "/sdk_programs.rs"));
}

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

#[derive(Parser)]
#[command(about = "Checks that Weft stays compatible with its releases")]
enum Command {
    /// Check the `weft` binary next to this one, or the one in WEFT_BIN, against every recorded release.
    Check,
    /// Check the upgrade of a cluster with a past that a release's own binary has written. `check` uses the current binary for that.
    Past {
        /// The number of the release in checks/compat/releases.
        release: u32,
        /// The `weft` binary of that release.
        #[arg(long, value_name = "FILE")]
        binary: PathBuf,
    },
    /// Record a release in checks/compat/releases. A commit that is already recorded keeps its number and its SDK program.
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
}

fn main() -> Result<ExitCode> {
    let passed = match Command::parse() {
        Command::Check => check::run(&weft_e2e::cluster::binary()?)?,
        Command::Past { release, binary } => {
            check::run_past(&weft_e2e::cluster::binary()?, &binary.canonicalize()?, release::Release(release))
        }
        Command::Record { commit, binary, source } => {
            record::run(&commit, &binary.canonicalize()?, &source.canonicalize()?)?;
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
