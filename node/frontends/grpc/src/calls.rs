//! The `weft.v1.Calls` service: queued calls.

use std::time::Duration;

use tonic::{Request, Response};
use weft_api::{caller, status};
use weft_durable::{CallReport, DurableCalls};
use weft_proto::v1;
use weft_proto::v1::calls_server::{self, CallsServer};

use crate::namespace;

type RpcResult = Result<Response<v1::QueuedCall>, tonic::Status>;

/// Implements `weft.v1.Calls`. Cheap to clone.
#[derive(Clone)]
pub struct CallsService(DurableCalls);

impl CallsService {
    /// Creates the service over its backend.
    pub fn new(durable: DurableCalls) -> CallsService {
        CallsService(durable)
    }

    /// The gRPC service.
    pub fn service(&self) -> CallsServer<CallsService> {
        CallsServer::new(self.clone())
    }
}

fn respond(report: Result<CallReport, v1::Error>) -> RpcResult {
    report.map(|report| Response::new(report.call)).map_err(status)
}

#[tonic::async_trait]
impl calls_server::Calls for CallsService {
    async fn submit_call(&self, request: Request<v1::SubmitCallRequest>) -> RpcResult {
        let request = namespace::resolved(request);
        respond(self.0.submit(caller(&request), request.into_inner()).await)
    }

    async fn get_call(&self, request: Request<v1::GetCallRequest>) -> RpcResult {
        let v1::GetCallRequest { id, wait_ms } = request.get_ref();
        respond(self.0.get(&caller(&request), id, Duration::from_millis((*wait_ms).into())).await)
    }

    async fn list_failed_calls(
        &self,
        request: Request<v1::ListFailedCallsRequest>,
    ) -> Result<Response<v1::ListFailedCallsResponse>, tonic::Status> {
        let request = namespace::resolved(request);
        self.0.list_failed(&caller(&request), request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn redrive_call(&self, request: Request<v1::RedriveCallRequest>) -> RpcResult {
        respond(self.0.redrive(&caller(&request), request.get_ref()).await)
    }

    async fn cancel_call(&self, request: Request<v1::CancelCallRequest>) -> RpcResult {
        respond(self.0.cancel(&caller(&request), &request.get_ref().id).await)
    }
}
