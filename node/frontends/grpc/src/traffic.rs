//! The `weft.v1.Traffic` service: call statistics, taps and suggested roles.

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use weft_api::{caller, status};
use weft_control::metadata::traffic::TrafficAdmin;
use weft_proto::v1;
use weft_proto::v1::traffic_server::{self, TrafficServer};

use crate::namespace;

/// Implements `weft.v1.Traffic`.
pub struct TrafficService {
    traffic: TrafficAdmin,
    stop: CancellationToken,
}

impl TrafficService {
    /// Creates the service. Taps end when `stop` is cancelled, so that they do not delay a shutdown.
    pub fn new(traffic: TrafficAdmin, stop: CancellationToken) -> TrafficService {
        TrafficService { traffic, stop }
    }

    /// Returns the gRPC service.
    pub fn service(self) -> TrafficServer<TrafficService> {
        TrafficServer::new(self)
    }
}

#[tonic::async_trait]
impl traffic_server::Traffic for TrafficService {
    async fn get_traffic(
        &self,
        request: Request<v1::GetTrafficRequest>,
    ) -> Result<Response<v1::TrafficReport>, Status> {
        let request = namespace::resolved(request);
        self.traffic.report(&caller(&request), request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn suggest_roles(
        &self,
        request: Request<v1::SuggestRolesRequest>,
    ) -> Result<Response<v1::SuggestedRoles>, Status> {
        self.traffic.suggest_roles(&caller(&request), *request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn list_trial_denials(
        &self,
        request: Request<v1::ListTrialDenialsRequest>,
    ) -> Result<Response<v1::TrialDenials>, Status> {
        self.traffic.trial_denials(&caller(&request), *request.get_ref()).await.map(Response::new).map_err(status)
    }

    type TapServiceStream = BoxStream<'static, Result<v1::TapBatch, Status>>;

    async fn tap_service(
        &self,
        request: Request<v1::TapServiceRequest>,
    ) -> Result<Response<Self::TapServiceStream>, Status> {
        let request = namespace::resolved(request);
        let batches = self.traffic.tap(caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(batches.map_err(status).take_until(self.stop.clone().cancelled_owned()).boxed()))
    }
}
