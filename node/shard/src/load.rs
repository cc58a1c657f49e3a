//! Counts the replicas' bytes for the placement planner, and limits the rate at which new replicas fetch them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use weft_cluster_base::ids::{Millis, ShardId};

use super::ShardManager;
use super::replica::ShardReplica;

/// The longest pause before a changed rate takes effect, and the unused time that can be made up for.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The counters of one replica.
#[derive(Default)]
pub(super) struct LoadCounters {
    proposed_bytes: AtomicU64,
    fetched_bytes: AtomicU64,
}

impl LoadCounters {
    /// Counts fetched bytes once they are written. The planner adds them to the free space, which must no longer include them.
    pub(super) fn record_fetch(&self, bytes: usize) {
        self.fetched_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_proposal(&self, bytes: usize) {
        self.proposed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The time up to which this node's moves have used their rate. The lock's queue gives them equal shares.
#[derive(Default)]
pub(super) struct MoveLimiter(Mutex<Option<Instant>>);

/// If a replica is the target of a move, waits until the cluster's move rate covers `bytes` that it has fetched. A voter
/// that is catching up never waits, because a quorum may depend on it.
pub(super) async fn throttle_fetch(replica: &ShardReplica, bytes: usize) {
    let rate = || {
        let view = replica.shared.view();
        let rate = view.registry.placement_settings().move_bytes_per_second();
        (rate > 0 && view.replicas_of(replica.shard).all(|node| node != view.me)).then_some(rate as f64)
    };
    if rate().is_none() {
        return;
    }

    let mut used_until = replica.shared.move_limiter.0.lock().await;
    let mut left = bytes as f64;
    while let Some(rate) = rate().filter(|_| left > 0.0) {
        let now = Instant::now();
        let part = left.min(rate * PAUSE_MAX.as_secs_f64());
        let unused = used_until.map_or(Duration::ZERO, |until| (now - until).min(PAUSE_MAX));
        let until = now - unused + Duration::from_secs_f64(part / rate);
        *used_until = Some(until);
        left -= part;
        if until > now {
            sleep(until - now).await;
        }
    }
}

/// The bytes of one replica.
pub struct ReplicaBytes {
    pub shard: ShardId,
    pub stored: u64,
    /// Since the replica started.
    pub fetched: u64,
    /// Since the previous sample.
    pub proposed: u64,
}

impl ShardManager {
    /// Samples all replicas of this node.
    pub fn sample_bytes(&self) -> Vec<ReplicaBytes> {
        let replicas: Vec<_> = self.replicas().values().cloned().collect();
        let samples = replicas.iter().map(|replica| ReplicaBytes {
            shard: replica.shard,
            stored: replica.segments.total_bytes(),
            fetched: replica.load.fetched_bytes.load(Ordering::Relaxed),
            proposed: replica.load.proposed_bytes.swap(0, Ordering::Relaxed),
        });
        samples.collect()
    }

    /// Returns the latest log time of this node's replicas.
    pub fn log_time_max(&self) -> Option<Millis> {
        let replicas: Vec<_> = self.replicas().values().cloned().collect();
        replicas.iter().map(|replica| replica.state().shard.log_time()).max()
    }
}
