//! The arguments of `weft transaction`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Transaction {
    /// List open Kafka transactions, oldest first.
    List {
        /// Also list the transactional IDs that have no transaction in progress.
        #[arg(long)]
        all: bool,
    },
    /// Abort an open Kafka transaction, so that the readers of its partitions continue.
    ///
    /// Its records are discarded, and its producer's commit fails.
    #[command(after_help = "Example:\n  weft transaction abort payments-1")]
    Abort {
        /// The producer's transactional.id.
        transactional_id: String,
        /// Also let another principal use the ID. The ID then need not have an open transaction.
        #[arg(long)]
        release: bool,
    },
}
