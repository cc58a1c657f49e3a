//! Chooses the preferred leaders: by traffic, or by count in a quiet cluster. Moves no data.

use weft_cluster_registry::placement::spread_leaders;
use weft_proto::internal::v1::PlannedShard;

use super::balance::{Assignment, Balancer, weights};
use super::layout::{Layout, Presence, Row};

/// Less traffic than this is not worth a leadership transfer, in bytes per second.
const TRAFFIC_MIN: u64 = 64 << 10;
/// Leaders move by themselves if a node has this share more traffic than it would have afterwards.
const EXCESS_MAX: f64 = 0.15;

pub(super) struct LeaderPlan {
    /// The rows that change.
    pub(super) shards: Vec<PlannedShard>,
    /// Whether the change is worth making outside a rebalance.
    pub(super) is_worthwhile: bool,
}

/// Leaves pinned leaders and moving shards alone, and chooses only available nodes.
pub(super) fn balance(layout: &Layout<'_>) -> LeaderPlan {
    let traffic = layout.rows.iter().map(|row| row.bytes_per_second);
    if traffic.clone().fold(0, u64::saturating_add) < TRAFFIC_MIN {
        let mut candidates = layout.candidates();
        for (candidate, node) in candidates.iter_mut().zip(&layout.nodes) {
            candidate.available = node.is_available();
        }
        let table = layout.rows.iter().filter(|row| is_open(layout, row)).map(|row| row.record);
        return LeaderPlan { shards: spread_leaders(table, &candidates), is_worthwhile: false };
    }

    let mut leaders = Leaders { layout, nodes: layout.rows.iter().map(|row| initial_leader(layout, row)).collect() };
    let held = leaders.nodes.iter().enumerate().filter_map(|(row, node)| Some((row, (*node)?)));
    let mut balancer = Balancer::new(layout, weights(traffic, 1), held);
    balancer.run(&mut leaders);

    let mut shards = Vec::new();
    for (row, leader) in layout.rows.iter().zip(leaders.nodes) {
        if let Some(preferred) = leader.map(|node| layout.nodes[node].id).filter(|id| *id != row.record.preferred) {
            shards.push(PlannedShard { preferred, ..layout.planned(row, &row.current) });
        }
    }
    LeaderPlan { shards, is_worthwhile: balancer.has_relieved(EXCESS_MAX, TRAFFIC_MIN as f64) }
}

/// Whether a row's leader may change. The registry accepts no plan that names a removed node.
fn is_open(layout: &Layout<'_>, row: &Row<'_>) -> bool {
    !row.is_leader_pinned
        && !row.is_moving()
        && row.current.iter().all(|node| layout.nodes[*node].presence != Presence::Removed)
}

/// Returns the preferred leader, or a substitute if that is lost or draining.
fn initial_leader(layout: &Layout<'_>, row: &Row<'_>) -> Option<usize> {
    let preferred = layout.index_of(row.record.preferred);
    if !is_open(layout, row) || preferred.is_some_and(|node| layout.nodes[node].stays()) {
        return preferred;
    }
    row.current.iter().copied().find(|node| layout.nodes[*node].is_available())
}

struct Leaders<'a> {
    layout: &'a Layout<'a>,
    nodes: Vec<Option<usize>>,
}

impl Assignment for Leaders<'_> {
    fn may_move(&self, row: usize, _from: usize, to: usize) -> bool {
        let row = &self.layout.rows[row];
        row.current.contains(&to) && is_open(self.layout, row)
    }

    fn apply_move(&mut self, row: usize, _from: usize, to: usize) {
        self.nodes[row] = Some(to);
    }
}
