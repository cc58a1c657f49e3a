//! Decides which node writes the first membership of a new Raft group.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::RaftGroup;

/// The preferred node writes it immediately, and the others after this delay.
const OTHERS_AFTER: Duration = Duration::from_secs(5);

/// The local groups that have no membership yet, and since when.
#[derive(Debug, Default)]
pub struct GroupBootstrap {
    since: BTreeMap<RaftGroup, Instant>,
}

impl GroupBootstrap {
    /// Whether this node is to write the group's first membership now.
    pub fn writes(&mut self, now: Instant, group: RaftGroup, is_preferred: bool) -> bool {
        let since = *self.since.entry(group).or_insert(now);
        is_preferred || now.saturating_duration_since(since) >= OTHERS_AFTER
    }

    /// Records that the group has its first membership.
    pub fn bootstrapped(&mut self, group: RaftGroup) {
        self.since.remove(&group);
    }
}
