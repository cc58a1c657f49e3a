//! What other nodes ask of this node's replicas, one method for each kind of request.

use bytes::Bytes;
use weft_cluster::caller::Caller;
use weft_cluster::ids::{NodeId, RaftGroup};
use weft_link::{LinkStream, Parts as Frame};
use weft_proto::internal::v1::{
    Found, LogEnds, LogEndsAnswer, OwnedNotice, ProbeAnswer, RegistryCommand, RegistryOutcome,
};
use weft_proto::v1;
use weft_shard::fetch;

use super::{ReplicaManager, bootstrap, failover};

impl ReplicaManager {
    /// Lane::Raft: one encoded `RaftRequest`, answered by an encoded `RaftResponse`.
    ///
    /// # Errors
    /// The frame is none of ours.
    pub async fn request(&self, from: NodeId, body: Bytes) -> Result<Frame, String> {
        self.context.groups.request(from, body).await
    }

    /// Who this node is, and whether it is part of a cluster.
    pub fn probe(&self) -> ProbeAnswer {
        let context = &self.context;
        let cluster = context.storage.identity().cluster;
        ProbeAnswer {
            node: Some(context.record.clone()),
            // A founding that has begun is no longer empty, even if the cluster has no id yet. An edge node founds nothing.
            empty: !context.record.edge && cluster.is_none() && context.storage.log(RaftGroup::REGISTRY).is_none(),
            cluster_id: cluster.unwrap_or(0),
            registry_leader: context.registry.leader().map_or(0, |leader| leader.0),
            bootstrap_expect: context.config.bootstrap_expect,
        }
    }

    /// `from` founds a cluster with this node in it.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`: this node is part of another one, or is not counted in.
    pub async fn found(&self, from: NodeId, found: &Found) -> Result<(), v1::Error> {
        bootstrap::found(&self.context, from, found).await
    }

    /// Runs a command of the registry, which this node leads; its outcome may be a refusal.
    ///
    /// # Errors
    /// `NOT_OWNER`: another node leads it. `OUTCOME_UNKNOWN`: this one did, and lost it.
    pub async fn propose(&self, caller: &Caller, command: RegistryCommand) -> Result<RegistryOutcome, v1::Error> {
        weft_registry::serve_propose(&self.context.registry, caller, command).await
    }

    /// The index up to which a linearizable read of the registry must have applied.
    ///
    /// # Errors
    /// `NOT_OWNER`: this node does not lead the registry, or has no majority.
    pub async fn read_index(&self) -> Result<u64, v1::Error> {
        weft_registry::serve_read_index(&self.context.registry).await
    }

    /// Where these groups' logs end here, and which of them have a leader: for `from`, which looks for a new one.
    pub fn log_ends(&self, from: NodeId, request: &LogEnds) -> LogEndsAnswer {
        failover::log_ends(&self.context, from, request)
    }

    /// `from` leads these shards now.
    pub fn owned(&self, from: NodeId, notice: &OwnedNotice) {
        self.context.owners.notice(from, notice);
    }

    /// `from` stops: it is given no leadership any more.
    pub fn leaving(&self, from: NodeId) {
        tracing::info!(node = %from, "a peer is stopping");
        self.context.leaves(from);
    }

    /// A registry watch of `from`: a stream of Lane::Control whose first frame (a `WatchRequest`) is `first`.
    pub async fn watch(&self, from: NodeId, first: Bytes, stream: LinkStream) {
        weft_registry::serve_watch(&self.context.registry, from, first, stream).await;
    }

    /// A segment file for a peer: a stream of Lane::Bulk whose first frame (a `FetchRequest`) is `first`.
    pub async fn fetch(&self, from: NodeId, first: Bytes, stream: LinkStream) {
        if let Err(error) = fetch::serve(&self.context.storage, first, stream).await {
            tracing::warn!(%from, %error, "a peer could not be given a segment file");
        }
    }
}
