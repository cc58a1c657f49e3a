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
use weft_host::Tasks;
use weft_mesh::{BodySink, CallError, ThriftAnswer};
use weft_proto::v1::{Error, ErrorCode};
use weft_thrift::{Failure as Wrong, Form, serve, thrown};
use weft_thrift_wire::{Head, Limits, MessageType, Tree};

use super::client::Waiting;
use super::connection::Served;
use super::route::RoutedCall;
pub(super) use session::Client;

/// Values of one call's arguments: 1,000 events with all that they may have.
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
    /// Calls gRPC services with JSON, as other clients do: `POST /v1/call/{service}/{method}`.
    pub json: axum::Router,
    /// Runs subscriptions.
    pub tasks: Tasks,
}

impl ThriftApi {
    /// Where its clients' subscriptions run.
    fn opener(&self) -> SubscriptionOpener {
        SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() }
    }
}

impl Served<'_> {
    /// Makes a call of the API. What fails there is the exception that `weft.thrift` declares.
    ///
    /// # Errors
    /// The client has gone, there is no such method, or its arguments cannot be read at all.
    pub(super) async fn own(
        &mut self,
        api: &ThriftApi,
        caller: Caller,
        asked: &RoutedCall,
        head: &Head<'_>,
        arguments: &Bytes,
    ) -> Result<(ThriftAnswer, Vec<u8>), CallError> {
        let form = Form::of(head.protocol);
        let limits = Limits { values_max: VALUES_MAX, ..self.frontend.limits() };
        let unreadable = |wrong: weft_thrift_wire::Error| error(ErrorCode::InvalidArgument, wrong.to_string());
        let tree = Form::read(head.protocol, arguments, limits).map_err(unreadable)?;
        // They are in the message, in the tree, and then in what is asked of a room.
        self.hold(2 * arguments.len() + tree.values() * size_of::<Tree>())?;
        // What somebody has begun is nobody else's, though both use one connection.
        let same = self.own.take().filter(|own| own.is_of(&caller));
        let mut own = same.unwrap_or_else(|| Client::new(api.clone(), caller, self.stop.clone()));
        own.named_in(asked.namespace());
        let bytes_max = limits.message_bytes_max;
        let io = (head.kind != MessageType::Oneway).then_some(&mut self.io);
        let mut client = Waiting::new(io, &mut self.buffer, &mut self.grant, bytes_max);
        let late = || error(ErrorCode::Deadline, "the call's deadline (weft-timeout-ms) was exceeded");
        let served = tokio::select! {
            biased;
            served = Box::pin(serve(&mut own, asked.method(), tree, form)) => served,
            // Dropped, the client leaves its groups.
            gone = client.due() => return Err(gone.err().unwrap_or(CallError::Gone)),
            // Without a deadline of the client's, each method has its own limits.
            () = due(asked.named_deadline()) => Some(Err(Wrong::Thrown(late()))),
        };
        self.own = Some(own);
        let result = match served {
            Some(Ok(result)) => result,
            Some(Err(Wrong::Thrown(error))) => thrown(error, form),
            Some(Err(Wrong::Arguments(misfit))) => {
                thrown(error(ErrorCode::InvalidArgument, format!("{}: {misfit}", asked.method())), form)
            }
            None => return Err(unknown(asked.method()).into()),
        };
        let result = result.write(head.protocol);
        self.hold(result.len())?;
        Ok((ThriftAnswer { kind: MessageType::Reply, info: Vec::new() }, result))
    }

    /// Takes so many bytes more for this call.
    fn hold(&mut self, bytes: usize) -> Result<(), Error> {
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
async fn due(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn unknown(method: &str) -> Error {
    let message = format!(
        "Weft's own API (weft.thrift) has no method {method:?}; to call another service, name it with \
         TMultiplexedProtocol, the THeader header `service`, an HTTP path, or a dedicated port \
         (thrift.service, thrift.ports)"
    );
    error(ErrorCode::UnknownService, message)
}
