//! Consumer group backlogs on this node's shards, computed when metrics are scraped.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_batch::Header;
use weft_cluster_base::ids::{GroupId, Millis, PartitionId, ShardId, TopicId};
use weft_cluster_events::flow;
use weft_proto::internal::v1::FlowCounts;
use weft_telemetry::topic_metrics::GroupBacklog;

use super::ShardManager;
use super::replica::ShardReplica;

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

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;
    use weft_cluster_events::flow;
    use weft_proto::internal::v1::FlowCounts;
    use weft_telemetry::topic_metrics::TopicMetrics;

    use super::*;

    #[test]
    fn exports_group_flow_metrics() {
        let page = |stored| {
            let worked_us = 5_000_000;
            let response_us = 7_500_000;
            let counts = FlowCounts {
                over_ms: 10_000,
                stored,
                consumed: 10,
                timed: 10,
                worked_us,
                response_us,
                ..Default::default()
            };
            let waiting = GroupBacklog::of_flow(&flow::report("", &[vec![counts]], 0, 1, 0));
            let named = TopicMetrics::new(1);
            let mut registry = Registry::default();
            let mut page = String::new();
            named.update(&Default::default(), [((TopicId(1), GroupId(1)), waiting)].into());
            named.register(&mut registry);
            prometheus_client::encoding::text::encode(&mut page, &registry).expect("it is text");
            page
        };
        let value =
            |stored, name: &str| weft_console::measures::value(&page(stored), &format!("weft_shard_group_{name}"));
        // One event a second, and half a second of work on each.
        assert_eq!(value(10, "utilisation"), Some(0.5));
        assert_eq!((value(10, "response_seconds"), value(10, "predicted_seconds")), (Some(0.75), Some(1.0)));
        assert_eq!(value(30, "predicted_seconds"), Some(f64::INFINITY));
    }
}
