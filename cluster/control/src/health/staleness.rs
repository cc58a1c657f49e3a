//! Detects that a node's copy of the registry has stopped following the cluster's.
//!
//! The evidence is a peer that is ahead, not the leader's silence, so nodes keep serving while the registry has no quorum.

use std::time::{Duration, Instant};

/// How long a node may lack an entry that a peer has applied.
const STALE_AFTER: Duration = Duration::from_secs(15);

/// Compares this node's registry with those of its peers.
#[derive(Debug, Default)]
pub(super) struct RegistryStaleness {
    /// The index that this node has to reach, and since when.
    awaited: Option<(u64, Instant)>,
}

impl RegistryStaleness {
    /// Takes this node's applied index and the highest that a peer reports now. Returns whether this node's registry is stale.
    pub(super) fn observe(&mut self, now: Instant, applied: u64, peers_applied: u64) -> bool {
        self.awaited.take_if(|(index, _)| applied >= peers_applied.min(*index));
        if applied >= peers_applied {
            return false;
        }
        let (_, since) = *self.awaited.get_or_insert((peers_applied, now));
        now >= since + STALE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing::origin;

    use super::*;

    #[test]
    fn only_a_copy_that_stays_behind_its_peers_is_stale() {
        let mut staleness = RegistryStaleness::default();
        let start = origin();
        for (second, applied, peers_applied, is_stale) in [
            (0, 5, 5, false),
            (100, 5, 6, false),
            // Always behind a busy registry, but following it.
            (110, 6, 7, false),
            (120, 7, 9, false),
            (134, 8, 20, false),
            (135, 8, 20, true),
            // No peer reaches a quorum of the registry.
            (136, 8, 0, false),
        ] {
            assert_eq!(
                staleness.observe(start + Duration::from_secs(second), applied, peers_applied),
                is_stale,
                "{second} s"
            );
        }
    }
}
