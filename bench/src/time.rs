//! How long a benchmark measures.

use std::time::Duration;

/// What the command line says of it.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Time {
    /// Seconds for each figure. Default: 3 or 5, with --quick 1 or 2.
    #[arg(long)]
    seconds: Option<u64>,
    /// All figures within 2 to 4 minutes.
    #[arg(long)]
    quick: bool,
}

impl Time {
    /// Of each figure: as many seconds as the command line says, else `usual`, or `quick` where it is to be quick.
    pub(crate) fn each(&self, usual: u64, quick: u64) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(self.pick(usual, quick)).max(1))
    }

    /// What depends on `--quick`.
    pub(crate) fn pick<T>(&self, usual: T, quick: T) -> T {
        if self.quick { quick } else { usual }
    }
}
