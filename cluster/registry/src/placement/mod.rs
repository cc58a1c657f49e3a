//! Placement by count, for a new cluster: which nodes hold each shard's replicas, and which of them should lead.
//! `weft_cluster_control::planner` plans all later moves.
//!
//! 1. Each node gets a quota of replicas, per zone and in proportion to its weight.
//! 2. Replicas are assigned by rendezvous hashing (HRW), within the quotas. No pure hash balances as well.
//! 3. Preferred leaders are balanced last.

mod leaders;
mod moves;
mod quota;
mod replicas;
mod voters;
mod zones;

use std::collections::BTreeMap;

use weft_cluster_base::ids::NodeId;
use weft_proto::internal::v1::{PlannedShard, ShardRecord};
use xxhash_rust::xxh3::xxh3_64;

pub use moves::{Membership, Move, next_move};
pub use voters::{VOTERS_MIN, VoterCandidate, next_voters};
pub use zones::{can_survive_zone_loss, survives_zone_loss};

/// A node as the planner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The store ID.
    pub id: NodeId,
    /// Its zone; nodes of one zone fail together.
    pub zone: String,
    /// Relative capacity, at least 1.
    pub weight: u32,
    /// False if the node is draining: its replicas move away and it gets no new ones. Omit permanently lost nodes
    /// altogether.
    pub available: bool,
}

/// Plans the first shard table.
///
/// `nodes` can be in any order. `shards` is the number of shards. `replication` is capped by the number of available nodes. A shard's
/// replicas are spread over as many zones as possible. Without an available node the plan is empty. The same arguments produce the
/// same plan on every node.
pub fn first_plan(nodes: &[Candidate], shards: u32, replication: u32) -> Vec<PlannedShard> {
    let available: BTreeMap<u64, &Candidate> =
        nodes.iter().filter(|node| node.available).map(|node| (node.id.0, node)).collect();
    let replicas = (replication as usize).min(available.len());
    if replicas == 0 || shards == 0 {
        return Vec::new();
    }
    let slots = quota::slots(available.into_values(), shards as usize, replicas);
    let rows = replicas::place(&slots, shards as usize, replicas);
    let preferred = leaders::balance(slots.nodes.len(), &rows, vec![None; rows.len()]);

    let planned = rows.iter().zip(preferred).enumerate().map(|(shard, (row, preferred))| PlannedShard {
        shard: u32::try_from(shard).expect("below the shard count"),
        nodes: row.iter().map(|node| slots.nodes[*node].id).collect(),
        preferred: slots.nodes[preferred].id,
    });
    planned.collect()
}

/// Spreads the leaders evenly over the current replicas, overriding an operator's choices, and returns the rows that
/// change. Skips rows with a move in progress, and never chooses an unavailable node.
pub fn spread_leaders<'a>(table: impl IntoIterator<Item = &'a ShardRecord>, nodes: &[Candidate]) -> Vec<PlannedShard> {
    let available: Vec<u64> = nodes.iter().filter(|node| node.available).map(|node| node.id.0).collect();
    let at = |id: &u64| available.iter().position(|node| node == id);
    let still = |row: &&ShardRecord| row.target.is_empty() && row.replicas.iter().any(|it| at(&it.node).is_some());
    let table: Vec<&ShardRecord> = table.into_iter().filter(still).collect();
    let rows: Vec<Vec<usize>> =
        table.iter().map(|row| row.replicas.iter().filter_map(|replica| at(&replica.node)).collect()).collect();
    let preferred = table.iter().map(|row| at(&row.preferred)).collect();
    let leaders = leaders::balance(available.len(), &rows, preferred);
    let planned = table.iter().zip(leaders).map(|(row, leader)| PlannedShard {
        shard: row.shard,
        nodes: row.replicas.iter().map(|replica| replica.node).collect(),
        preferred: available[leader],
    });
    planned.zip(&table).filter(|(new, old)| new.preferred != old.preferred).map(|(new, _)| new).collect()
}

/// The rendezvous score of a node for a shard. The highest wins, and adding or removing a node affects no other choice.
pub fn rendezvous_score(shard: usize, node: u64) -> u64 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&(shard as u64).to_le_bytes());
    bytes[8..].copy_from_slice(&node.to_le_bytes());
    xxh3_64(&bytes)
}

#[cfg(test)]
mod tests;
