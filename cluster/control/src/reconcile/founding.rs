//! Who writes the first membership of a new group.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::RaftGroup;

/// The preferred node writes it; the others after this.
const OTHERS_AFTER: Duration = Duration::from_secs(5);

/// New groups here that have no membership yet, and since when they are known.
#[derive(Debug, Default)]
pub struct Founding {
    since: BTreeMap<RaftGroup, Instant>,
}

impl Founding {
    /// Whether this node is to write the group's first membership now.
    pub fn writes(&mut self, now: Instant, group: RaftGroup, is_preferred: bool) -> bool {
        let since = *self.since.entry(group).or_insert(now);
        is_preferred || now.saturating_duration_since(since) >= OTHERS_AFTER
    }

    /// The group has its membership.
    pub fn founded(&mut self, group: RaftGroup) {
        self.since.remove(&group);
    }
}
