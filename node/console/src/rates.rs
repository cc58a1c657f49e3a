//! Computes the rates of counters. Each rendering of a page takes a sample, so nothing is measured while no page is
//! open.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_cluster_base::history::GAP_OFFSETS_MIN;

/// Maximum number of tracked counters. At the limit, all samples are discarded.
const COUNTERS_MAX: usize = 4_096;
/// Minimum time between two samples. A shorter span gives an imprecise rate.
const SPAN_MIN: Duration = Duration::from_millis(1_500);
/// Maximum age of the older sample. A longer span would not reflect the current rate.
const SPAN_MAX: Duration = Duration::from_secs(60);

type Sample = (Instant, f64);

/// The last two samples of each counter.
#[derive(Default)]
pub(crate) struct Rates {
    counters: Mutex<BTreeMap<String, (Sample, Sample)>>,
}

impl Rates {
    /// Records a sample, and returns the counter's rate per second. Returns `None` if there is no suitable earlier
    /// sample.
    pub(crate) fn of(&self, counter: String, value: f64, now: Instant) -> Option<f64> {
        let mut counters = self.counters.lock();
        if counters.len() >= COUNTERS_MAX && !counters.contains_key(&counter) {
            counters.clear();
        }
        let sample = (now, value);
        let (older, newer) = counters.entry(counter).or_insert((sample, sample));
        if now - newer.0 >= SPAN_MIN {
            *older = *newer;
            *newer = sample;
        }
        let span = now - older.0;
        // A counter can fall after a change of leader, or when its topic is recreated. It jumps at a gap in the offsets.
        let grows = (0.0..GAP_OFFSETS_MIN as f64).contains(&(value - older.1)) && (SPAN_MIN..=SPAN_MAX).contains(&span);
        grows.then(|| (value - older.1) / span.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_spans_time_since_recent_samples() {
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
