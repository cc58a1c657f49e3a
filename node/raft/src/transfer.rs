//! Leadership transfer.
//!
//! The leader keeps its role until the successor is elected, but proposes nothing meanwhile. Earlier proposals are
//! committed and answered first, and later ones wait at the gate. They then go to the successor, or to the old leader
//! if the transfer fails.
//!
//! openraft's own transfer is not used, because a leader that has started one proposes nothing for the rest of its term
//! and can neither cancel it nor campaign. If the successor died, the group would be unavailable for a full election
//! timeout.

use std::pin::pin;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest};
use tokio::time::timeout;
use weft_cluster_base::ids::{Epoch, LogPosition, NodeId};
use weft_host::BoxFuture;

use super::convert::log_id;
use super::group::stopped;
use super::network::Client;
use super::types::LogId;
use super::{ProposeError, RaftReplica};

/// The timeout for the check that the successor is following, which runs before proposals are blocked.
const FOLLOW_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum time that a transfer blocks proposals. It ends immediately if the successor becomes suspect or dead.
const GATE_TIMEOUT: Duration = Duration::from_millis(1_800);
/// How long to wait for a message from the new leader after the old one is deposed.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leader with a stalled disk waits for its proposals. It may be unable to apply them until the disk resumes.
const STALLED_PROPOSALS_TIMEOUT: Duration = Duration::from_millis(200);

/// The state of the disk of a leader that transfers its leadership.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaderDisk {
    Working,
    Stalled,
}

/// Runs before a transfer blocks proposals. The value that it returns is dropped when the transfer has ended.
pub type TransferHook = Box<dyn Fn() -> BoxFuture<'static, Box<dyn Send>> + Send + Sync>;

impl RaftReplica {
    /// Sets the hook for this replica's transfers, unless it has one.
    pub fn set_transfer_hook(&self, hook: TransferHook) {
        self.inner.transfer_hook.get_or_init(|| hook);
    }

    /// Transfers leadership to the voter on node `to`, and waits until it leads. If the successor does not start an
    /// election, or this future is dropped before it does, this replica remains the leader in the same epoch.
    ///
    /// # Errors
    /// `NotLeader` if this node is not the leader, if `to` has no voter, or if a third node won the election. `Unknown`
    /// if the successor did not take over before the timeout.
    pub fn transfer(&self, to: NodeId) -> BoxFuture<'_, Result<Epoch, ProposeError>> {
        self.hand_over(to, LeaderDisk::Working)
    }

    /// Like [`RaftReplica::transfer`], for a leader whose disk is stalled. The successor must first sync an entry, and the outcome
    /// of proposals in flight may remain unknown.
    ///
    /// # Errors
    /// Those of `transfer`, and `Unknown` if the successor's disk is stalled too.
    pub fn transfer_from_stalled_disk(&self, to: NodeId) -> BoxFuture<'_, Result<Epoch, ProposeError>> {
        self.hand_over(to, LeaderDisk::Stalled)
    }

    fn hand_over(&self, to: NodeId, disk: LeaderDisk) -> BoxFuture<'_, Result<Epoch, ProposeError>> {
        Box::pin(async move {
            let mut leadership = self.leadership();
            let before = leadership.borrow_and_update().clone();
            if before.leader != Some(self.inner.me) {
                return Err(ProposeError::NotLeader(before.leader));
            }
            if to == self.inner.me {
                return Ok(before.epoch);
            }
            let replica = self.voter_on(to).ok_or(ProposeError::NotLeader(before.leader))?;
            let mut successor = self.inner.network.client(replica, to);
            self.check_following(&mut successor, before.epoch).await?;
            if disk == LeaderDisk::Stalled {
                self.check_syncing(replica, before.epoch).await?;
            }
            let _prepared = match self.inner.transfer_hook.get() {
                Some(hook) => Some(hook().await),
                None => None,
            };
            let deposed = tokio::select! {
                biased;
                deposed = timeout(GATE_TIMEOUT, self.depose(&successor, replica, before.epoch, disk)) => deposed,
                () = successor.lost() => return Err(ProposeError::Unknown),
            };
            deposed.unwrap_or(Err(ProposeError::Unknown))?;
            let new_leader = leadership.wait_for(|now| now.epoch > before.epoch && now.leader.is_some());
            match timeout(NEW_LEADER_TIMEOUT, new_leader).await {
                Ok(Ok(now)) if now.leader == Some(to) => Ok(now.epoch),
                Ok(Ok(now)) => Err(ProposeError::NotLeader(now.leader)),
                Ok(Err(_)) => Err(ProposeError::Stopped("the replica has stopped".into())),
                Err(_) => Err(ProposeError::Unknown),
            }
        })
    }

    /// Checks that the successor follows this leader, by sending it an empty heartbeat.
    async fn check_following(&self, successor: &mut Client, epoch: Epoch) -> Result<(), ProposeError> {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        // The published leadership lags. A deposed leader must not send a heartbeat with the new leader's vote.
        if !vote.committed || vote.leader_id.term != epoch.0 {
            return Err(ProposeError::NotLeader(None));
        }
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        match timeout(FOLLOW_CHECK_TIMEOUT, successor.append_entries(heartbeat, RPCOption::new(FOLLOW_CHECK_TIMEOUT)))
            .await
        {
            Ok(Ok(AppendEntriesResponse::Success)) => Ok(()),
            answer => {
                tracing::debug!(group = %self.inner.id, ?answer, "the transfer target is not following this leader");
                Err(ProposeError::Unknown)
            }
        }
    }

    /// Checks that the successor's disk works, by replicating a blank entry.
    ///
    /// Disks often pause together, and an idle node does not notice. A successor that cannot sync its vote would neither lead nor
    /// follow, and could cost the group its quorum for reads.
    async fn check_syncing(&self, replica: u64, epoch: Epoch) -> Result<(), ProposeError> {
        self.wake().await;
        let next = LogPosition { term: epoch.0, index: self.last().map_or(0, |last| last.index + 1) };
        // The write ends only when the entry is applied here, so the check does not wait for it.
        let mut synced = pin!(timeout(FOLLOW_CHECK_TIMEOUT, self.until_matched(replica, Some(log_id(next)))));
        let synced = tokio::select! {
            biased;
            _ = self.inner.raft.write_blank() => synced.await,
            synced = &mut synced => synced,
        };
        synced.map_err(|_| ProposeError::Unknown)
    }

    /// Blocks proposals, waits until the successor has the whole log, and has it campaign. Returns when a higher term
    /// is seen.
    async fn depose(
        &self,
        successor: &Client,
        replica: u64,
        epoch: Epoch,
        disk: LeaderDisk,
    ) -> Result<(), ProposeError> {
        // The lock is fair, so the request alone blocks later proposals.
        let mut closing = pin!(self.inner.gate.write());
        let _closed = match disk {
            LeaderDisk::Working => Some(closing.await),
            LeaderDisk::Stalled => timeout(STALLED_PROPOSALS_TIMEOUT, &mut closing).await.ok(),
        };
        let end = self.inner.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await;
        let (vote, last) = end.map_err(stopped)?;
        if !vote.committed || vote.leader_id.term != epoch.0 {
            return Err(ProposeError::NotLeader(None));
        }
        self.until_matched(replica, last).await;
        let request = TransferLeaderRequest::new(vote, replica, last);
        if let Err(error) = successor.transfer(&request, GATE_TIMEOUT).await {
            tracing::debug!(group = %self.inner.id, %error, "the transfer target did not start an election");
            return Err(ProposeError::Unknown);
        }
        // An error means that the group has stopped.
        let _ = self.leadership().wait_for(|now| now.epoch > epoch).await;
        Ok(())
    }

    /// On the leader, waits until a replica is known to have all entries up to `last`.
    async fn until_matched(&self, replica: u64, last: Option<LogId>) {
        let mut metrics = self.inner.raft.data_metrics();
        loop {
            let matched = {
                let metrics = metrics.borrow_watched();
                metrics.replication.as_ref().and_then(|map| map.get(&replica).copied()).flatten()
            };
            if matched >= last || metrics.changed().await.is_err() {
                return;
            }
        }
    }
}
