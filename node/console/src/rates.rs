//! How fast counters grow. Nothing is measured while nobody looks: each look at a page is a sample.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Counters that are known; beyond that the rates of all begin anew.
const COUNTERS_MAX: usize = 4_096;
/// Between two samples, at least: a shorter time says little.
const SPAN_MIN: Duration = Duration::from_millis(1_500);
/// What is older says nothing of now.
const SPAN_MAX: Duration = Duration::from_secs(60);

type Sample = (Instant, f64);

/// The last two samples of each counter.
#[derive(Default)]
pub(crate) struct Rates {
    counters: Mutex<BTreeMap<String, (Sample, Sample)>>,
}

impl Rates {
    /// The rate of a counter for each second; `None` if it was not looked at lately.
    pub(crate) fn of(&self, counter: String, value: f64, now: Instant) -> Option<f64> {
        let mut counters = self.counters.lock();
        if counters.len() >= COUNTERS_MAX && !counters.contains_key(&counter) {
            counters.clear();
        }
        let sample = (now, value);
        let (older, newer) = counters.entry(counter).or_insert((sample, sample));
        if now - newer.0 >= SPAN_MIN {
            (*older, *newer) = (*newer, sample);
        }
        let span = now - older.0;
        // A counter that falls belongs to another owner, or to a topic that was made anew.
        let grows = value >= older.1 && (SPAN_MIN..=SPAN_MAX).contains(&span);
        grows.then(|| (value - older.1) / span.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_of_the_time_since_the_last_looks() {
        let rates = Rates::default();
        let start = Instant::now();
        let look = |at: u64, value: f64| rates.of("a".into(), value, start + Duration::from_millis(at));
        assert_eq!(look(0, 100.0), None);
        assert_eq!(look(1_000, 200.0), None, "too soon");
        assert_eq!(look(2_000, 300.0), Some(100.0));
        assert_eq!(look(2_500, 300.0), Some(80.0), "another viewer: since the sample before the last");
        assert_eq!(look(4_000, 300.0), Some(0.0));
        assert_eq!(look(6_000, 10.0), None, "it fell");
        assert_eq!(look(600_000, 20.0), None, "long ago");
    }
}
