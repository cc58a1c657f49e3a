//! A fake node's `Cluster` service, with the methods that a client calls when it connects.

use std::time::Duration;

use futures::stream;
use tonic::{Request, Response, Status};
use weft_proto::v1::cluster_server::Cluster;
use weft_proto::v1::*;

use super::{Answers, FakeService, Fault};

/// Implements `Cluster`, with the listed methods as stubs. `async_trait` does not expand macros inside an `impl`.
macro_rules! implement_cluster {
    ($($method:ident($request:ty) -> $response:ty;)+) => {
        #[tonic::async_trait]
        impl Cluster for FakeService {
            type WatchMembersStream = Answers<WatchMembersResponse>;

            async fn watch_members(&self, _: Request<WatchMembersRequest>) -> Result<Response<Self::WatchMembersStream>, Status> {
                let heartbeats = stream::unfold((), |()| async {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    Some((Ok(WatchMembersResponse { heartbeat: true, ..WatchMembersResponse::default() }), ()))
                });
                Ok(Response::new(Box::pin(heartbeats)))
            }

            async fn get_version(&self, _: Request<GetVersionRequest>) -> Result<Response<Version>, Status> {
                let (version, feature_level) = match self.fault {
                    Fault::Release(version, level) => (version, level),
                    _ => ("0.6.0", 6),
                };
                Ok(Response::new(Version { version: version.into(), feature_level, ..Version::default() }))
            }

            async fn get_status(&self, _: Request<GetStatusRequest>) -> Result<Response<ClusterStatus>, Status> {
                Err(Status::unavailable("waiting for the seeds"))
            }

            $(async fn $method(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                Err(Status::unimplemented("not here"))
            })+
        }
    };
}

implement_cluster! {
    list_members(ListMembersRequest) -> ListMembersResponse;
    check_node_stop(CheckNodeStopRequest) -> CheckNodeStopResponse;
    list_shards(ListShardsRequest) -> ListShardsResponse;
    transfer_shard(TransferShardRequest) -> TransferShardResponse;
    move_replica(MoveReplicaRequest) -> MoveReplicaResponse;
    configure_placement(PlacementSettings) -> PlacementSettings;
    drain_node(DrainNodeRequest) -> DrainNodeResponse;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    rebalance(RebalanceRequest) -> RebalanceResponse;
    start_scrub(StartScrubRequest) -> StartScrubResponse;
    list_scrubs(ListScrubsRequest) -> ListScrubsResponse;
    finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse;
    list_decisions(ListDecisionsRequest) -> ListDecisionsResponse;
}
