//! Samples how far a replica is behind its leader. `weft_cluster_membership::catch_up` judges the samples.

use tokio::time::Instant;
use weft_cluster_base::ids::LogPosition;
use weft_cluster_membership::catch_up::{LeaderContact, ReplicaProgress};

use super::RaftReplica;

impl RaftReplica {
    /// Returns what this replica has applied, and what it knows to be committed.
    pub fn progress(&self) -> ReplicaProgress {
        let mut contact = self.inner.leader_commit.lock();
        if self.inner.leadership.borrow().acting {
            let commit = self.inner.log.state().committed.map_or(0, |at| at.index);
            *contact = Some(LeaderContact { at: Instant::now().into_std(), commit });
        }
        let applied = self.applied().map_or(0, |at| at.index);
        ReplicaProgress { applied, contact: *contact, heartbeat: self.inner.config.heartbeat }
    }

    /// Records the commit position in a message from the leader of `term`, whether or not the message can be accepted.
    pub(super) fn record_leader_commit(&self, term: u64, commit: LogPosition) {
        // A new leader knows the true commit position only once it has committed an entry of its own term.
        if commit.term != term || term < self.inner.leadership.borrow().epoch.0 {
            return;
        }
        let mut contact = self.inner.leader_commit.lock();
        let commit = contact.map_or(commit.index, |earlier| earlier.commit.max(commit.index));
        *contact = Some(LeaderContact { at: Instant::now().into_std(), commit });
    }
}
