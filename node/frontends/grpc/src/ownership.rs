//! The `weft.v1.Ownership` service: the slots of owned services.

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use weft_api::{HeartbeatTimer, caller, error, status};
use weft_control::metadata::ownership::OwnershipAdmin;
use weft_proto::v1::ownership_server::{self, OwnershipServer};
use weft_proto::v1::{self, ErrorCode};

use crate::namespace;

/// Implements `weft.v1.Ownership`.
pub struct OwnershipService {
    ownership: OwnershipAdmin,
    stop: CancellationToken,
}

impl OwnershipService {
    /// Creates the service. Watches fail with `NOT_READY` when `stop` is cancelled, so that their clients use another node.
    pub fn new(ownership: OwnershipAdmin, stop: CancellationToken) -> OwnershipService {
        OwnershipService { ownership, stop }
    }

    /// Returns the gRPC service.
    pub fn service(self) -> OwnershipServer<OwnershipService> {
        OwnershipServer::new(self)
    }
}

#[tonic::async_trait]
impl ownership_server::Ownership for OwnershipService {
    async fn describe_slots(
        &self,
        request: Request<v1::DescribeSlotsRequest>,
    ) -> Result<Response<v1::DescribeSlotsResponse>, Status> {
        let request = namespace::resolved(request);
        self.ownership.describe(&caller(&request), request.get_ref()).await.map(Response::new).map_err(status)
    }

    type WatchSlotsStream = BoxStream<'static, Result<v1::SlotsUpdate, Status>>;

    async fn watch_slots(
        &self,
        request: Request<v1::WatchSlotsRequest>,
    ) -> Result<Response<Self::WatchSlotsStream>, Status> {
        let request = namespace::resolved(request);
        let timer = HeartbeatTimer::new(request.get_ref().heartbeat_ms).map_err(status)?;
        let updates = self.ownership.watch(caller(&request), request.get_ref()).await.map_err(status)?;
        let stop = self.stop.clone();
        let updates = updates.take_until(stop.clone().cancelled_owned());
        let shutdown = stream::once(async move {
            stop.is_cancelled().then(|| Err(error(ErrorCode::NotReady, "this node is shutting down")))
        });
        let updates = updates.chain(shutdown.filter_map(std::future::ready)).boxed();
        let heartbeat = v1::SlotsUpdate { heartbeat: true, ..v1::SlotsUpdate::default() };
        Ok(Response::new(timer.interleave(updates, Ok(heartbeat)).map_err(status).boxed()))
    }
}
