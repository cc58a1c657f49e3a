//! The shard table: each shard's current replicas, and the target of a move in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_proto::internal::v1::{
    PlanShards, PlannedShard, PreferLeader, ReplaceReplica, ReplicaRecord, ShardMoved, ShardRecord,
};
use weft_proto::v1::{Error, ErrorCode};

use super::State;
use super::apply::{CommandResult, DONE, failed_precondition, invalid};
use super::limits::REPLICATION_MAX;

/// Returns the node on which a failed replica of the shard is being rebuilt, if any.
pub(crate) fn rebuilding_node(row: &ShardRecord) -> Option<NodeId> {
    let has_successor =
        |old: &&ReplicaRecord| row.target.iter().any(|new| new.node == old.node && new.replica_id != old.replica_id);
    row.replicas.iter().find(has_successor).map(|failed| NodeId(failed.node))
}

/// Returns the replicas that a shard should have: its target if a move is in progress, and otherwise its current replicas.
pub fn wanted_replicas(row: &ShardRecord) -> &[ReplicaRecord] {
    if row.target.is_empty() { &row.replicas } else { &row.target }
}

/// Returns all replicas of a shard that may be voters, possibly twice. A node's newest replica comes first.
pub fn involved_replicas(row: &ShardRecord) -> impl Iterator<Item = &ReplicaRecord> {
    row.target.iter().chain(&row.abandoned).chain(&row.replicas)
}

impl State {
    /// Whether a shard has a replica on `node`, and would have no quorum without `node` and `failed`. Registered nodes
    /// count even if they are down, because they may return.
    pub(crate) fn would_lose_quorum(&self, row: &ShardRecord, node: NodeId, failed: Option<NodeId>) -> bool {
        let mut holders = row.replicas.iter().map(|replica| NodeId(replica.node));
        let counts = |holder: &NodeId| *holder != node && Some(*holder) != failed && self.node(*holder).is_some();
        holders.clone().filter(counts).count() * 2 <= row.replicas.len() && holders.any(|holder| holder == node)
    }

    /// Applies all rows of a plan, or none. A shard without replicas gets the planned ones. Any other gets them as its
    /// target, which replaces that of a move in progress.
    pub(super) fn plan_shards(&mut self, command: &PlanShards) -> CommandResult {
        if command.base_version != self.shards_version {
            return Err(failed_precondition(format!(
                "the plan is for version {} of the shard table, which is at {}",
                command.base_version, self.shards_version
            )));
        }
        let mut planned = BTreeSet::new();
        for row in &command.shards {
            self.check_row(row)?;
            if !planned.insert(row.shard) {
                return Err(invalid(format!("the plan has two rows for shard {}", row.shard)));
            }
        }
        for row in &command.shards {
            let record = self.planned_row(row);
            self.shards.insert(ShardId(row.shard), Arc::new(record));
        }
        if !command.shards.is_empty() {
            self.shards_version += 1;
        }
        DONE
    }

    /// Records a shard's current voters. Clears the target once it is reached.
    pub(super) fn shard_moved(&mut self, command: &ShardMoved) -> CommandResult {
        let id = ShardId(command.shard);
        let Some(row) = self.shard(id) else {
            return Err(error(ErrorCode::NotFound, format!("shard {id} has no row in the table")));
        };
        let voters: BTreeSet<u64> = command.replica_ids.iter().copied().collect();
        let known = || row.target.iter().chain(&row.replicas);
        let replicas: BTreeMap<u64, ReplicaRecord> = known()
            .filter(|replica| voters.contains(&replica.replica_id))
            .map(|replica| (replica.replica_id, *replica))
            .collect();
        if voters.is_empty() || replicas.len() < voters.len() {
            return Err(failed_precondition(format!(
                "the shard table does not contain all of replicas {voters:?} of shard {id}"
            )));
        }
        let reached = row.target.is_empty() || ids(&row.target) == voters;
        let target = if reached { Vec::new() } else { row.target.clone() };
        // Keep the plan's order, so that a row reads the same before and after its move.
        let ordered: BTreeMap<usize, ReplicaRecord> = {
            let order = known().map(|replica| replica.replica_id).collect::<Vec<_>>();
            let rank = |id: u64| order.iter().position(|known| *known == id).unwrap_or(usize::MAX);
            replicas.into_iter().map(|(id, replica)| (rank(id), replica)).collect()
        };
        let record = ShardRecord {
            replicas: ordered.into_values().collect(),
            target,
            abandoned: if reached { Vec::new() } else { row.abandoned.clone() },
            ..row.clone()
        };
        if record != *row {
            self.shards.insert(id, Arc::new(record));
            self.shards_version += 1;
        }
        DONE
    }

    /// Gives a node a new replica in place of one whose data is corrupt. The old one may have forgotten votes, so its
    /// ID must not vote again.
    ///
    /// Only one replica of a shard is replaced at a time, and never the only one, whose data an operator may still want
    /// to inspect.
    pub(super) fn replace_replica(&mut self, command: &ReplaceReplica) -> CommandResult {
        let group = RaftGroup(command.group);
        let failed = command.replica_id;
        let Some(shard) = group.shard() else { return self.replace_voter(failed) };
        let Some(row) = self.shard(shard).cloned() else {
            return Err(error(ErrorCode::NotFound, format!("shard {shard} has no row in the table")));
        };
        let wanted = if row.target.is_empty() { &row.replicas } else { &row.target };
        if !wanted.iter().any(|replica| replica.replica_id == failed) {
            return Err(failed_precondition(format!(
                "replica {failed} of shard {shard} has already been replaced or moved"
            )));
        }
        if row.replicas.len() == 1 {
            return Err(failed_precondition(format!("replica {failed} is the only one of shard {shard}")));
        }
        let present = row.replicas.iter().any(|replica| replica.replica_id == failed);
        if present && rebuilding_node(&row).is_some() {
            return Err(failed_precondition(format!("another replica of shard {shard} is being replaced")));
        }
        let mut target = wanted.clone();
        let new = self.allocate_replica_id();
        target.iter_mut().filter(|replica| replica.replica_id == failed).for_each(|replica| replica.replica_id = new);
        self.shards.insert(shard, Arc::new(ShardRecord { target, ..row }));
        self.shards_version += 1;
        DONE
    }

    /// Records an operator's choice of a shard's leader.
    pub(super) fn prefer_leader(&mut self, command: &PreferLeader) -> CommandResult {
        let id = ShardId(command.shard);
        let Some(row) = self.shard(id) else {
            return Err(error(ErrorCode::NotFound, format!("shard {id} has no row in the table")));
        };
        let held = if row.target.is_empty() { &row.replicas } else { &row.target };
        if !held.iter().any(|replica| replica.node == command.node) {
            let node = NodeId(command.node);
            let name = self.node(node).map_or_else(|| node.to_string(), |node| node.name.clone());
            return Err(failed_precondition(format!("{name} holds no replica of shard {id} that stays")));
        }
        let is_leader_pinned = self.supports(Feature::MoveControl);
        let record = ShardRecord { preferred: command.node, is_leader_pinned, ..row.clone() };
        if record != *row {
            self.shards.insert(id, Arc::new(record));
            self.shards_version += 1;
        }
        DONE
    }

    fn check_row(&self, row: &PlannedShard) -> Result<(), Error> {
        if row.shard >= self.shards_total {
            return Err(invalid(format!("there is no shard {}: the cluster has {}", row.shard, self.shards_total)));
        }
        let nodes: BTreeSet<u64> = row.nodes.iter().copied().collect();
        if nodes.is_empty() || nodes.len() > REPLICATION_MAX as usize || nodes.len() < row.nodes.len() {
            return Err(invalid(format!(
                "shard {} is planned on {} nodes: use 1 to {REPLICATION_MAX}, each once",
                row.shard,
                row.nodes.len()
            )));
        }
        if let Some(unknown) = nodes.iter().find(|id| self.node(NodeId(**id)).is_none()) {
            return Err(failed_precondition(format!(
                "shard {} is planned on unknown node {}",
                row.shard,
                NodeId(*unknown)
            )));
        }
        if !nodes.contains(&row.preferred) {
            return Err(invalid(format!("shard {}'s preferred leader is not one of its nodes", row.shard)));
        }
        Ok(())
    }

    pub(super) fn planned_row(&mut self, row: &PlannedShard) -> ShardRecord {
        let old = self.shard(ShardId(row.shard)).cloned().unwrap_or_default();
        // A node that has or is getting a replica keeps that ID, so its data is reused. If a failed replica is being
        // rebuilt, the new ID wins.
        let held: BTreeMap<u64, u64> = old
            .replicas
            .iter()
            .chain(&old.abandoned)
            .chain(&old.target)
            .map(|replica| (replica.node, replica.replica_id))
            .collect();
        let wanted: Vec<ReplicaRecord> = row
            .nodes
            .iter()
            .map(|node| {
                let replica_id = held.get(node).copied().unwrap_or_else(|| self.allocate_replica_id());
                ReplicaRecord { replica_id, node: *node }
            })
            .collect();

        let mut record = ShardRecord { shard: row.shard, preferred: row.preferred, ..old.clone() };
        if old.preferred != row.preferred {
            record.is_leader_pinned = false;
            record.leader_kept_for = 0;
        }
        let was_wanted = |node: u64| wanted_replicas(&old).iter().any(|replica| replica.node == node);
        record.pins.retain(|pin| row.nodes.contains(&pin.node) || !was_wanted(pin.node));

        // The group may have completed the move that this plan replaces. Only its leader can confirm the voters.
        let is_interrupted = !old.target.is_empty() && self.supports(Feature::MoveControl);
        if is_interrupted {
            record.abandoned.extend(&old.target);
            record.abandoned.retain(|replica| !wanted.contains(replica) && !old.replicas.contains(replica));
        }
        if old.replicas.is_empty() {
            record.replicas = wanted;
        } else if ids(&old.replicas) == ids(&wanted) && !is_interrupted {
            record.target.clear();
        } else {
            record.target = wanted;
        }
        record
    }
}

fn ids(replicas: &[ReplicaRecord]) -> BTreeSet<u64> {
    replicas.iter().map(|replica| replica.replica_id).collect()
}
