//! The calls that this node has recently rejected or left to the network plugin, for its log and for `weft check`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_registry::operate::check::{Finding, Verdict};

use super::TOPIC;

/// How long a reason is reported after its first denial. The next denial then starts a new count.
const RETENTION: Duration = Duration::from_secs(300);
/// Maximum number of different reasons. Further ones appear only in the metric and the audit log.
const REASONS_MAX: usize = 64;

pub(super) const REJECTED: &str = "rejected";
pub(super) const BYPASSED: &str = "left unencrypted";

#[derive(Default)]
pub(super) struct RecentDenials {
    /// By the outcome and the error's message.
    reasons: BTreeMap<(&'static str, String), Tally>,
}

struct Tally {
    since: Instant,
    count: u64,
}

impl RecentDenials {
    /// Counts a denial, and logs it if its reason is new.
    pub(super) fn record(&mut self, outcome: &'static str, reason: &str, now: Instant) {
        self.expire(now);
        let key = (outcome, reason.to_owned());
        if let Some(tally) = self.reasons.get_mut(&key) {
            tally.count += 1;
        } else if self.reasons.len() < REASONS_MAX {
            tracing::warn!("a call was {outcome}: {reason}");
            self.reasons.insert(key, Tally { since: now, count: 1 });
        }
    }

    pub(super) fn findings(&mut self, now: Instant) -> Vec<Finding> {
        self.expire(now);
        let finding = |((outcome, reason), tally): (&(&str, String), &Tally)| Finding {
            about: TOPIC,
            verdict: Verdict::Warn,
            message: format!("{} {outcome} in the last {} s: {reason}", tally.count, (now - tally.since).as_secs() + 1),
            remedy: "if these calls are intended, allow them in a NetworkPolicy".to_owned(),
        };
        self.reasons.iter().map(finding).collect()
    }

    fn expire(&mut self, now: Instant) {
        self.reasons.retain(|_, tally| now - tally.since < RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_counted_bounded_and_forgotten() {
        let start = Instant::now();
        let mut denials = RecentDenials::default();
        for number in (0..1_000).chain([0]) {
            denials.record(REJECTED, &format!("reason {number}"), start);
        }
        let findings = denials.findings(start + Duration::from_secs(9));
        assert_eq!(findings.len(), REASONS_MAX);
        assert_eq!(findings[0].message, "2 rejected in the last 10 s: reason 0");
        assert_eq!(denials.findings(start + RETENTION), []);
    }
}
