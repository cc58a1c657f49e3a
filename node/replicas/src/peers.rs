//! Handlers for peer requests to this node's replicas.

use bytes::Bytes;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_host::BoxFuture;
use weft_link::{FrameParts as Frame, LinkStream};
use weft_proto::internal::v1::{
    Found, HealthNotice, LogEnds, LogEndsAnswer, OwnedNotice, ProbeAnswer, RegistryCommand, RegistryOutcome,
};
use weft_proto::v1;
use weft_shard::fetch;

use super::{ReplicaManager, bootstrap, failover, health, state_transfers};

impl ReplicaManager {
    /// Handles an encoded `RaftRequest` on `Lane::Raft` and returns an encoded `RaftResponse`.
    ///
    /// # Errors
    ///
    /// Fails if the frame is invalid.
    pub fn request(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Frame, String>> {
        Box::pin(async move { self.context.groups.request(from, body).await })
    }

    /// Returns this node's identity and whether it belongs to a cluster.
    pub fn probe(&self) -> ProbeAnswer {
        let context = &self.context;
        let cluster = context.storage.identity().cluster;
        ProbeAnswer {
            node: Some(context.record.clone()),
            // A node that has started a bootstrap is not empty, even if it has no cluster ID yet. An edge node never
            // bootstraps.
            empty: !context.record.edge && cluster.is_none() && context.storage.log(RaftGroup::REGISTRY).is_none(),
            cluster_id: cluster.unwrap_or(0),
            registry_leader: context.registry.leader().map_or(0, |leader| leader.0),
            bootstrap_expect: context.config.bootstrap_expect,
        }
    }

    /// Takes part in the cluster that `from` bootstraps.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if this node belongs to another cluster or is not listed.
    pub async fn found(&self, from: NodeId, found: &Found) -> Result<(), v1::Error> {
        bootstrap::found(&self.context, from, found).await
    }

    /// Runs a registry command as the leader. The outcome may be a rejection.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER` if another node leads, or `OUTCOME_UNKNOWN` if this node lost leadership meanwhile.
    pub fn propose<'a>(
        &'a self,
        caller: &'a Caller,
        command: RegistryCommand,
    ) -> BoxFuture<'a, Result<RegistryOutcome, v1::Error>> {
        Box::pin(async move { weft_registry::serve_propose(&self.context.registry, caller, command).await })
    }

    /// The index up to which a linearizable read of the registry must have applied.
    ///
    /// # Errors
    /// `NOT_OWNER`: this node does not lead the registry, or has no majority.
    pub fn read_index(&self) -> BoxFuture<'_, Result<u64, v1::Error>> {
        Box::pin(async move { weft_registry::serve_read_index(&self.context.registry).await })
    }

    /// Reports to `from`, which is looking for a new leader, where these groups' logs end and which of them have a leader.
    pub fn log_ends(&self, from: NodeId, request: &LogEnds) -> LogEndsAnswer {
        failover::log_ends(&self.context, from, request)
    }

    /// Records the shards that `from` announces it leads.
    pub fn owned(&self, from: NodeId, notice: &OwnedNotice) {
        self.context.owners.notice(from, notice);
    }

    /// Records the health that `from` reports.
    pub fn health_reported(&self, from: NodeId, notice: HealthNotice) {
        health::receive(&self.context, from, notice);
    }

    /// Records that `from` is shutting down, so that it gets no leadership and no instance.
    pub fn leaving(&self, from: NodeId) {
        tracing::info!(node = %from, "a peer is shutting down");
        self.context.registry.mark_stopping(from);
    }

    /// Serves a registry watch of `from`. `first` is the stream's first frame, a `WatchRequest`.
    pub async fn watch(&self, from: NodeId, first: Bytes, stream: LinkStream) {
        if let Err(error) = weft_registry::serve_watch(&self.context.registry, from, first, stream).await {
            state_transfers::registry_failed(&self.context, from, &error.to_string());
        }
    }

    /// Sends a segment file or a range of batches to a peer. `first` is the stream's first frame, a `FetchRequest`.
    pub async fn fetch(&self, from: NodeId, first: Bytes, stream: LinkStream) {
        let Some(shards) = self.context.machines.shards() else { return };
        if let Err(error) = fetch::serve(shards, first, stream).await {
            tracing::warn!(%from, %error, "cannot send a segment file to a peer");
        }
    }
}
