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

/// Seconds whose lines may come at once.
const BURST: u64 = 60;

/// The process has one log, whatever nodes it runs.
static LEFT_OUT: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Lines that were left out since the process started.
pub(super) fn left_out() -> Counter {
    LEFT_OUT.clone()
}

/// Lets so many lines of each cause pass. Cheap to clone.
#[derive(Clone)]
pub(super) struct Repeats {
    lines: Arc<Mutex<BTreeMap<&'static str, Lines>>>,
    /// In a second.
    max: u64,
}

/// Those of one cause.
#[derive(Default)]
struct Lines {
    /// Written, less what each second since has allowed.
    written: u64,
    /// In this second.
    left_out: u64,
}

impl Repeats {
    pub(super) fn new(max: u64) -> Repeats {
        Repeats { lines: Arc::default(), max }
    }

    /// Begins each second, and says what was left out in the last one.
    pub(super) async fn tell(self) {
        let mut second = interval(Duration::from_secs(1));
        loop {
            second.tick().await;
            for (cause, left_out) in self.begin() {
                LEFT_OUT.inc_by(left_out);
                tracing::warn!(left_out, cause, "suppressed repeated log lines that exceeded log.repeats_per_second");
            }
        }
    }

    /// Begins a second. Returns how many lines were left out in the one before, by cause.
    fn begin(&self) -> Vec<(&'static str, u64)> {
        let mut causes = self.lines.lock();
        let mut told = Vec::new();
        causes.retain(|cause, lines| {
            if lines.left_out > 0 {
                told.push((*cause, std::mem::take(&mut lines.left_out)));
            }
            lines.written = lines.written.saturating_sub(self.max);
            lines.written > 0
        });
        told
    }

    /// Whether one more line of a cause is written.
    fn passes(&self, cause: &'static str) -> bool {
        let mut causes = self.lines.lock();
        let lines = causes.entry(cause).or_default();
        let passes = lines.written < self.max.saturating_mul(BURST);
        match passes {
            true => lines.written += 1,
            false => lines.left_out += 1,
        }
        passes
    }
}

impl<S: Subscriber> Layer<S> for Repeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        // Finer levels are for somebody who looks for a fault, and wants every line. The name says file and line.
        *event.metadata().level() > Level::INFO || self.passes(event.metadata().name())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn each_cause_has_so_many_lines_a_second_and_those_of_a_minute_at_once() {
        let repeats = Repeats::new(2);
        let passed = |count: usize| (0..count).filter(|_| repeats.passes("a")).count();
        assert_eq!((passed(125), repeats.passes("b")), (120, true));
        assert_eq!(repeats.begin(), [("a", 5)]);
        assert_eq!((passed(5), repeats.begin()), (2, vec![("a", 3)]), "another second");
        assert!((0..BURST).all(|_| repeats.begin().is_empty()));
        assert_eq!(passed(125), 120, "it was quiet for a minute");
    }

    #[test]
    fn lines_are_counted_by_their_place_in_the_code() {
        let repeats = Repeats::new(1);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(repeats.clone()), || {
            for client in 0..BURST + 4 {
                tracing::warn!(client, "a client did it");
                tracing::debug!(client, "somebody wants to see this");
            }
            tracing::info!("all is well");
        });
        let left_out = repeats.begin();
        assert!(matches!(left_out[..], [(cause, 4)] if cause.contains("log_limit.rs")), "{left_out:?}");
    }
}
