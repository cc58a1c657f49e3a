//! Pools Thrift connections to one instance: opened on demand for each client, and closed when idle.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::{ThriftConnections, names, thrift_threads};
use weft_host::Io;
use weft_net::budget::MemoryBudget;
use weft_net::endpoint::{AppProtocol, InstanceEndpoint, thrift};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{ErrorCode, ThriftInstance};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::{Envelope, Limits, MessageDecoder};

use super::connection::{Connection, ConnectionUser};
use super::exchange;
use super::format::InstanceFormat;
use super::head::{NoTrailers, ThriftRequest, ThriftResponse};
use super::idle::IdleConnections;
use super::oneway::OnewayCalls;
use super::session_setup::can_carry_session;
use crate::PoolContext;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;
use crate::call::trusted::TrustedHeaders;
use crate::pool::concurrency::ConcurrencyLimit;
use crate::pool::idle::ConnectionAge;

/// The Thrift connections to one instance.
pub struct ThriftPool {
    id: InstanceId,
    pub(super) endpoint: InstanceEndpoint,
    format: Arc<InstanceFormat>,
    mode: ThriftConnections,
    threads: Option<usize>,
    pub(super) shared: Arc<PoolContext>,
    pub(super) idle: Arc<IdleConnections>,
    pub(super) oneway: OnewayCalls,
    concurrency: ConcurrencyLimit,
}

/// A call's connection. Dropping the lease closes it, because a response may still arrive.
pub(super) struct Lease {
    pub(super) connection: Connection,
    idle: Arc<IdleConnections>,
    _slot: OwnedSemaphorePermit,
}

impl Protocol for ThriftPool {
    type Request = ThriftRequest;
    type Response = ThriftResponse;
    type Trailers = NoTrailers;

    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<ThriftPool> {
        let config = &shared.config;
        let threads = threads_of(instance);
        let size = threads.unwrap_or(usize::MAX).min(config.thrift_connections_max);
        Arc::new(ThriftPool {
            id: InstanceId(instance.id),
            endpoint: InstanceEndpoint::of(instance),
            format: InstanceFormat::new(instance, shared.clone()),
            idle: IdleConnections::new(config.thrift_idle_timeout.min(config.idle_timeout), size, shared.tasks.clone()),
            mode: mode_of(instance),
            threads,
            oneway: OnewayCalls::new(),
            concurrency: ConcurrencyLimit::new("calls.thrift_connections_max", config.thrift_connections_max),
            shared,
        })
    }

    fn matches_record(&self, instance: &InstanceRecord) -> bool {
        self.endpoint.matches(instance)
            && self.format.is_of(instance)
            && self.mode == mode_of(instance)
            && self.threads == threads_of(instance)
    }

    fn send(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, ThriftPool, impl BodySource<ThriftPool>>,
        trusted: TrustedHeaders<'_>,
        client: &mut impl CallClient<ThriftPool>,
    ) -> impl Future<Output = Result<(), CallError>> + Send {
        exchange::proxy_call(self, request, trusted, client)
    }

    fn has_detected_state(&self) -> bool {
        // Every node opens its clients' sessions itself, and needs the instance's format for that.
        true
    }

    fn sweep(self: &Arc<Self>, healthy: bool) {
        self.idle.sweep(healthy);
    }
}

/// Returns the mode of a Thrift service's instance.
fn mode_of(instance: &InstanceRecord) -> ThriftConnections {
    ThriftConnections::of(names::THRIFT, instance).unwrap_or(ThriftConnections::Pooled)
}

/// A registration with an invalid number is rejected, but earlier releases have stored any metadata.
fn threads_of(instance: &InstanceRecord) -> Option<usize> {
    thrift_threads(instance).unwrap_or_default()
}

impl Drop for ThriftPool {
    fn drop(&mut self) {
        self.idle.sweep(false);
    }
}

impl ThriftPool {
    /// Returns a connection for a call: the one reserved for its client, an idle one that it has used, or a new one.
    ///
    /// # Errors
    /// `UNREACHABLE` if no connection can be opened or the format cannot be detected. `OVERLOADED` if too many calls are
    /// waiting, or this one has waited for `calls.room_timeout`. In each case the call was not sent.
    pub(super) async fn lease(&self, request: &ThriftRequest, client: &ConnectionUser) -> Result<Lease, CallError> {
        let format = self.format(request).await?;
        // The client's node has not seen this registration yet. A login that ran here would be missing from the session.
        if self.mode == ThriftConnections::Session && request.client.is_some() && can_carry_session(&format) {
            let message = format!("{} has just been registered for sessions: call again", self.endpoint);
            return Err(CallError::refused(ErrorCode::FailedPrecondition, message));
        }
        if let Some(lease) = self.oneway.claim(client).await {
            return Ok(lease);
        }
        let slot = self.concurrency.acquire(&self.shared, &self.endpoint).await?;
        let user = if self.mode == ThriftConnections::Shared { &ConnectionUser::Anyone } else { client };
        let connection = match self.idle.take(user, &format) {
            Some(connection) => connection,
            None => self.open(user.clone(), format).await?,
        };
        Ok(Lease { connection, idle: self.idle.clone(), _slot: slot })
    }

    /// Returns the format in which to send `request`, after detecting it if necessary.
    pub(super) async fn format(&self, request: &ThriftRequest) -> Result<Arc<ThriftInstance>, CallError> {
        self.format.get(request).await.map_err(|error| self.unreachable(&error.to_string()))
    }

    /// Opens a connection that is not counted towards the pool's limit.
    pub(super) async fn dial(&self, format: &ThriftInstance) -> Result<Box<dyn Io>, CallError> {
        let shared = &self.shared;
        let within = shared.config.connect_timeout;
        let opened = timeout(within, shared.dialer.open(&self.endpoint, AppProtocol::Other)).await;
        let opened = opened.map(|dialed| dialed.map_err(String::from));
        let opened = opened.unwrap_or_else(|_| Err(format!("no connection within {within:?}")));
        let io = opened.map_err(|reason| self.unreachable(&reason))?.io;
        shared.metrics.connects.inc();
        Ok(thrift::with_compression(io, format))
    }

    async fn open(&self, user: ConnectionUser, format: Arc<ThriftInstance>) -> Result<Connection, CallError> {
        let shared = &self.shared;
        // A TLS handshake already needs a thread of the server.
        let in_pool = self.idle.count_new();
        let io = self.dial(&format).await?;
        let messages = MessageDecoder::new(thrift::transport(&format), self.limits());
        let age = ConnectionAge::new(&self.endpoint, &shared.config);
        let counted = [in_pool, GaugeGuard::new(shared.metrics.connections_open.clone())];
        Ok(Connection::new(io, user, format, messages, age, counted))
    }

    fn unreachable(&self, reason: &str) -> CallError {
        self.shared.metrics.connect_failures.inc();
        let reason = format!("{}: {reason}", self.endpoint);
        self.failed(&reason);
        CallError::unreachable(reason)
    }

    /// Reports a failure, so that the instance is health-checked immediately.
    pub(super) fn failed(&self, reason: &str) {
        tracing::debug!(instance = %self.id, reason, "an instance cannot be reached");
        (self.shared.failed)(self.id, reason);
    }

    /// Returns the limits for decoding messages.
    pub(super) fn limits(&self) -> Limits {
        let message_bytes_max = usize::try_from(self.shared.thrift_bytes_max).unwrap_or(usize::MAX);
        Limits { message_bytes_max, ..Limits::default() }
    }

    /// Returns the memory budget for incomplete or unread messages.
    pub(super) fn unread(&self) -> &MemoryBudget {
        &self.shared.unread
    }
}

impl Lease {
    /// Returns the connection to the pool after a complete response, unless the response closes it.
    pub(super) fn release(self, response: &Envelope) {
        if !matches!(response, Envelope::Http(http) if !http.keep_alive) {
            self.idle.release(self.connection);
        }
    }
}
