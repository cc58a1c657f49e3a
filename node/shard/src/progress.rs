//! End offsets and group cursors for periodic sampling.

use weft_cluster_base::ids::PartitionId;
use weft_proto::internal::v1::{GroupStat, PartitionStat};

use crate::ShardManager;

impl ShardManager {
    /// Returns the epoch, offsets and group cursors of the partitions that this node leads, and omits others. Each group
    /// lists at most one of its consumers.
    ///
    /// Leadership is not confirmed, so quiescent shards are not woken, and a deposed leader may report stale values.
    pub fn progress(&self, partitions: &[PartitionId]) -> Vec<PartitionStat> {
        let view = self.inner.shared.view();
        let progress = |id: &PartitionId| {
            let replica = self.replica(view.shard_of(*id)?)?;
            let epoch = replica.acting().ok()?.epoch.0;
            let state = replica.state();
            let shard = &state.shard;
            let partition = shard.partition(*id)?;
            let groups = partition.groups().map(|(group, state)| GroupStat {
                group: group.0,
                acked_below: state.cursor.acked_below(),
                acked_above: state.cursor.acked_above(),
                members: replica.dispatchers.members(id.topic, group).into_iter().take(1).collect(),
                failing: crate::dispatch::failing(&replica, shard, *id, group),
                ..GroupStat::default()
            });
            Some(PartitionStat {
                topic: id.topic.0,
                partition: id.index,
                epoch,
                start_offset: partition.start().0,
                end_offset: partition.end().0,
                gaps: partition.gaps(),
                groups: groups.collect(),
                ..PartitionStat::default()
            })
        };
        partitions.iter().filter_map(progress).collect()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use weft_proto::internal::v1::{KafkaGroupListing, KafkaListQuery, KafkaOffset, PartitionStats};

    #[test]
    fn golden_progress_request() {
        let request = PartitionStats { sizes: true, progress: true, ..PartitionStats::default() };
        assert_eq!(request.encode_to_vec(), [0x20, 0x01, 0x98, 0x0c, 0x01]);
    }

    #[test]
    fn golden_kafka_progress() {
        let query = KafkaListQuery { with_offsets: true, ..KafkaListQuery::default() };
        assert_eq!(query.encode_to_vec(), [0x18, 0x01]);
        let offsets = vec![KafkaOffset { topic: 1, partition: 2, offset: 3, ..KafkaOffset::default() }];
        let listing = KafkaGroupListing { offsets, ..KafkaGroupListing::default() };
        assert_eq!(listing.encode_to_vec(), [0x3a, 0x06, 0x08, 0x01, 0x10, 0x02, 0x18, 0x03]);
    }
}
