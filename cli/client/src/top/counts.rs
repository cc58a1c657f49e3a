//! Counter samples, and the rates between two of them.

use std::collections::BTreeMap;

use tokio::time::Instant;
use weft_cluster_base::history::GAP_OFFSETS_MIN;
use weft_sdk::TopicDescription;

/// A topic's totals: events ever published, and bytes stored.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct TopicTotals {
    pub(super) events: u64,
    pub(super) bytes: u64,
}

impl TopicTotals {
    /// Sums over the partitions whose owners responded.
    pub(super) fn of(description: &TopicDescription) -> TopicTotals {
        let partitions = &description.partitions;
        TopicTotals {
            events: partitions.iter().filter_map(|partition| partition.end_offset).sum(),
            bytes: partitions.iter().filter_map(|partition| partition.bytes).sum(),
        }
    }
}

/// The counters at one point in time.
pub(super) struct Counts {
    pub(super) at: Instant,
    pub(super) topics: BTreeMap<String, TopicTotals>,
}

impl Counts {
    /// Returns a topic's events per second since `before`, or `None` if either sample lacks the topic, no time has
    /// passed, or the offsets have skipped a gap.
    pub(super) fn events_per_s(&self, before: &Counts, topic: &str) -> Option<f64> {
        let now = self.topics.get(topic)?;
        let then = before.topics.get(topic)?;
        let more = now.events.saturating_sub(then.events);
        let seconds = self.at.saturating_duration_since(before.at).as_secs_f64();
        (seconds > 0.0 && more < GAP_OFFSETS_MIN).then(|| more as f64 / seconds)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn counts(at: Instant, events: u64) -> Counts {
        Counts { at, topics: [("orders".to_owned(), TopicTotals { events, bytes: 0 })].into() }
    }

    #[test]
    fn rates_cover_the_time_between_two_samples() {
        let now = Instant::now();
        let first = counts(now, 10);
        let second = counts(now + Duration::from_secs(2), 30);
        assert_eq!(second.events_per_s(&first, "orders"), Some(10.0));
        assert_eq!(second.events_per_s(&first, "none"), None);
        assert_eq!(first.events_per_s(&first, "orders"), None, "no time has passed");
    }
}
