//! Operators' control over placement: settings, pinned replicas, rebalances and the cancellation of moves.

use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, ShardId};
use weft_proto::internal::v1::change_placement::Change;
use weft_proto::internal::v1::{ChangePlacement, PinReplica, PlanBalance, PlannedShard, ShardRecord};
use weft_proto::v1::{ErrorCode, PlacementSettings};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::apply::{CommandResult, DONE, failed_precondition, invalid};
use super::limits::REPLICATION_MAX;
use super::{State, holds_replicas, wanted_replicas};

const MOVES_PER_NODE_DEFAULT: u32 = 2;
const MOVES_PER_NODE_MAX: u32 = 64;

impl State {
    /// Returns the settings in effect, with all fields set.
    pub fn placement_settings(&self) -> PlacementSettings {
        let moves = self.placement.moves_per_node_max;
        PlacementSettings {
            replication: Some(self.replication),
            move_bytes_per_second: Some(self.placement.move_bytes_per_second),
            moves_per_node_max: Some(if moves == 0 { MOVES_PER_NODE_DEFAULT } else { moves }),
        }
    }

    /// Whether the replication factor is known to be the wanted one. Earlier releases capped it at the number of initial nodes.
    pub fn is_replication_chosen(&self) -> bool {
        self.placement.is_replication_chosen || self.was_bootstrapped_with(Feature::WantedReplication)
    }

    /// A hash of the nodes for which the last rebalance was completed, or 0 if another has been requested.
    pub fn balanced_for(&self) -> u64 {
        self.placement.balanced_for
    }

    /// Returns a test of whether balancing must leave a shard's preferred leader alone.
    pub fn leader_pins(&self) -> impl Fn(&ShardRecord) -> bool + use<> {
        let nodes_hash = self.nodes_hash();
        move |row| row.is_leader_pinned || row.leader_kept_for == nodes_hash
    }

    /// Pins every leader until the nodes change. Below `Feature::MoveControl`, an operator's choice lasts that long, but the table
    /// does not record which leaders were chosen.
    pub(super) fn keep_leaders(&mut self) {
        let leader_kept_for = self.nodes_hash();
        for row in self.shards().cloned().collect::<Vec<_>>() {
            self.put_shard(ShardRecord { leader_kept_for, ..row });
        }
    }

    /// Hashes the nodes that hold replicas, with their zones and weights. Never 0. The result is stored, so it must not change.
    fn nodes_hash(&self) -> u64 {
        let mut hash = 0;
        for node in self.nodes().filter(|node| holds_replicas(node)) {
            let bytes = [&node.id.to_le_bytes()[..], &node.weight.to_le_bytes(), node.zone.as_bytes()].concat();
            hash = xxh3_64_with_seed(&bytes, hash);
        }
        hash.max(1)
    }

    pub(super) fn plan_balance(&mut self, command: &PlanBalance) -> CommandResult {
        self.plan_shards(command.plan.as_ref().ok_or_else(|| invalid("the command contains no plan"))?)?;
        if command.clears_pins {
            let pinned =
                self.shards().filter(|row| row.is_leader_pinned || row.leader_kept_for != 0 || !row.pins.is_empty());
            for row in pinned.cloned().collect::<Vec<_>>() {
                self.put_shard(ShardRecord { is_leader_pinned: false, leader_kept_for: 0, pins: Vec::new(), ..row });
            }
        }
        self.placement.balanced_for = command.balanced_for;
        self.shards_version += 1;
        DONE
    }

    pub(super) fn change_placement(&mut self, command: &ChangePlacement) -> CommandResult {
        match &command.change {
            Some(Change::Settings(settings)) => self.configure_placement(settings),
            Some(Change::Pin(pin)) => self.pin_replica(pin),
            None => Err(invalid("the command contains no change")),
        }
    }

    fn configure_placement(&mut self, settings: &PlacementSettings) -> CommandResult {
        if let Some(replication) = settings.replication.filter(|it| it.is_multiple_of(2) || *it > REPLICATION_MAX) {
            return Err(invalid(format!(
                "the replication factor is {replication}: use an odd number up to {REPLICATION_MAX}"
            )));
        }
        if let Some(moves) = settings.moves_per_node_max.filter(|it| !(1..=MOVES_PER_NODE_MAX).contains(it)) {
            return Err(invalid(format!("the number of moves per node is {moves}: use 1 to {MOVES_PER_NODE_MAX}")));
        }

        let is_chosen = settings.replication.is_some() && self.supports(Feature::WantedReplication);
        let record = &mut self.placement;
        record.is_replication_chosen |= is_chosen;
        record.move_bytes_per_second = settings.move_bytes_per_second.unwrap_or(record.move_bytes_per_second);
        record.moves_per_node_max = settings.moves_per_node_max.unwrap_or(record.moves_per_node_max);
        self.replication = settings.replication.unwrap_or(self.replication);
        self.shards_version += 1;
        DONE
    }

    /// Records the choice. The planner starts the move, within the same limits as its own.
    fn pin_replica(&mut self, command: &PinReplica) -> CommandResult {
        let shard = command.shard;
        let pin = command.pin.unwrap_or_default();
        let Some(mut row) = self.shard(ShardId(shard)).cloned() else {
            return Err(error(
                ErrorCode::NotFound,
                format!("there is no shard {shard}: the cluster has {}", self.shards_total),
            ));
        };
        let (Some(from), Some(to)) = (self.node(NodeId(pin.replaces)), self.node(NodeId(pin.node))) else {
            return Err(error(ErrorCode::NotFound, "a node of the move has been removed"));
        };

        let holders: Vec<u64> = wanted_replicas(&row).iter().map(|replica| replica.node).collect();
        if !holders.contains(&from.id) {
            return Err(failed_precondition(format!(
                "node {:?} holds no replica of shard {shard} that stays",
                from.name
            )));
        }
        if holders.contains(&to.id) {
            return Err(failed_precondition(format!("node {:?} already holds a replica of shard {shard}", to.name)));
        }
        if !holds_replicas(to) {
            return Err(failed_precondition(format!(
                "node {:?} is drained or an edge node, so it takes no replicas",
                to.name
            )));
        }
        let in_zone =
            |zone: &str| holders.iter().filter_map(|id| self.node(NodeId(*id))).filter(|it| it.zone == zone).count();
        if from.zone != to.zone && in_zone(&to.zone) >= in_zone(&from.zone) {
            return Err(failed_precondition(format!(
                "zone {} would hold too many replicas of shard {shard}; choose a node in zone {}",
                to.zone, from.zone
            )));
        }

        // One pin per replica, whether its move has started or not.
        row.pins.retain(|other| {
            let holder = if holders.contains(&other.node) { other.node } else { other.replaces };
            holders.contains(&holder) && holder != pin.replaces && other.node != pin.node
        });
        row.pins.push(pin);
        self.put_shard(row);
        DONE
    }

    /// Cancels the moves whose only purpose is to take a replica from `node`.
    pub(super) fn cancel_moves_from(&mut self, node: NodeId) {
        let mut cancelled = Vec::new();
        for row in self.shards().filter(|row| (1..=row.replicas.len()).contains(&row.target.len())) {
            let nodes: Vec<u64> = row.replicas.iter().map(|replica| replica.node).collect();
            let leaving = nodes.iter().filter(|id| row.target.iter().all(|replica| replica.node != **id));
            if leaving.eq([&node.0]) {
                let preferred = if nodes.contains(&row.preferred) { row.preferred } else { node.0 };
                cancelled.push(PlannedShard { shard: row.shard, nodes, preferred });
            }
        }
        for row in cancelled {
            let record = self.planned_row(&row);
            self.put_shard(record);
        }
    }

    fn put_shard(&mut self, row: ShardRecord) {
        self.shards.insert(ShardId(row.shard), Arc::new(row));
        self.shards_version += 1;
    }
}
