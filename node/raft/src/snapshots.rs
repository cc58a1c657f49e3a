//! Sends snapshots to replicas that are too far behind.
//!
//! openraft passes only a marker. The snapshot is taken here, once the peer is up and it is this group's turn, so a leader holds a
//! bounded number of encoded states and takes none for a dead node. A transfer has no timeout, because its duration grows with the
//! state, and the link reports its own failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use weft_cluster_base::ids::{NodeId, RaftGroup};

use super::network::Client;
use super::types::Vote;

/// The number of shard snapshots that this node sends to one peer at a time.
const SNAPSHOTS_PER_PEER_MAX: usize = 4;
/// The pause after the first failure. It doubles up to `PAUSE_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A transfer is reported after this many consecutive failures. Fewer are normal while leaders and replicas change.
const REPORTED_FAILURES_MIN: u32 = 3;

/// The last error of each snapshot transfer that keeps failing, by group and receiving node.
pub type FailingSnapshots = BTreeMap<(RaftGroup, NodeId), String>;

/// The snapshot transfers of all groups of this node. Clones share them.
#[derive(Clone, Default)]
pub(super) struct SnapshotTransfers {
    turns: Arc<Mutex<BTreeMap<NodeId, Arc<Semaphore>>>>,
    pub(super) failing: watch::Sender<FailingSnapshots>,
}

impl SnapshotTransfers {
    fn turns_for(&self, node: NodeId) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turns| Arc::strong_count(turns) > 1);
        turns.entry(node).or_insert_with(|| Arc::new(Semaphore::new(SNAPSHOTS_PER_PEER_MAX))).clone()
    }
}

/// The log indexes after which the receivers of one group's snapshots will continue. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ResumeIndexes(Arc<Mutex<Vec<u64>>>);

impl ResumeIndexes {
    /// Returns the lowest index that is at least `least`.
    pub(super) fn lowest_from(&self, least: u64) -> Option<u64> {
        self.0.lock().iter().copied().filter(|index| *index >= least).min()
    }

    fn hold(&self, index: u64) -> ResumeGuard {
        self.0.lock().push(index);
        ResumeGuard { indexes: self.clone(), index }
    }
}

struct ResumeGuard {
    indexes: ResumeIndexes,
    index: u64,
}

impl Drop for ResumeGuard {
    fn drop(&mut self) {
        let mut indexes = self.indexes.0.lock();
        if let Some(position) = indexes.iter().position(|index| *index == self.index) {
            indexes.swap_remove(position);
        }
    }
}

/// The attempts to send one replica a snapshot. Dropping it withdraws the report of its failures.
pub(super) struct SnapshotSender {
    transfers: SnapshotTransfers,
    group: RaftGroup,
    node: NodeId,
    failures: u32,
}

impl SnapshotSender {
    pub(super) fn new(transfers: SnapshotTransfers, group: RaftGroup, node: NodeId) -> SnapshotSender {
        SnapshotSender { transfers, group, node, failures: 0 }
    }

    /// Makes one attempt, and returns the receiver's vote. Pauses before it returns a failure. `marker_index` is the log index
    /// after which openraft continues.
    pub(super) async fn send(&mut self, client: &Client, vote: Vote, marker_index: u64) -> Result<Vote, String> {
        if !client.is_up() {
            // The cluster status reports a node that is down.
            self.withdraw_report();
            client.up().await;
            return Err("the node was down, so the marker is outdated".into());
        }
        let sent = {
            let _resume = client.network().resume_indexes.hold(marker_index);
            let turns = self.transfers.turns_for(self.node);
            // A node cannot serve without the registry, which therefore does not wait for shards.
            let _turn = if self.group == RaftGroup::REGISTRY { None } else { turns.acquire().await.ok() };
            client.send_snapshot(vote).await
        };
        let metrics = &client.network().metrics;
        match &sent {
            Ok(_) => {
                metrics.snapshots_sent.inc();
                self.failures = 0;
                self.withdraw_report();
            }
            Err(reason) => {
                metrics.transfer_failures.inc();
                tokio::time::sleep(self.record_failure(reason)).await;
            }
        }
        sent
    }

    /// Returns the pause before the next attempt.
    fn record_failure(&mut self, reason: &str) -> Duration {
        let pause = PAUSE_FIRST.saturating_mul(2_u32.saturating_pow(self.failures)).min(PAUSE_MAX);
        self.failures = self.failures.saturating_add(1);
        tracing::debug!(group = %self.group, to = %self.node, reason, "cannot send a snapshot");
        if self.failures >= REPORTED_FAILURES_MIN {
            self.transfers.failing.send_modify(|failing| drop(failing.insert((self.group, self.node), reason.into())));
        }
        pause
    }

    fn withdraw_report(&self) {
        self.transfers.failing.send_if_modified(|failing| failing.remove(&(self.group, self.node)).is_some());
    }
}

impl Drop for SnapshotSender {
    fn drop(&mut self) {
        self.withdraw_report();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_back_off_and_are_reported_until_the_transfer_ends() {
        let transfers = SnapshotTransfers::default();
        let mut sender = SnapshotSender::new(transfers.clone(), RaftGroup(3), NodeId(2));
        let mut fail = || (sender.record_failure("no space").as_millis(), transfers.failing.borrow().len());
        assert_eq!([fail(), fail(), fail()], [(100, 0), (200, 0), (400, 1)]);
        assert_eq!((0..40).map(|_| fail()).min(), Some((800, 1)));
        assert_eq!(fail(), (PAUSE_MAX.as_millis(), 1));
        drop(sender);
        assert!(transfers.failing.borrow().is_empty());
    }

    #[test]
    fn turns_are_limited_per_peer() {
        let transfers = SnapshotTransfers::default();
        let take = |node| transfers.turns_for(NodeId(node)).try_acquire_owned().ok();
        let taken: Vec<_> = (0..=SNAPSHOTS_PER_PEER_MAX).filter_map(|_| take(1)).collect();
        assert_eq!(taken.len(), SNAPSHOTS_PER_PEER_MAX);
        assert!(take(2).is_some());
    }
}
