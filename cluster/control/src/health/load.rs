//! The sizes and traffic of shards: how a node measures its part, and how the parts add up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{NodeId, ShardId};
use weft_proto::internal::v1::{NodeLoad, ShardLoad};

/// The time constants of the smoothed rates.
const TRAFFIC_WINDOW: Duration = Duration::from_secs(30);
const COPY_WINDOW: Duration = Duration::from_secs(6);

/// The counters of one running replica.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaUsage {
    /// The size of its segments, or of those that it has fetched so far.
    pub bytes: u64,
    /// The bytes that it has proposed since the last sample.
    pub proposed_bytes: u64,
    /// Whether it is the target of a move.
    pub is_incoming: bool,
}

/// Turns a node's counters into rates.
#[derive(Debug, Default)]
pub struct LoadMeter {
    sampled_at: Option<Instant>,
    previous: BTreeMap<ShardId, ReplicaUsage>,
    /// A former leader's rate decays as its successor's rises, so their sum does not change with a transfer.
    traffic: BTreeMap<ShardId, f64>,
    copy_rate: f64,
}

impl LoadMeter {
    /// Takes a sample, and returns the node's load.
    pub fn observe(&mut self, now: Instant, spare_bytes: u64, replicas: BTreeMap<ShardId, ReplicaUsage>) -> NodeLoad {
        if let Some(last) = self.sampled_at.replace(now).filter(|last| *last < now) {
            self.update_rates((now - last).as_secs_f64(), &replicas);
        }

        let mut shards = BTreeMap::<ShardId, ShardLoad>::new();
        for (shard, usage) in replicas.iter().filter(|(_, usage)| usage.bytes > 0) {
            shards.insert(
                *shard,
                ShardLoad { bytes: usage.bytes, is_incoming: usage.is_incoming, ..ShardLoad::default() },
            );
        }
        for (shard, rate) in &self.traffic {
            shards.entry(*shard).or_default().bytes_per_second = *rate as u64;
        }
        self.previous = replicas;
        let shards = shards.into_iter().map(|(shard, load)| ShardLoad { shard: shard.0, ..load }).collect();
        NodeLoad { spare_bytes, shards, copied_bytes_per_second: self.copy_rate as u64 }
    }

    fn update_rates(&mut self, seconds: f64, replicas: &BTreeMap<ShardId, ReplicaUsage>) {
        let window = TRAFFIC_WINDOW.as_secs_f64();
        for rate in self.traffic.values_mut() {
            *rate *= window / (window + seconds);
        }
        let mut copied = 0;
        for (shard, usage) in replicas {
            *self.traffic.entry(*shard).or_default() += usage.proposed_bytes as f64 / (window + seconds);
            // A small replica can arrive whole between two samples.
            match self.previous.get(shard) {
                None => copied += usage.bytes,
                Some(before) if before.is_incoming => copied += usage.bytes.saturating_sub(before.bytes),
                Some(_) => {}
            }
        }
        self.traffic.retain(|_, rate| *rate >= 1.0);

        let window = COPY_WINDOW.as_secs_f64();
        self.copy_rate = (self.copy_rate * window + copied as f64) / (window + seconds);
    }
}

/// The latest load of each node that has reported one.
#[derive(Clone, Debug, Default)]
pub struct ClusterLoad(pub BTreeMap<NodeId, Arc<NodeLoad>>);

impl ClusterLoad {
    /// Returns the size of each shard's largest complete replica and the shard's traffic, indexed by shard.
    pub fn of_shards(&self, shards_total: u32) -> Vec<ShardLoad> {
        let mut shards: Vec<_> = (0..shards_total).map(|shard| ShardLoad { shard, ..ShardLoad::default() }).collect();
        let replicas =
            |is_incoming| self.0.values().flat_map(|load| &load.shards).filter(move |it| it.is_incoming == is_incoming);
        for replica in replicas(false).chain(replicas(true)) {
            if let Some(shard) = shards.get_mut(replica.shard as usize) {
                if !replica.is_incoming || shard.bytes == 0 {
                    shard.bytes = shard.bytes.max(replica.bytes);
                }
                shard.bytes_per_second = shard.bytes_per_second.saturating_add(replica.bytes_per_second);
            }
        }
        shards
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing::origin;

    use super::*;

    #[test]
    fn traffic_stays_the_same_when_the_leader_moves() {
        let start = origin();
        let mut meters = [LoadMeter::default(), LoadMeter::default()];
        for sample in 0..200 {
            let mut load = ClusterLoad::default();
            for (node, meter) in (0..).zip(&mut meters) {
                let usage = ReplicaUsage { bytes: 7, proposed_bytes: 20_000, is_incoming: false };
                let replicas = (sample / 100 == node).then_some((ShardId(0), usage)).into_iter().collect();
                load.0.insert(
                    NodeId(node),
                    Arc::new(meter.observe(start + Duration::from_secs(2 * sample), 0, replicas)),
                );
            }
            let rate = load.of_shards(1)[0].bytes_per_second;
            assert!(sample < 90 || (9_900..=10_000).contains(&rate), "{rate} at sample {sample}");
        }
    }
}
