//! Pools HTTP/1.1 connections to one instance: opened on demand and closed when idle.

use futures::FutureExt;
use futures::future::{Either, select};
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route::accepts_grants;

use http::{HeaderMap, Response};
use tokio::time::Instant;
use weft_host::Io;
use weft_net::endpoint::{AppProtocol, InstanceEndpoint, OpenConnection};
use weft_proto::internal::v1::{CallProtocol, InstanceRecord};
use weft_telemetry::GaugeGuard;

use super::connection::{Connection, Lease};
use super::exchange;
use super::handshakes::{HandshakeClient, Handshakes};
use super::head::HttpRequest;
use super::reserve::{RequestPermit, Reserve};
use crate::PoolContext;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{DivisibleLimit, Protocol};
use crate::call::trusted::TrustedHeaders;
use crate::config::CallsConfig;
use crate::pool::concurrency::ConcurrencyLimit;
use crate::pool::host_watch::WatchedConnection;
use crate::pool::idle::{ConnectionAge, Probe};
use crate::protocols::tcp::GrantChannel;

/// The limit of concurrent requests to an instance without an agent, unless `calls.http_connections_max` is set.
const REQUESTS_MAX_DEFAULT: usize = 256;

/// The HTTP/1.1 connections to one instance.
pub struct Http1Pool {
    pub(crate) id: InstanceId,
    pub(crate) endpoint: InstanceEndpoint,
    /// Whether the instance belongs to a TCP service.
    pub(super) is_tcp: bool,
    /// Set if the instance's agent accepts grants.
    pub(crate) grants: Option<GrantChannel>,
    pub(crate) shared: Arc<PoolContext>,
    requests_max: usize,
    concurrency: ConcurrencyLimit,
    reserve: Reserve,
    /// The idle connections, most recently used last.
    idle: Mutex<Vec<Connection>>,
    pub(super) handshakes: Handshakes,
    /// Whether a new connection has been slow to respond, as if it waited for another to close.
    may_be_serial: AtomicBool,
    /// Whether two connections that the instance had served were open at once.
    is_concurrent: AtomicBool,
}

/// Returns an instance's limit of concurrent requests. An application had none before it got an agent, so only a chosen limit applies to it.
fn requests_max(config: &CallsConfig, has_agent: bool) -> usize {
    match NonZeroUsize::new(config.http_connections_max) {
        Some(chosen) => chosen.get(),
        None if has_agent => REQUESTS_MAX_DEFAULT.max(config.connections_total_max as usize / 2),
        None => REQUESTS_MAX_DEFAULT,
    }
}

impl Protocol for Http1Pool {
    type Request = HttpRequest;
    type Response = Response<()>;
    type Trailers = HeaderMap;

    const DIRECT: Option<CallProtocol> = Some(CallProtocol::Http);

    fn limit(&self) -> Option<&dyn DivisibleLimit> {
        Some(self)
    }

    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<Http1Pool> {
        let endpoint = InstanceEndpoint::of(instance);
        let max = requests_max(&shared.config, endpoint.is_agent());
        let reserve = Reserve::of(max);
        let concurrency = ConcurrencyLimit::new("calls.http_connections_max", max).without(reserve.size());
        Arc::new(Http1Pool {
            id: InstanceId(instance.id),
            endpoint,
            is_tcp: instance.service.starts_with(names::TCP),
            grants: accepts_grants(instance).then(GrantChannel::default),
            shared,
            requests_max: max,
            concurrency,
            reserve,
            idle: Mutex::default(),
            handshakes: Handshakes::default(),
            may_be_serial: AtomicBool::new(false),
            is_concurrent: AtomicBool::new(false),
        })
    }

    fn matches_record(&self, instance: &InstanceRecord) -> bool {
        self.endpoint.matches(instance) && self.grants.is_some() == accepts_grants(instance)
    }

    fn has_detected_state(&self) -> bool {
        self.grants.as_ref().is_some_and(GrantChannel::is_in_use)
    }

    fn send(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, Http1Pool, impl BodySource<Http1Pool>>,
        trusted: TrustedHeaders<'_>,
        client: &mut impl CallClient<Http1Pool>,
    ) -> impl Future<Output = Result<(), CallError>> + Send {
        exchange::send(self, request, trusted, client)
    }

    fn sweep(self: &Arc<Self>, healthy: bool) {
        self.concurrency.decay();
        let now = Instant::now();
        self.idle.lock().retain_mut(|it| healthy && !it.is_expired(now) && it.is_quiet());
        self.handshakes.sweep(now);
    }
}

impl DivisibleLimit for Http1Pool {
    fn total(&self) -> usize {
        self.requests_max - self.reserve.size()
    }

    fn demand(&self) -> usize {
        self.concurrency.demand()
    }

    fn resize(&self, part: usize) -> usize {
        let mut idle = self.idle.lock();
        let excess = idle.len().saturating_sub(part + if self.shared.is_borrower { 0 } else { self.reserve.size() });
        idle.drain(..excess);
        self.concurrency.resize(part)
    }

    fn seems_serial(&self) -> bool {
        self.may_be_serial.load(Ordering::Relaxed) && !self.is_concurrent.load(Ordering::Relaxed)
    }

    fn suspect_serial(&self) {
        self.may_be_serial.store(true, Ordering::Relaxed);
    }
}

impl Http1Pool {
    /// Waits until the instance can take another request of `caller`.
    ///
    /// # Errors
    /// As for [`ConcurrencyLimit::acquire`].
    pub(super) async fn admit(&self, caller: &Caller) -> Result<RequestPermit, CallError> {
        let reserved = || Box::pin(self.reserve.acquire(caller));
        // Only the home node waits. If its queue is full, the reserve may still have room.
        let mut permit = pin!(self.concurrency.acquire(&self.shared, &self.endpoint));
        let permit = match futures::poll!(permit.as_mut()) {
            Poll::Ready(Err(error)) if !self.shared.is_borrower => return reserved().now_or_never().ok_or(error),
            Poll::Ready(permit) => permit,
            Poll::Pending => match select(permit, reserved()).await {
                Either::Left((permit, _)) => permit,
                Either::Right((reserved, _)) => return Ok(reserved),
            },
        };
        permit.map(RequestPermit::from)
    }

    /// Returns an idle connection, or opens a new one.
    ///
    /// # Errors
    /// `UNREACHABLE` if none can be opened, or `OVERLOADED` if the home node must take the call. Nothing has been sent then.
    pub(super) async fn lease(self: &Arc<Self>, client: Option<Box<HandshakeClient>>) -> Result<Lease, CallError> {
        let waiting = client.as_ref().and_then(|client| self.handshakes.take(client));
        if let Some(connection) = waiting.or_else(|| self.take_idle()) {
            return Ok(Lease::new(connection, self.clone(), None, client));
        }
        if !self.shared.may_connect() {
            return Err(CallError::over_loan());
        }
        // Boxed, so that it does not enlarge the future of calls that reuse a connection.
        let connection = Box::pin(self.open()).await.map_err(CallError::unreachable)?;
        Ok(Lease::new(connection, self.clone(), Some(Instant::now()), client))
    }

    /// Returns a connection to the pool.
    pub(super) fn keep(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if !self.is_concurrent.load(Ordering::Relaxed) && idle.last_mut().is_some_and(Connection::is_quiet) {
            self.is_concurrent.store(true, Ordering::Relaxed);
        }
        idle.push(connection);
    }

    /// Starts the liveness probe for a request that is about to be sent.
    pub(super) fn probe(&self) -> Probe<'_, Connection> {
        Probe::new(&self.idle)
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let now = Instant::now();
        while let Some(mut connection) = idle.pop() {
            if !connection.is_expired(now) && connection.is_quiet() {
                return Some(connection);
            }
        }
        None
    }

    async fn open(&self) -> Result<Connection, String> {
        let config = &self.shared.config;
        let wire = self.dial(AppProtocol::Http1).await?;
        let head_bytes_max = usize::try_from(config.header_bytes_max.as_u64()).unwrap_or(usize::MAX);
        let connection = Connection::new(wire, head_bytes_max, ConnectionAge::new(&self.endpoint, config)).await;
        connection.map_err(|error| error.to_string())
    }

    /// Opens a connection that counts as open until it is dropped.
    pub(crate) async fn dial(&self, protocol: AppProtocol) -> Result<OpenConnection<GaugeGuard>, String> {
        let io = WatchedConnection::new(self.connect(protocol).await?, self.shared.view.clone(), self.id);
        Ok(OpenConnection::new(Box::new(io), GaugeGuard::new(self.shared.metrics.connections_open.clone())))
    }

    pub(crate) async fn connect(&self, protocol: AppProtocol) -> Result<Box<dyn Io>, String> {
        let metrics = &self.shared.metrics;
        match self.shared.dialer.open_within(&self.endpoint, protocol, self.shared.config.connect_timeout).await {
            Ok(opened) => {
                metrics.connects.inc();
                Ok(opened.io)
            }
            Err(reason) => {
                metrics.connect_failures.inc();
                Err(reason.into())
            }
        }
    }

    /// Reports a failure, which triggers an immediate health check of the instance.
    pub(super) fn failed(&self, reason: &str) {
        tracing::debug!(instance = %self.id, reason, "an instance cannot be reached");
        (self.shared.failed)(self.id, reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_raises_only_the_default_limit() {
        let default = CallsConfig::default();
        let chosen = CallsConfig { http_connections_max: 256, ..CallsConfig::default() };
        assert_eq!(
            [requests_max(&default, false), requests_max(&default, true), requests_max(&chosen, true)],
            [256, 2_048, 256]
        );
    }
}
