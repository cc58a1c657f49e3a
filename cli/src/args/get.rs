//! `weft get`.

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Name of a compacted topic.
    pub(crate) topic: String,
    /// Event key.
    pub(crate) key: String,
    /// Print only the data. Default: PARTITION/OFFSET, key and data.
    #[arg(long)]
    pub(crate) raw: bool,
}
