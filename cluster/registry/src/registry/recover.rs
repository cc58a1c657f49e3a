//! Recovery from the permanent loss of a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_proto::internal::v1::{NodeRecord, Recover, ShardRecord};

use super::State;
use super::apply::{CommandResult, DONE, invalid};

/// The surviving registry may lack its newest entries. IDs that those entries assigned must not be reused, because
/// shards may still hold their data.
pub(super) const IDS_SKIPPED: u32 = 1 << 20;
/// Replica IDs are assigned sequentially, so no real cluster reaches this value.
const REPLICA_ID_MAX: u64 = 1 << 62;

impl State {
    /// Removes all nodes except the survivors, makes one of them the registry's only voter, and reduces each shard to
    /// its surviving replicas.
    pub(super) fn recover(&mut self, command: &Recover) -> CommandResult {
        let stay: BTreeSet<u64> = command.nodes.iter().copied().collect();
        if command.cluster_id == 0 || !stay.contains(&command.registry) || self.node(NodeId(command.registry)).is_none()
        {
            return Err(invalid("a recovery needs a new cluster ID and a known node that holds the registry"));
        }
        let of_shards = command.shards.iter().flat_map(|row| &row.replicas).map(|replica| replica.replica_id);
        let newest = of_shards.fold(command.registry_replica_id, u64::max);
        if newest > REPLICA_ID_MAX {
            return Err(invalid(format!("replica ID {newest} is invalid")));
        }
        let left: BTreeMap<u32, &ShardRecord> = command.shards.iter().map(|row| (row.shard, row)).collect();
        for node in self.nodes().cloned().collect::<Vec<_>>() {
            if stay.contains(&node.id) {
                let registry_votes = node.id == command.registry;
                let registry_replica_id = if registry_votes { command.registry_replica_id } else { 0 };
                self.put_node(NodeRecord { registry_replica_id, registry_votes, ..node });
            } else {
                self.retire_node(NodeId(node.id));
            }
        }
        for row in self.shards().cloned().collect::<Vec<_>>() {
            let replicas = left.get(&row.shard).map(|found| found.replicas.clone()).unwrap_or_default();
            let leads = replicas.iter().any(|replica| replica.node == row.preferred);
            let preferred = if leads { row.preferred } else { replicas.first().map_or(0, |replica| replica.node) };
            let record = ShardRecord { shard: row.shard, replicas, preferred, ..ShardRecord::default() };
            self.shards.insert(ShardId(row.shard), Arc::new(record));
        }
        self.next_replica_id = self.next_replica_id.max(newest + 1) + u64::from(IDS_SKIPPED);
        self.next_topic_id = self.next_topic_id.saturating_add(IDS_SKIPPED);
        self.next_schedule_id = self.next_schedule_id.saturating_add(IDS_SKIPPED);
        self.next_group_id = self.next_group_id.saturating_add(IDS_SKIPPED);
        self.next_producer_id += u64::from(IDS_SKIPPED) << 16;
        self.next_instance_id += u64::from(IDS_SKIPPED);
        if command.offset_floor > 0 {
            self.begin_recovered_history(command.offset_floor);
        }
        self.shards_version += 1;
        self.cluster_id = command.cluster_id;
        DONE
    }
}
