//! `weft shard`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Shard {
    /// Print the Raft groups, logs and segments in a data directory.
    Dump {
        /// Data directory of a stopped node.
        #[arg(long)]
        dir: PathBuf,
    },
}
