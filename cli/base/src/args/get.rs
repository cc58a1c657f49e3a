//! `weft get`.

use clap::Args;

#[derive(Debug, Args)]
pub struct Get {
    /// Name of a compacted topic.
    pub topic: String,
    /// Event key.
    pub key: String,
    /// Print only the data. Default: PARTITION/OFFSET, key and data.
    #[arg(long)]
    pub raw: bool,
}
