//! Handing a leadership over.
//!
//! The leader leads on until its successor is elected, and proposes nothing meanwhile: what was proposed before is committed and
//! answered first, what comes later waits at the gate. It is for the successor then, or for the old leader, if the successor does not
//! take over. openraft's own transfer is not used: a leader that has begun one proposes nothing for the rest of its term,
//! and can neither take it back nor stand for election, so that a successor that dies costs the time of Raft's own election.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest};
use tokio::time::timeout;
use weft_cluster_base::ids::{Epoch, NodeId};

use super::group::stopped;
use super::network::Client;
use super::types::LogId;
use super::{ProposeError, RaftReplica};

/// How long a successor may take to answer before anything waits for it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long proposals wait for a hand-over. A successor that is known to be silent or dead ends it at once.
const GATE_TIMEOUT: Duration = Duration::from_millis(1_800);
/// How long the successor may take to show that it leads, once the old leader has been deposed.
const SHOW_TIMEOUT: Duration = Duration::from_secs(1);

impl RaftReplica {
    /// Hands leadership to a node that holds a voter, and waits until it leads. If it does not take over, or nobody waits
    /// here any more, this replica leads on, in the same epoch.
    ///
    /// # Errors
    /// `NotLeader`: this node does not lead, or `to` holds no voter. `Unknown`: it did not take over in time.
    pub async fn transfer(&self, to: NodeId) -> Result<Epoch, ProposeError> {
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
        self.answers(&mut successor).await?;
        let deposed = tokio::select! {
            biased;
            deposed = timeout(GATE_TIMEOUT, self.depose(&successor, replica, before.epoch)) => deposed,
            () = successor.lost() => return Err(ProposeError::Unknown),
        };
        deposed.unwrap_or(Err(ProposeError::Unknown))?;
        let shown = leadership.wait_for(|now| now.epoch > before.epoch && now.leader.is_some());
        match timeout(SHOW_TIMEOUT, shown).await {
            Ok(Ok(now)) if now.leader == Some(to) => Ok(now.epoch),
            Ok(Ok(now)) => Err(ProposeError::NotLeader(now.leader)),
            Ok(Err(_)) => Err(ProposeError::Stopped("the replica has stopped".into())),
            Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Asks a successor whether it follows this leader, by a heartbeat that says nothing new.
    async fn answers(&self, successor: &mut Client) -> Result<(), ProposeError> {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        match timeout(ANSWER_TIMEOUT, successor.append_entries(heartbeat, RPCOption::new(ANSWER_TIMEOUT))).await {
            Ok(Ok(AppendEntriesResponse::Success)) => Ok(()),
            answer => {
                tracing::debug!(group = %self.inner.id, ?answer, "a successor does not follow");
                Err(ProposeError::Unknown)
            }
        }
    }

    /// Closes the gate until the successor's election has ended this replica's leadership.
    async fn depose(&self, successor: &Client, replica: u64, epoch: Epoch) -> Result<(), ProposeError> {
        let _closed = self.inner.gate.write().await;
        let end = self.inner.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await;
        let (vote, last) = end.map_err(stopped)?;
        if !vote.committed || vote.leader_id.term != epoch.0 {
            return Err(ProposeError::NotLeader(None));
        }
        self.until_matched(replica, last).await;
        let request = TransferLeaderRequest::new(vote, replica, last);
        if let Err(error) = successor.transfer(&request, GATE_TIMEOUT).await {
            tracing::debug!(group = %self.inner.id, %error, "a successor does not stand for election");
            return Err(ProposeError::Unknown);
        }
        // An error means that the group has stopped.
        let _ = self.leadership().wait_for(|now| now.epoch > epoch).await;
        Ok(())
    }

    /// At the leader: waits until a replica is known to have all up to `last`.
    async fn until_matched(&self, replica: u64, last: Option<LogId>) {
        let mut figures = self.inner.raft.data_metrics();
        loop {
            let matched = {
                let figures = figures.borrow_watched();
                figures.replication.as_ref().and_then(|map| map.get(&replica).copied()).flatten()
            };
            if matched >= last || figures.changed().await.is_err() {
                return;
            }
        }
    }
}
