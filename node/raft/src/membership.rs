//! A group's membership and changes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::pin::pin;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use weft_cluster_base::ids::NodeId;
use weft_cluster_membership::quorum::Members;

use super::types::ReplicaAddress;
use super::{RaftReplica, offline};

/// A learner this many entries behind counts as caught up.
const CAUGHT_UP_ENTRIES: u64 = 64;

impl RaftReplica {
    /// Whether this replica has stopped or failed, in which case it serves no peer requests.
    pub fn is_stopped(&self) -> bool {
        self.inner.stopped.is_cancelled()
    }

    /// Whether this replica is running and is a voter in its latest membership.
    pub fn votes(&self) -> bool {
        !self.is_stopped() && self.voters().contains_key(&self.inner.replica.0)
    }

    /// The current membership: the newest in this replica's log, committed or not.
    pub fn members(&self) -> Members {
        offline::members(self.inner.raft.server_metrics().borrow_watched().membership_config.membership())
    }

    /// The voters of the current membership, including both sets of a joint one, and their nodes.
    pub fn voters(&self) -> BTreeMap<u64, NodeId> {
        let membership = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        let with_node = |id: u64| membership.get_node(&id).map(|address| (id, address.node));
        membership.voter_ids().filter_map(with_node).collect()
    }

    /// The voter on `node`. While a failed replica is being replaced on the same node both are voters, and this returns
    /// the new one, which has the higher ID.
    pub(super) fn voter_on(&self, node: NodeId) -> Option<u64> {
        self.voters().into_iter().rfind(|(_, on)| *on == node).map(|(replica, _)| replica)
    }

    /// All replicas of the current membership and their nodes.
    pub fn replicas(&self) -> BTreeMap<u64, NodeId> {
        let membership = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        membership.nodes().map(|(id, address)| (*id, address.node)).collect()
    }

    /// Whether the current membership is committed and not joint, so that the next change may begin.
    pub fn settled(&self) -> bool {
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        metrics.membership_config == metrics.committed_membership_config
            && metrics.membership_config.get_joint_config().len() == 1
    }

    /// On the leader, returns whether a replica is at most `CAUGHT_UP_ENTRIES` entries behind.
    pub fn caught_up(&self, replica: u64) -> bool {
        let data = self.inner.raft.data_metrics().borrow_watched().clone();
        let last = data.last_log.as_ref().map_or(0, |id| id.index);
        let matched = data.replication.as_ref().and_then(|map| map.get(&replica).cloned()).flatten();
        matched.is_some_and(|id| id.index + CAUGHT_UP_ENTRIES >= last)
    }

    /// Whether the group has a membership here.
    pub async fn initialized(&self) -> bool {
        self.inner.raft.is_initialized().await.unwrap_or(true)
    }

    /// Sets a new group's first membership. Several replicas may call this, if all pass the same voters.
    pub async fn initialize(&self, voters: &BTreeMap<u64, NodeId>) -> io::Result<()> {
        let voters: BTreeMap<u64, ReplicaAddress> =
            voters.iter().map(|(id, node)| (*id, ReplicaAddress { node: *node })).collect();
        match self.inner.raft.initialize(voters).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// On the leader, adds a learner: a replica that receives the log but does not vote.
    pub async fn add_learner(&self, replica: u64, node: NodeId) -> io::Result<()> {
        let adding = self.inner.raft.add_learner(replica, ReplicaAddress { node }, false);
        self.change(adding).await
    }

    /// On the leader, replaces the voters through a joint membership. All must already be members and caught up.
    pub async fn change_voters(&self, voters: BTreeSet<u64>) -> io::Result<()> {
        let changing = self.inner.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false);
        self.change(changing).await
    }

    /// On the leader, completes a membership change that a previous leader left in its joint phase. openraft does not
    /// do this itself.
    pub async fn finish_change(&self) -> io::Result<()> {
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        let is_committed = metrics.membership_config == metrics.committed_membership_config;
        match &metrics.membership_config.get_joint_config()[..] {
            [_, .., last] if is_committed => self.change_voters(last.clone()).await,
            _ => Ok(()),
        }
    }

    /// On the leader, removes learners.
    pub async fn drop_learners(&self, replicas: BTreeSet<u64>) -> io::Result<()> {
        let changing = self.inner.raft.change_membership(ChangeMembers::RemoveNodes(replicas), true);
        self.change(changing).await
    }

    async fn change<T, E: Error + Send + Sync + 'static>(
        &self,
        changing: impl Future<Output = Result<T, E>>,
    ) -> io::Result<()> {
        self.wake().await;
        self.through_gate(pin!(changing)).await.map(drop).map_err(io::Error::other)
    }
}
