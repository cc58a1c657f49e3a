//! Consumer group backlogs on this node's shards, computed when metrics are scraped.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_batch::Header;
use weft_cluster_base::ids::{GroupId, Millis, PartitionId, ShardId, TopicId};
use weft_cluster_events::flow;
use weft_proto::internal::v1::FlowCounts;

use super::ShardManager;
use super::replica::ShardReplica;
use super::topic_metrics::GroupBacklog;

/// The maximum number of batches read per scrape to determine event ages. The rest are read by later scrapes.
const READS_MAX: usize = 256;

/// Caches the offset and log time of each group's oldest unprocessed event, per partition.
pub(super) type OldestEventTimes = BTreeMap<(PartitionId, GroupId), (u64, Millis)>;

/// A group on a partition.
struct GroupPartition {
    at: (PartitionId, GroupId),
    /// The first offset that the group has not processed.
    next: u64,
    lag: u64,
}

/// A group's flow measurements and number of consumers.
#[derive(Default)]
struct GroupMeasurements {
    shards: BTreeMap<ShardId, Vec<FlowCounts>>,
    consumers: usize,
}

impl GroupMeasurements {
    fn waiting(self) -> GroupBacklog {
        let shards = Vec::from_iter(self.shards.into_values());
        let consumers = self.consumers.try_into();
        GroupBacklog::of_flow(&flow::report("", &shards, 0, consumers.unwrap_or(u32::MAX), 0))
    }
}

impl ShardManager {
    /// Refreshes the backlog of all groups on the partitions that this node leads.
    pub async fn refresh_group_backlogs(&self) {
        let replicas: Vec<_> = self.replicas().values().filter(|replica| replica.acting().is_ok()).cloned().collect();
        let known = std::mem::take(&mut *self.inner.stamps.lock());
        let now = self.inner.shared.host.wall();
        let mut stamps = OldestEventTimes::new();
        let mut reads = 0;
        let mut groups = BTreeMap::<(TopicId, GroupId), GroupBacklog>::new();
        let mut measured = BTreeMap::<(TopicId, GroupId), GroupMeasurements>::new();
        for replica in replicas {
            for GroupPartition { at, next, lag } in group_partitions(&replica) {
                let mut waiting = GroupBacklog { lag, ..GroupBacklog::default() };
                if let Some(counts) = replica.dispatchers.flow(at.0, at.1) {
                    waiting.in_flight = counts.in_flight;
                    let of_group = measured.entry((at.0.topic, at.1)).or_default();
                    of_group.shards.entry(replica.shard).or_default().push(counts);
                    of_group.consumers = of_group.consumers.max(replica.dispatchers.members(at.0.topic, at.1).len());
                }
                if lag > 0 {
                    let mut stamp = known.get(&at).copied().filter(|(offset, _)| *offset == next);
                    if stamp.is_none() && reads < READS_MAX {
                        reads += 1;
                        stamp = log_time_at(&replica, at.0, next).await.map(|stored| (next, stored));
                    }
                    if let Some((_, stored)) = stamp {
                        waiting.oldest_seconds = (now.0 - stored.0).max(0) as f64 / 1e3;
                    }
                    stamps.extend(stamp.map(|stamp| (at, stamp)));
                }
                groups.entry((at.0.topic, at.1)).or_default().add(waiting);
            }
        }
        for (group, measured) in measured {
            groups.entry(group).or_default().add(measured.waiting());
        }
        *self.inner.stamps.lock() = stamps;
        self.inner.shared.metrics.by_topic.update(&self.inner.shared.view().registry, groups);
    }
}

fn group_partitions(replica: &ShardReplica) -> Vec<GroupPartition> {
    let state = replica.state();
    let of_partition = |(id, partition): (PartitionId, &weft_cluster_events::shard::Partition)| {
        let start = partition.start().0;
        let end = partition.end().0;
        let of_group = |(group, state): (GroupId, &weft_cluster_events::shard::Group)| {
            let next = state.cursor.acked_below().max(start);
            let lag = end.saturating_sub(next).saturating_sub(state.cursor.acked_above());
            GroupPartition { at: (id, group), next, lag }
        };
        partition.groups().map(of_group).collect::<Vec<_>>()
    };
    state.shard.partitions().flat_map(of_partition).collect()
}

/// Returns the log time of the event at an offset.
async fn log_time_at(replica: &Arc<ShardReplica>, partition: PartitionId, offset: u64) -> Option<Millis> {
    let batch = replica.read(partition, offset, 1).await.ok()?.into_iter().next()?;
    Header::read(&batch).ok().map(|header| Millis(header.log_time_ms))
}
