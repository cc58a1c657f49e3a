//! Keeps the events of a cut that later acks or later values would delete, until a backup has copied them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_proto::v1::Retention;

/// How long a hold lasts without renewal.
const LEASE: Duration = Duration::from_secs(30);
const HOLDERS_MAX: usize = 64;

/// The retention holds of one node. They only avoid retries: a backup checks for itself that nothing was deleted.
#[derive(Debug, Default)]
pub struct RetentionHolds {
    expiries: BTreeMap<u64, Instant>,
}

impl RetentionHolds {
    /// Renews or ends a hold.
    pub fn set(&mut self, now: Instant, holder: u64, is_held: bool) {
        self.expiries.retain(|other, expiry| *other != holder && *expiry > now);
        if is_held && self.expiries.len() < HOLDERS_MAX {
            self.expiries.insert(holder, now + LEASE);
        }
    }

    /// Whether a partition with this policy must not be trimmed or compacted further.
    pub fn suspends(&self, now: Instant, retention: &Retention) -> bool {
        (retention.compacted() || retention.acked()) && self.expiries.values().any(|expiry| *expiry > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_ends_with_its_last_holder_or_lease() {
        let now = weft_cluster_base::testing::origin();
        let compacted = Retention { compacted: Some(true), ..Retention::default() };
        let mut holds = RetentionHolds::default();
        holds.set(now, 1, true);
        holds.set(now, 2, true);
        holds.set(now, 1, false);
        assert!(holds.suspends(now, &compacted));
        assert!(!holds.suspends(now, &Retention { age_ms: Some(1), ..Retention::default() }));
        assert!(!holds.suspends(now + LEASE, &compacted));
        holds.set(now, 2, false);
        assert!(!holds.suspends(now, &compacted));
    }
}
