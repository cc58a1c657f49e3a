//! How long a benchmark measures.

use std::time::Duration;

/// The duration options that most benchmarks share.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Time {
    /// Seconds to measure each figure. The default depends on the benchmark: 2 to 5, or 1 to 2 with --quick.
    #[arg(long)]
    seconds: Option<u64>,
    /// Use shorter runs, and finish in 2 to 4 minutes.
    #[arg(long)]
    quick: bool,
}

impl Time {
    /// Returns the time per figure: `--seconds` if given, otherwise `usual` seconds, or `quick` seconds with `--quick`.
    pub(crate) fn each(&self, usual: u64, quick: u64) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(self.pick(usual, quick)).max(1))
    }

    /// Returns `quick` with `--quick`, and `usual` otherwise.
    pub(crate) fn pick<T>(&self, usual: T, quick: T) -> T {
        if self.quick { quick } else { usual }
    }
}
