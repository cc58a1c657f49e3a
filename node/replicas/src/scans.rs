//! Paces the tasks that scan all replicas.
//!
//! The scans run on a Raft thread. When thousands of groups elect leaders, a scan for each change would take quadratic time, and
//! delay pings and votes until peers declare the node down. The pause between two scans therefore grows with their size.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weft_raft::{RaftGroups, RaftReplica};

/// A scan of this many replicas is short, and failover must not wait for it.
const UNPACED_REPLICAS_MAX: usize = 128;
/// The time between two scans for each further replica. A scan takes a few microseconds per replica.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(100);

/// The pace of one task's scans.
#[derive(Default)]
pub(super) struct ScanPace {
    /// The earliest time of the next scan, if the last one was large.
    next_scan: Option<Instant>,
}

impl ScanPace {
    /// Records a scan of this many replicas.
    pub(super) fn record(&mut self, replicas: usize) {
        let paced = replicas.saturating_sub(UNPACED_REPLICAS_MAX);
        self.next_scan = (paced > 0).then(|| Instant::now() + PAUSE_PER_REPLICA.mul_f64(paced as f64));
    }

    /// Waits until the next scan may begin. Cancel safe.
    pub(super) async fn wait(&self) {
        if let Some(next_scan) = self.next_scan {
            sleep_until(next_scan).await;
        }
    }
}

/// Wakes a task that scans all replicas when a leadership changes.
pub(super) struct LeadershipChanges {
    changes: watch::Receiver<u64>,
    pub(super) pace: ScanPace,
}

impl LeadershipChanges {
    pub(super) fn new(groups: &RaftGroups) -> LeadershipChanges {
        LeadershipChanges { changes: groups.leaderships(), pace: ScanPace::default() }
    }

    /// Begins a scan, which sees all changes so far, and returns the replicas.
    pub(super) fn begin_scan(&mut self, groups: &RaftGroups) -> Vec<RaftReplica> {
        self.changes.mark_unchanged();
        let replicas = groups.all();
        self.pace.record(replicas.len());
        replicas
    }

    /// Waits until a leadership has changed and the next scan may begin. Cancel safe.
    ///
    /// # Errors
    /// The node is stopping.
    pub(super) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.pace.wait().await;
        self.changes.changed().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the scans during one second with a change in every millisecond.
    async fn scans(replicas: usize) -> u32 {
        let (sender, changes) = watch::channel(0);
        let mut changes = LeadershipChanges { changes, pace: ScanPace::default() };
        let change = async move {
            for count in 1..=1_000 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                sender.send_replace(count);
            }
        };
        let scan = async {
            let mut scans = 0;
            while changes.changed().await.is_ok() {
                changes.pace.record(replicas);
                scans += 1;
            }
            scans
        };
        tokio::join!(change, scan).1
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_scans_are_paced() {
        assert_eq!(scans(65).await, 1_000);
        assert_eq!(scans(4_097).await, 4);
    }
}
