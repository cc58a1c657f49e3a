//! Lets a node detect that peers reject it because another node has the same name or data directory.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// How long rejections must continue before this node concludes that it is a duplicate. A node that lost its data
/// directory returns with a new ID and its old name, and is accepted once the old ID is declared dead.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Rejections further apart than this are unrelated. It is longer than any pause between two dials.
const GAP: Duration = Duration::from_secs(9);

/// Tracks rejections by peers that have a link to another node with this node's name or ID.
pub(super) struct DuplicateDetector {
    refusals: watch::Sender<Option<Refusals>>,
}

struct Refusals {
    first: Instant,
    last: Instant,
    reason: String,
}

impl DuplicateDetector {
    pub(super) fn new() -> DuplicateDetector {
        DuplicateDetector { refusals: watch::Sender::new(None) }
    }

    /// Records that a peer rejected this node, or closed its link, as a duplicate.
    pub(super) fn refused(&self, reason: &str) {
        self.refused_at(Instant::now(), reason);
    }

    fn refused_at(&self, now: Instant, reason: &str) {
        self.refusals.send_modify(|refusals| {
            let first = refusals.as_ref().filter(|had| now - had.last < GAP).map_or(now, |had| had.first);
            *refusals = Some(Refusals { first, last: now, reason: reason.to_owned() });
        });
    }

    /// Whether no rejection has been recorded.
    #[cfg(test)]
    pub(super) fn is_quiet(&self) -> bool {
        self.refusals.borrow().is_none()
    }

    /// Resolves with the latest reason once rejections have continued for `TIMEOUT`.
    pub(super) async fn confirmed(&self) -> String {
        let mut refusals = self.refusals.subscribe();
        let sure = |refusals: &Option<Refusals>| {
            refusals.as_ref().is_some_and(|refusals| refusals.last - refusals.first >= TIMEOUT)
        };
        let sure = refusals.wait_for(sure).await.expect("the sender is borrowed");
        sure.as_ref().map(|refusals| refusals.reason.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn distinguishes_persistent_rejections_from_a_restart() {
        let detector = DuplicateDetector::new();
        let start = Instant::now();
        for (second, sure) in [(0, false), (1, false), (3, false), (6, false), (26, false), (34, false), (36, true)] {
            detector.refused_at(start + Duration::from_secs(second), "another answers");
            assert_eq!(detector.confirmed().now_or_never().is_some(), sure, "after {second} s");
        }
        assert_eq!(detector.confirmed().now_or_never().as_deref(), Some("another answers"));
    }
}
