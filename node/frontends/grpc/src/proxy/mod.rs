//! The transparent gRPC proxy for users' services.
//!
//! Bodies, metadata and trailers pass unchanged. `grpc-timeout` is reduced by the time already spent.

mod alias;
mod client;
mod in_process;
mod reflection;
mod request;
#[cfg(test)]
mod tests;

use std::pin::{Pin, pin};

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response};
use tokio::time::Instant;
use tonic::body::Body;
use weft_cluster_base::caller::Caller;
use weft_durable::{DurableCalls, may_be_durable};
use weft_host::BoxFuture;
use weft_mesh::{BodySource, CallClient, CallError, CallProxy, Http2Pool};

use client::H2Client;
pub use reflection::{InstanceQuery, query_instance};

/// The gRPC proxy. Cheap to clone.
#[derive(Clone)]
pub struct GrpcProxy {
    calls: CallProxy<Http2Pool>,
    durable: Option<DurableCalls>,
}

impl GrpcProxy {
    /// A proxy in front of `calls`.
    pub fn new(calls: CallProxy<Http2Pool>) -> GrpcProxy {
        GrpcProxy { calls, durable: None }
    }

    /// Enables idempotency keys.
    pub fn with_durable(self, durable: DurableCalls) -> GrpcProxy {
        GrpcProxy { durable: Some(durable), ..self }
    }

    /// Proxies one request, with exactly one outcome. Dropping the future resets the client's stream and cancels the call.
    pub fn handle(
        self,
        request: Request<RecvStream>,
        respond: SendResponse<Bytes>,
        caller: Caller,
    ) -> BoxFuture<'static, ()> {
        let mut client = H2Client::new(respond);
        let (head, body) = request.into_parts();
        let source = self.calls.source(body);
        let mut head = Request::from_parts(head, ());
        // The future of an `async fn` would hold each of these values twice.
        weft_mesh::pin_in_place(|| async move {
            match self.proxy(&mut head, caller, source, &mut client).await {
                Ok(()) | Err(CallError::Gone) => {}
                Err(CallError::Reset(code)) => client.reset(code.into()),
                Err(CallError::Failed(failed)) => client.fail(failed.error),
            }
        })
    }

    /// Proxies an in-process request. Dropping the response cancels the call.
    pub async fn handle_in_process(self, request: Request<Body>, caller: Caller) -> Response<Body> {
        in_process::proxy_call(self, request, caller).await
    }

    /// Proxies a request to an instance and its response to `client`, enforces the deadline, and records the outcome in
    /// the metrics.
    ///
    /// # Errors
    /// Fails if the request is not valid gRPC, if the deadline passes, or if the mesh fails the call.
    async fn proxy(
        &self,
        head: &mut Request<()>,
        caller: Caller,
        source: impl BodySource<Http2Pool>,
        client: &mut impl CallClient<Http2Pool>,
    ) -> Result<(), CallError> {
        let aliased = alias::resolve(&self.calls.view().registry, head)?;
        let outcome = match request::parse_call(head, caller, Instant::now()) {
            Ok((mut call, head)) => {
                if let Some(service) = &aliased {
                    alias::redirect(&mut call, service);
                }
                let target =
                    weft_cluster_registry::policy::CallTarget { service: call.service, method: call.method, path: "" };
                call.deadline = call.deadline.or_else(|| self.calls.default_deadline(call.namespace, &target));
                match self.durable.as_ref().filter(|_| may_be_durable(head.headers())) {
                    Some(durable) => {
                        let mut keyed = Box::pin(durable.proxy(&self.calls, &call, head, source, client));
                        with_deadline(call.deadline, keyed.as_mut()).await
                    }
                    None => with_deadline(call.deadline, pin!(self.calls.proxy(&call, head, source, client))).await,
                }
            }
            Err(error) => Err(error.into()),
        };
        self.calls.metrics().ended(&outcome);
        outcome
    }
}

/// Awaits `call`, and fails it if `deadline` passes first.
async fn with_deadline(
    deadline: Option<Instant>,
    call: Pin<&mut impl Future<Output = Result<(), CallError>>>,
) -> Result<(), CallError> {
    match deadline {
        Some(deadline) => {
            tokio::time::timeout_at(deadline, call).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded()))
        }
        None => call.await,
    }
}
