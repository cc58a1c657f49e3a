//! Connections to TCP services. Each is one CONNECT call, so that it gets the balancing, roles, limits and statistics of calls.
//!
//! The caller's node dials the instance itself, and the response hands that connection over.

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_registry::registry::Service;
use weft_cluster_routing::route;
use weft_host::{BoxFuture, Io, capacity};
use weft_net::endpoint::{AppProtocol, OpenConnection};
use weft_proto::v1::{Balance, Error, ErrorCode};

use super::{Http1Pool, HttpRequest};
use crate::concurrency::stream_permit;
use crate::{BodyPart, CallClient, CallError, CallProxy, CallSpec, HttpBodySource, start_response};

#[derive(Clone)]
struct Handover(Arc<Mutex<Option<Box<dyn Io>>>>);

/// A connection, and its call. That resolves after the connection is dropped, or if the caller loses its permission.
type OpenCall = (Box<dyn Io>, BoxFuture<'static, ()>);

impl CallProxy<Http1Pool> {
    /// Connects to an instance of a TCP service. After an error, no instance has received anything.
    ///
    /// With keyed balancing, all connections with the same `agent_id` reach the same instance.
    pub fn connect_tcp(
        &self,
        caller: Caller,
        service: Service,
        agent_id: &[u8],
    ) -> BoxFuture<'static, Result<OpenCall, Error>> {
        // A key would also tie the agent to one side of a split.
        let is_keyed = service.record().balance() == Balance::Keyed && !agent_id.is_empty();
        let key = is_keyed.then(|| route::key_hash(agent_id));
        let calls = self.clone();
        let started = start_response(move |mut client| async move {
            let call = CallSpec {
                caller,
                client: "",
                namespace: &service.record().namespace,
                service: &service.record().name,
                method: "CONNECT",
                deadline: None,
                idempotent: false,
                once: true,
                key,
                hops: 0,
            };
            let mut head = Request::new(());
            *head.method_mut() = Method::CONNECT;
            let body = HttpBodySource::new(Empty::<Bytes>::new(), |_| CallError::Gone);
            let outcome = calls.proxy(&call, &HttpRequest(head), body, &mut client).await;
            calls.metrics().ended(&outcome);
            outcome
        });
        Box::pin(async move {
            let aborted = || error(ErrorCode::Unreachable, "the connection to the instance was aborted");
            let mut response = match started.await {
                Ok(response) => response,
                Err(CallError::Failed(failed)) => return Err(failed.error),
                Err(_) => return Err(aborted()),
            };
            let io = response.extensions().get().and_then(|Handover(io)| io.lock().take()).ok_or_else(aborted)?;
            let ended: BoxFuture<'static, ()> = Box::pin(async move { drop(response.body_mut().frame().await) });
            Ok((io, ended))
        })
    }
}

pub(super) async fn send(pool: &Http1Pool, client: &mut impl CallClient<Http1Pool>) -> Result<(), CallError> {
    let permit = stream_permit(&pool.shared).ok_or_else(|| {
        let message = "streams and TCP connections use three quarters of calls.connections_total_max".to_owned();
        capacity::overloaded("calls.connections_total_max", pool.shared.config.connections_total_max.into(), message)
    })?;
    let io = pool.dial(AppProtocol::Other).await.map_err(CallError::unreachable)?;
    let (open, closed) = oneshot::channel::<()>();
    let io = OpenConnection::new(Box::new(io), (permit, open));

    let mut response = Response::new(());
    response.extensions_mut().insert(Handover(Arc::new(Mutex::new(Some(Box::new(io))))));
    client.head(response, false).await?;
    // Nothing is sent on the channel.
    let _ = closed.await;
    client.put(BodyPart::End).await
}
