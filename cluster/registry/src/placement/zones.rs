//! Whether a Raft group keeps its quorum if a zone fails.

use std::collections::BTreeMap;

/// Whether a group of `voters` has a quorum without any one zone. `live` yields the zone of each voter that is up.
pub fn survives_zone_loss<Z: Ord>(voters: usize, live: impl Iterator<Item = Z>) -> bool {
    let counts = count_by_zone(live);
    let left = counts.iter().sum::<usize>() - counts.iter().max().unwrap_or(&0);
    left * 2 > voters
}

/// Whether `voters` can be placed so that they survive the loss of any one zone. `nodes` yields the zone of each candidate.
pub fn can_survive_zone_loss<Z: Ord>(voters: usize, nodes: impl Iterator<Item = Z>) -> bool {
    let minority = voters.saturating_sub(1) / 2;
    count_by_zone(nodes).into_iter().map(|count| count.min(minority)).sum::<usize>() >= voters.max(1)
}

fn count_by_zone<Z: Ord>(zones: impl Iterator<Item = Z>) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    for zone in zones {
        *counts.entry(zone).or_default() += 1;
    }
    counts.into_values().collect()
}
