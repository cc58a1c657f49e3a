//! Weft's own Thrift API (`weft.thrift`). The `Weft` service uses the same backends as the gRPC API.

mod call;
mod names;
mod registry;
mod session;
mod subscriptions;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};
use weft_api::{error, over};
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::SubscriptionOpener;
use weft_cluster_base::caller::Caller;
use weft_control::metadata::cluster::ClusterAdmin;
use weft_control::metadata::handlers::HandlerAdmin;
use weft_control::metadata::schedules::ScheduleAdmin;
use weft_control::metadata::services::ServiceAdmin;
use weft_control::metadata::topics::TopicAdmin;
use weft_durable::DurableCalls;
use weft_host::Tasks;
use weft_mesh::{BodySink, CallError, ThriftResponse};
use weft_proto::v1::{Error, ErrorCode};
use weft_thrift::{Failure, Form, serve, thrown};
use weft_thrift_wire::{Limits, MessageHeader, MessageType, Tree};

use super::client::ResponseCollector;
use super::connection::ThriftConnection;
use super::route::RoutedCall;
pub(super) use session::ApiSession;

/// The maximum number of values in a call's arguments. It allows for 1,000 events with every optional part.
const VALUES_MAX: usize = 1 << 18;

/// The backends of the Thrift API. Cheap to clone.
#[derive(Clone)]
pub struct ThriftApi {
    pub sessions: SessionManager,
    pub topics: TopicAdmin,
    pub services: ServiceAdmin,
    pub schedules: ScheduleAdmin,
    pub bindings: HandlerAdmin,
    pub cluster: ClusterAdmin,
    /// Serves idempotency keys and queued calls. `None` if the node has no mesh.
    pub durable: Option<DurableCalls>,
    /// Calls gRPC services with JSON, as other clients do: `POST /v1/call/{service}/{method}`.
    pub json: axum::Router,
    /// Runs subscriptions.
    pub tasks: Tasks,
}

impl ThriftApi {
    fn durable(&self) -> Result<&DurableCalls, Error> {
        self.durable.as_ref().ok_or_else(|| error(ErrorCode::FailedPrecondition, "this node cannot queue calls"))
    }

    /// Returns the handle that starts subscriptions for this API's clients.
    fn opener(&self) -> SubscriptionOpener {
        SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() }
    }
}

impl ThriftConnection<'_> {
    /// Serves a call to Weft's own API. A method's failure is returned as the exception that `weft.thrift` declares.
    ///
    /// # Errors
    /// Fails if the client disconnects, the method is unknown, the arguments cannot be decoded, or the memory budget is
    /// exhausted.
    pub(super) async fn call_builtin(
        &mut self,
        api: &ThriftApi,
        caller: Caller,
        call: &RoutedCall,
        head: &MessageHeader<'_>,
        arguments: &Bytes,
    ) -> Result<(ThriftResponse, Vec<u8>), CallError> {
        let form = Form::of(head.protocol);
        let limits = Limits { values_max: VALUES_MAX, ..self.frontend.limits() };
        let unreadable = |cause: weft_thrift_wire::Error| error(ErrorCode::InvalidArgument, cause.to_string());
        let tree = Form::read(head.protocol, arguments, limits).map_err(unreadable)?;
        // The arguments exist three times: in the message, in the tree, and in the request to the backend.
        self.reserve(2 * arguments.len() + tree.values() * size_of::<Tree>())?;
        // A connection can carry calls from different callers. A new caller must not inherit the previous one's
        // subscriptions.
        let existing = self.api_session.take().filter(|session| session.belongs_to(&caller));
        let mut session = existing.unwrap_or_else(|| ApiSession::new(api.clone(), caller, self.stop.clone()));
        session.set_namespace(call.namespace());
        let bytes_max = limits.message_bytes_max;
        let io = (head.kind != MessageType::Oneway).then_some(&mut self.io);
        let mut client = ResponseCollector::new(io, &mut self.buffer, &mut self.grant, bytes_max);
        let timed_out = || error(ErrorCode::Deadline, "the call's deadline (weft-timeout-ms) was exceeded");
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(serve(&mut session, call.method(), tree, form)) => outcome,
            // Returning drops the session, which leaves its consumer groups.
            gone = client.due() => return Err(gone.err().unwrap_or(CallError::Gone)),
            // If the client set no deadline, only the method's own timeouts apply.
            () = wait_for_deadline(call.client_deadline()) => Some(Err(Failure::Thrown(timed_out()))),
        };
        self.api_session = Some(session);
        let result = match outcome {
            Some(Ok(result)) => result,
            Some(Err(Failure::Thrown(error))) => {
                // Thrift libraries choose a server only when they connect.
                self.is_closing = error.code() == ErrorCode::NotReady && api.cluster.current_view().health.is_isolated;
                thrown(error, form)
            }
            Some(Err(Failure::Arguments(mismatch))) => {
                thrown(error(ErrorCode::InvalidArgument, format!("{}: {mismatch}", call.method())), form)
            }
            None => return Err(unknown_method(call.method()).into()),
        };
        let result = result.write(head.protocol);
        self.reserve(result.len())?;
        Ok((ThriftResponse { kind: MessageType::Reply, info: Vec::new() }, result))
    }

    /// Reserves `bytes` more of the memory budget for this call.
    fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        if self.grant.resize(self.grant.bytes() + bytes as u64) {
            return Ok(());
        }
        let max = self.grant.budget().bytes_max().unsigned_abs();
        Err(over(
            ErrorCode::Overloaded,
            "thrift.memory_max",
            max,
            "there is no memory for this call (thrift.memory_max)",
        ))
    }
}

/// Resolves at the deadline, if there is one.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn unknown_method(method: &str) -> Error {
    let message = format!(
        "Weft's own API (weft.thrift) has no method {method:?}; to call another service, name it with \
         TMultiplexedProtocol, the THeader header `service`, an HTTP path, or a dedicated port \
         (thrift.service, thrift.ports)"
    );
    error(ErrorCode::UnknownService, message)
}
