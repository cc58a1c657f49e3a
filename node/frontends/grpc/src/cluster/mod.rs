//! The `weft.v1.Cluster` service: membership, placement and cluster operations.

use std::future::ready;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response};
use weft_api::{HeartbeatTimer, caller, error, status};
use weft_cluster_base::ids::ShardId;
use weft_cluster_registry::operate;
use weft_control::metadata::cluster as backend;
use weft_proto::v1;
use weft_proto::v1::cluster_server::{self, ClusterServer};
use weft_telemetry::version;

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Cluster`. Cheap to clone.
#[derive(Clone)]
pub struct ClusterService {
    cluster: backend::ClusterAdmin,
    stop: CancellationToken,
}

impl ClusterService {
    /// Creates the service. Watches end when `stop` is cancelled.
    pub fn new(cluster: backend::ClusterAdmin, stop: CancellationToken) -> ClusterService {
        ClusterService { cluster, stop }
    }

    /// The gRPC service.
    pub fn service(&self) -> ClusterServer<ClusterService> {
        ClusterServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for ClusterService {
    async fn list_members(&self, _: Request<v1::ListMembersRequest>) -> RpcResult<v1::ListMembersResponse> {
        let view = self.cluster.membership_view().map_err(status)?;
        Ok(Response::new(v1::ListMembersResponse { members: operate::members(&view) }))
    }

    async fn get_status(&self, request: Request<v1::GetStatusRequest>) -> RpcResult<v1::ClusterStatus> {
        self.cluster.status(&caller(&request)).map(Response::new).map_err(status)
    }

    async fn check_node_stop(
        &self,
        request: Request<v1::CheckNodeStopRequest>,
    ) -> RpcResult<v1::CheckNodeStopResponse> {
        self.cluster.check_stop(&request.get_ref().node).map(Response::new).map_err(status)
    }

    async fn start_scrub(&self, request: Request<v1::StartScrubRequest>) -> RpcResult<v1::StartScrubResponse> {
        let nodes = self.cluster.start_scrub(&caller(&request), request.get_ref()).await.map_err(status)?;
        Ok(Response::new(v1::StartScrubResponse { nodes }))
    }

    async fn list_scrubs(&self, request: Request<v1::ListScrubsRequest>) -> RpcResult<v1::ListScrubsResponse> {
        let nodes = self.cluster.scrubs(&request.get_ref().node).await.map_err(status)?;
        Ok(Response::new(v1::ListScrubsResponse { nodes }))
    }

    async fn list_shards(&self, _: Request<v1::ListShardsRequest>) -> RpcResult<v1::ListShardsResponse> {
        Ok(Response::new(v1::ListShardsResponse { shards: self.cluster.shards().map_err(status)? }))
    }

    async fn move_replica(&self, request: Request<v1::MoveReplicaRequest>) -> RpcResult<v1::MoveReplicaResponse> {
        self.cluster.move_replica(&caller(&request), request.get_ref()).await.map_err(status)?;
        Ok(Response::new(v1::MoveReplicaResponse {}))
    }

    async fn configure_placement(&self, request: Request<v1::PlacementSettings>) -> RpcResult<v1::PlacementSettings> {
        self.cluster.configure_placement(&caller(&request), *request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn list_decisions(&self, request: Request<v1::ListDecisionsRequest>) -> RpcResult<v1::ListDecisionsResponse> {
        let request = namespace::resolved(request);
        self.cluster.explain(&caller(&request), request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn transfer_shard(&self, request: Request<v1::TransferShardRequest>) -> RpcResult<v1::TransferShardResponse> {
        let caller = caller(&request);
        let v1::TransferShardRequest { shard, node } = request.into_inner();
        let epoch = self.cluster.transfer(&caller, ShardId(shard), &node).await.map_err(status)?;
        Ok(Response::new(v1::TransferShardResponse { epoch: epoch.0 }))
    }

    async fn drain_node(&self, request: Request<v1::DrainNodeRequest>) -> RpcResult<v1::DrainNodeResponse> {
        let caller = caller(&request);
        let v1::DrainNodeRequest { node, undo, successor } = request.into_inner();
        let warnings = self.cluster.drain(&caller, &node, undo, successor).await.map_err(status)?;
        Ok(Response::new(v1::DrainNodeResponse { warnings }))
    }

    async fn rebalance(&self, request: Request<v1::RebalanceRequest>) -> RpcResult<v1::RebalanceResponse> {
        let moved = self.cluster.rebalance(&caller(&request)).await.map_err(status)?;
        Ok(Response::new(v1::RebalanceResponse { leaders_moved: u32::try_from(moved).unwrap_or(u32::MAX) }))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> RpcResult<v1::FinalizeUpgradeResponse> {
        let feature_level = self.cluster.finalize(&caller(&request)).await.map_err(status)?;
        Ok(Response::new(v1::FinalizeUpgradeResponse { feature_level }))
    }

    async fn remove_node(&self, request: Request<v1::RemoveNodeRequest>) -> RpcResult<v1::RemoveNodeResponse> {
        let caller = caller(&request);
        self.cluster.remove(&caller, &request.into_inner().node).await.map_err(status)?;
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    type WatchMembersStream = BoxStream<'static, Result<v1::WatchMembersResponse, tonic::Status>>;

    async fn watch_members(&self, request: Request<v1::WatchMembersRequest>) -> RpcResult<Self::WatchMembersStream> {
        let caller = caller(&request);
        let request = request.into_inner();
        let heartbeat_ms = request.heartbeat_ms;
        let timer = HeartbeatTimer::new(heartbeat_ms).map_err(status)?;
        // A client counts as connected once the stream opens, and must not send its requests here.
        if request.on_redirect() == v1::OnRedirect::Follow
            && let Err(error) = self.cluster.current_view().registry.check_not_redirected()
        {
            return Err(redirection(error, &self.cluster.redirect_addresses(&caller)));
        }
        let response = move |members| v1::WatchMembersResponse { members, heartbeat: false, heartbeat_ms };
        let updates = self.cluster.live_members(caller, request).map_ok(response);
        let updates = updates.take_until(self.stop.clone().cancelled_owned()).boxed();
        if heartbeat_ms == 0 {
            // Clients of earlier releases expect the stream to end with OK.
            return Ok(Response::new(updates.filter_map(|update| ready(update.ok().map(Ok))).boxed()));
        }

        let shutdown = error(v1::ErrorCode::NotReady, "this node is shutting down; reconnect to another node");
        let updates = updates.chain(stream::iter([Err(shutdown)]));
        let heartbeat = v1::WatchMembersResponse { members: Vec::new(), heartbeat: true, heartbeat_ms };
        // Clients take the first response to mean that the node is ready, so no heartbeat precedes the first member list.
        let responses = timer
            .interleave(updates, Ok(heartbeat))
            .skip_while(|response| ready(response.as_ref().is_ok_and(|response| response.heartbeat)));
        Ok(Response::new(responses.map_err(status).boxed()))
    }

    async fn get_version(&self, _: Request<v1::GetVersionRequest>) -> RpcResult<v1::Version> {
        let view = self.cluster.current_view();
        // A client that sees the old level gives up, although this node is about to raise it.
        let view = if operate::needs_migration(&view.registry) { self.cluster.view().map_err(status)? } else { view };
        Ok(Response::new(v1::Version {
            version: version().into(),
            feature_level: view.registry.level(),
            node: view.name_of(view.me),
            cluster_id: view.registry.cluster_id(),
        }))
    }
}

fn redirection(error: v1::Error, addresses: &[String]) -> tonic::Status {
    let mut status = status(error);
    if !addresses.is_empty()
        && let Ok(addresses) = addresses.join(",").parse()
    {
        status.metadata_mut().insert("weft-redirect", addresses);
    }
    status
}

#[cfg(test)]
mod tests;
