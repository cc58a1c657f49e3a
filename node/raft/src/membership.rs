//! Who the replicas of a group are, and how that is changed.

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
    /// Whether this replica has stopped or failed: it answers no peer any more.
    pub fn is_stopped(&self) -> bool {
        self.inner.stopped.is_cancelled()
    }

    /// Whether this replica votes, as far as it knows.
    pub fn votes(&self) -> bool {
        !self.is_stopped() && self.voters().contains_key(&self.inner.replica.0)
    }

    /// The present membership: the newest in this replica's log, committed or not.
    pub fn members(&self) -> Members {
        offline::members(self.inner.raft.server_metrics().borrow_watched().membership_config.membership())
    }

    /// Voters of the present membership (of both halves of a joint one) and their nodes.
    pub fn voters(&self) -> BTreeMap<u64, NodeId> {
        let membership = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        let place = |id: u64| membership.get_node(&id).map(|place| (id, place.node));
        membership.voter_ids().filter_map(place).collect()
    }

    /// The voter on a node. While it takes the place of one that has failed there, both are voters, and it has the higher id.
    pub(super) fn voter_on(&self, node: NodeId) -> Option<u64> {
        self.voters().into_iter().rfind(|(_, on)| *on == node).map(|(replica, _)| replica)
    }

    /// All replicas of the present membership and their nodes.
    pub fn replicas(&self) -> BTreeMap<u64, NodeId> {
        let membership = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        membership.nodes().map(|(id, place)| (*id, place.node)).collect()
    }

    /// Whether the present membership is committed and not joint: the next change may begin.
    pub fn settled(&self) -> bool {
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        metrics.membership_config == metrics.committed_membership_config
            && metrics.membership_config.get_joint_config().len() == 1
    }

    /// At the leader: whether a replica has nearly all of the log.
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

    /// Gives a new group its first membership. Safe on several replicas, if it is the same.
    pub async fn initialize(&self, voters: &BTreeMap<u64, NodeId>) -> io::Result<()> {
        let voters: BTreeMap<u64, ReplicaAddress> =
            voters.iter().map(|(id, node)| (*id, ReplicaAddress { node: *node })).collect();
        match self.inner.raft.initialize(voters).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// At the leader: adds a replica that receives the log and does not vote.
    pub async fn add_learner(&self, replica: u64, node: NodeId) -> io::Result<()> {
        let adding = self.inner.raft.add_learner(replica, ReplicaAddress { node }, false);
        self.change(adding).await
    }

    /// At the leader: makes these replicas, all known and caught up, the voters, through a joint membership.
    pub async fn change_voters(&self, voters: BTreeSet<u64>) -> io::Result<()> {
        let changing = self.inner.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false);
        self.change(changing).await
    }

    /// At the leader: ends a change of the voters whose leader was lost, or has handed over, while both sets of voters counted.
    /// Nobody else would.
    pub async fn finish_change(&self) -> io::Result<()> {
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        let is_committed = metrics.membership_config == metrics.committed_membership_config;
        match &metrics.membership_config.get_joint_config()[..] {
            [_, .., last] if is_committed => self.change_voters(last.clone()).await,
            _ => Ok(()),
        }
    }

    /// At the leader: forgets learners.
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
