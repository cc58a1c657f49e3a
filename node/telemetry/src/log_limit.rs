//! Rate-limits log lines, which clients could otherwise use to fill the disk.
//!
//! Each log statement has a limit per second. It can burst to one minute's worth, because a startup or a damaged disk logs one
//! line per shard. Suppressed lines are counted, and the count is logged.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use weft_host::instants::interval;

/// The burst allowance, in seconds' worth of lines.
const BURST: u64 = 60;

/// The count of suppressed lines. It is global because all nodes in a process share one log.
static SUPPRESSED: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Returns the counter of lines that were suppressed since the process started.
pub(super) fn suppressed_lines() -> Counter {
    SUPPRESSED.clone()
}

/// A token bucket per log statement. Cheap to clone.
#[derive(Clone)]
pub(super) struct LogRateLimiter {
    lines: Arc<Mutex<BTreeMap<&'static str, StatementState>>>,
    /// The limit in lines per second.
    max: u64,
}

/// The state of one log statement.
#[derive(Default)]
struct StatementState {
    /// The lines written, minus the allowance of each second that has passed since.
    written: u64,
    /// The lines suppressed in the current second.
    suppressed: u64,
}

impl LogRateLimiter {
    pub(super) fn new(max: u64) -> LogRateLimiter {
        LogRateLimiter { lines: Arc::default(), max }
    }

    /// Refills the allowances every second, and logs how many lines were suppressed. Never returns.
    pub(super) async fn run(self) {
        let mut second = interval(Duration::from_secs(1));
        loop {
            second.tick().await;
            for (cause, left_out) in self.refill() {
                SUPPRESSED.inc_by(left_out);
                tracing::warn!(left_out, cause, "suppressed repeated log lines that exceeded log.repeats_per_second");
            }
        }
    }

    /// Starts a new second. Returns the number of lines suppressed in the previous one, by statement.
    fn refill(&self) -> Vec<(&'static str, u64)> {
        let mut causes = self.lines.lock();
        let mut suppressed = Vec::new();
        causes.retain(|cause, lines| {
            if lines.suppressed > 0 {
                suppressed.push((*cause, std::mem::take(&mut lines.suppressed)));
            }
            lines.written = lines.written.saturating_sub(self.max);
            lines.written > 0
        });
        suppressed
    }

    /// Counts a line of the statement `cause`, and returns whether it may be written.
    fn admit(&self, cause: &'static str) -> bool {
        let mut causes = self.lines.lock();
        let lines = causes.entry(cause).or_default();
        let passes = lines.written < self.max.saturating_mul(BURST);
        match passes {
            true => lines.written += 1,
            false => lines.suppressed += 1,
        }
        passes
    }
}

impl<S: Subscriber> Layer<S> for LogRateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        // `debug` and `trace` are not limited, because debugging needs every line. An event's name is its file and
        // line.
        *event.metadata().level() > Level::INFO || self.admit(event.metadata().name())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn limits_each_statement_with_one_minute_burst() {
        let repeats = LogRateLimiter::new(2);
        let passed = |count: usize| (0..count).filter(|_| repeats.admit("a")).count();
        assert_eq!((passed(125), repeats.admit("b")), (120, true));
        assert_eq!(repeats.refill(), [("a", 5)]);
        assert_eq!((passed(5), repeats.refill()), (2, vec![("a", 3)]), "another second");
        assert!((0..BURST).all(|_| repeats.refill().is_empty()));
        assert_eq!(passed(125), 120, "it was quiet for a minute");
    }

    #[test]
    fn counts_lines_by_call_site() {
        let repeats = LogRateLimiter::new(1);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(repeats.clone()), || {
            for client in 0..BURST + 4 {
                tracing::warn!(client, "a limited line");
                tracing::debug!(client, "an unlimited line");
            }
            tracing::info!("another statement");
        });
        let left_out = repeats.refill();
        assert!(matches!(left_out[..], [(cause, 4)] if cause.contains("log_limit.rs")), "{left_out:?}");
    }
}
