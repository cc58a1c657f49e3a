//! The client listener: the port that gRPC and HTTP share.
//!
//! [`ClientListener`] owns the connections: TLS, protocol detection, limits, memory and graceful shutdown. It
//! dispatches each request through [`ClientRoutes`]: to Weft's own gRPC services, to the [`CallHandler`] for any other
//! gRPC path, or to the HTTP router. It authenticates the caller first, but leaves authorization to the layers below.
//!
//! Each connection has a task on the client workers. `handshake` detects the protocol, then `connection` serves HTTP/2
//! with h2, or `http1` serves HTTP/1.1 with hyper. Proxied gRPC calls and publish streams run on their connection's
//! task, which saves a wake-up per message. Other HTTP/2 requests get their own tasks.
//!
//! Invariants:
//!
//! - Connections, flow control windows, requests and large messages are charged to `api.memory_max` (`budget`). Without
//!   free memory they are rejected, not queued.
//! - A stream that is not being read must not block the others on its connection, so the connection's window grows
//!   while the budget allows it.
//! - Messages to Weft's own API are checked for size and entry count before they are decoded (`message_limits`,
//!   `split`).
//! - A client that exceeds a limit gets the reason in its own protocol where possible, and the rejection is counted in
//!   a metric.

mod authority_list;
mod body;
mod budget;
pub mod builtin;
mod config;
mod connection;
mod control;
mod event_source;
mod fallback;
mod grpc_checks;
mod gzip;
mod handshake;
mod http1;
mod http1_errors;
mod http1_io;
mod http1_normalize;
mod http_requests;
mod message_limits;
mod metrics;
mod origin;
mod proxies;
mod query_token;
mod reject;
mod renewals;
mod request;
mod sniff;
mod split;
mod stream_windows;
mod throttle;
mod tunnel;
mod websocket;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, StatusCode, Uri};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use weft_auth::Authenticator;
use weft_cluster_base::caller::Caller;
use weft_host::{
    AcceptMetrics, Acceptor, BoxFuture, Connection, ConnectionPermit, FairShares, Listener, Tasks, hang_up,
};
use weft_net::budget::MemoryBudget;
use weft_net::forwarding::ForwardingCache;
use weft_tls::ServerTls;

pub use config::ApiConfig;
pub use control::{CapturedAddresses, ControlAgent, ControlBackend, DirectConnection};
pub use fallback::TcpFallback;
pub use metrics::ListenerMetrics;
pub use tunnel::{RequestsTarget, TcpCall, TunnelBackend, TunnelFrontend, TunnelRejection, TunnelTarget};

use budget::ConnectionBudget;
use handshake::{DetectedConnection, HandshakeError, detect_protocol};
use metrics::RejectReason;
use origin::Origin;
use reject::Rejection;
use sniff::Protocol;
use throttle::RejectionThrottle;

/// Serves one call to a user's service, from the request headers to the end of the response. Dropping the future resets the stream.
pub type CallHandler =
    Arc<dyn Fn(Request<RecvStream>, SendResponse<Bytes>, Caller) -> BoxFuture<'static, ()> + Send + Sync>;

/// Serves one non-gRPC request. The cache belongs to the request's connection.
pub type HttpHandler =
    Arc<dyn Fn(Request<Body>, ForwardingCache) -> BoxFuture<'static, http::Response<Body>> + Send + Sync>;

/// Whether a request matches the route of a user's HTTP service.
pub type HttpRouteMatcher = Arc<dyn Fn(&Uri, &HeaderMap) -> bool + Send + Sync>;

/// The handlers that the listener dispatches requests to.
pub struct ClientRoutes {
    /// Weft's own gRPC services.
    pub routes: Routes,
    /// The proxy for users' gRPC services.
    pub calls: CallHandler,
    /// The handler for non-gRPC requests. Each request has its `Caller` in its extensions.
    pub http: HttpHandler,
    /// Identifies requests for HTTP services among those whose paths look like gRPC paths.
    pub http_matcher: HttpRouteMatcher,
    /// Authenticates callers.
    pub access: Authenticator,
    /// Serves agents. Without it, their connections are closed.
    pub tunnels: Option<Arc<dyn TunnelBackend>>,
}

/// The interval at which shutdown checks whether all connections have closed.
const FINISHED_POLL: Duration = Duration::from_millis(10);
/// How long shutdown waits for clients to disconnect once no request is in flight.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for the first request on a connection that it has accepted. Neither a load balancer nor an agent can
/// repeat that request elsewhere.
const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(500);

const PLAINTEXT_MESSAGE: &str = "this port requires TLS (api.tls): use https://, or set WEFT_TLS_CA";

/// The buffer memory of a TLS connection: one record in each direction (RFC 8446 §5.1).
const TLS_BUFFER_BYTES: u64 = 32 << 10;

/// Maximum number of connections that are being sent a rejection at one time. Further connections wait in the kernel's backlog.
pub const REJECTIONS_MAX: u32 = 64;

/// The listener for gRPC and HTTP clients. Cheap to clone.
#[derive(Clone)]
pub struct ClientListener {
    inner: Arc<ListenerState>,
}

struct ListenerState {
    routes: Routes,
    calls: CallHandler,
    http: HttpHandler,
    http_matcher: HttpRouteMatcher,
    config: ApiConfig,
    workload_config: ApiConfig,
    metrics: ListenerMetrics,
    accept_metrics: AcceptMetrics,
    budget: MemoryBudget,
    throttle: RejectionThrottle,
    /// Has a permit for each HTTP/2 connection that may be sent its rejection.
    rejections: Semaphore,
    tasks: Tasks,
    /// The number of connections being served.
    open: AtomicU32,
    /// The number of requests and calls in flight.
    requests: AtomicU32,
    /// `None` if TLS is disabled.
    tls: Option<Arc<ServerTls>>,
    /// Whether the one-time warning about a TLS client on a plaintext port has been logged.
    tls_warning_logged: AtomicBool,
    access: Authenticator,
    tunnels: Option<Arc<dyn TunnelBackend>>,
    renewals: renewals::TokenRenewals,
    /// The tunnels of each workload.
    tunnel_shares: FairShares,
    /// The direct connections of each workload.
    direct_shares: FairShares,
    proxies: proxies::TrustedProxies,
}

impl ClientListener {
    /// Creates a listener that dispatches to `routes`. `budget` enforces `api.memory_max`, and `tls` is loaded from `api.tls`.
    pub fn new(
        routes: ClientRoutes,
        budget: MemoryBudget,
        config: ApiConfig,
        tls: Option<Arc<ServerTls>>,
        tasks: Tasks,
    ) -> ClientListener {
        let metrics = ListenerMetrics::with_budget(&budget);
        let proxies =
            proxies::TrustedProxies::parse(&config.trusted_proxies).expect("the configuration has been checked");
        metrics.trusts_visitors.set((!config.public_listen.is_empty() && proxies.has_all_visitors()).into());
        let inner = ListenerState {
            workload_config: config.for_workloads(),
            routes: routes.routes.prepare(),
            calls: routes.calls,
            http: routes.http,
            http_matcher: routes.http_matcher,
            metrics,
            accept_metrics: AcceptMetrics::default(),
            budget,
            throttle: RejectionThrottle::default(),
            rejections: Semaphore::new(REJECTIONS_MAX as usize),
            tasks,
            open: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            tls,
            tls_warning_logged: AtomicBool::new(false),
            access: routes.access,
            tunnels: routes.tunnels,
            renewals: renewals::TokenRenewals::default(),
            tunnel_shares: FairShares::default(),
            direct_shares: FairShares::default(),
            proxies,
            config,
        };
        ClientListener { inner: Arc::new(inner) }
    }

    /// Registers the `weft_api_*` metrics.
    pub fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        self.inner.accept_metrics.register(registry, "api");
        self.inner.metrics.register(registry);
        if self.inner.tls.is_some() {
            self.inner.metrics.certificate.register(registry, "api");
        }
    }

    /// Starts a task that reloads the port's certificate when its files change. Notifying `reload` triggers an
    /// immediate check.
    pub fn watch_certificate(&self, reload: Arc<Notify>) {
        if let Some(tls) = self.inner.tls.clone() {
            let metrics = self.inner.metrics.certificate.clone();
            self.inner.tasks.spawn("api certificate", tls.watch(reload, metrics));
        }
    }

    /// Starts a task that accepts connections. After `stop`, clients are sent a GOAWAY, and each connection closes
    /// once its calls have finished.
    pub fn serve(&self, mut socket: Box<dyn Listener>, stop: CancellationToken) {
        let mut limits = self.inner.config.connection_settings().apply(&mut *socket);
        limits.connections_max += REJECTIONS_MAX;
        let acceptor = Acceptor::new("api", socket, limits, self.inner.accept_metrics.clone(), stop);
        self.accept(acceptor, self.inner.tls.clone(), Origin::ClientPort);
    }

    /// Like [`serve`](Self::serve), for a port that reaches only public routes. Visitors get at most half of the connections.
    pub fn serve_public(&self, mut socket: Box<dyn Listener>, tls: Option<Arc<ServerTls>>, stop: CancellationToken) {
        let mut limits = self.inner.config.connection_settings().apply(&mut *socket);
        limits.connections_max = limits.connections_max.div_ceil(2);
        self.accept(
            Acceptor::new("api", socket, limits, self.inner.accept_metrics.clone(), stop),
            tls,
            Origin::PublicPort,
        );
    }

    fn accept(&self, acceptor: Acceptor, tls: Option<Arc<ServerTls>>, origin: Origin) {
        let listener = self.clone();
        let tasks = &self.inner.tasks;
        let serving = acceptor.serve(tasks.clone(), "api connection", move |connection, permit, stop| {
            let listener = listener.clone();
            let tls = tls.clone();
            let origin = origin.clone();
            async move { listener.handle_connection(connection, &permit, tls.as_deref(), origin, stop).await }
        });
        tasks.spawn("api accept", serving);
    }

    /// The number of open connections.
    pub fn connections(&self) -> u32 {
        self.inner.open.load(Ordering::Relaxed)
    }

    /// After the stop, waits until all clients have disconnected or until `deadline`, because requests and responses can be in
    /// transit until then. Returns the number of unfinished requests and calls.
    pub async fn finished(&self, deadline: Instant) -> u32 {
        let requests = || self.inner.requests.load(Ordering::Relaxed);
        // Connections in their handshake count only once they have noticed the shutdown.
        tokio::time::sleep(FINISHED_POLL).await;
        let mut busy_at = Instant::now();
        while self.connections() > 0 {
            let now = Instant::now();
            if requests() > 0 {
                busy_at = now;
            }
            if now >= deadline || now.duration_since(busy_at) >= LEAVE_TIMEOUT {
                break;
            }
            tokio::time::sleep(FINISHED_POLL).await;
        }
        requests()
    }

    async fn handle_connection(
        &self,
        connection: Connection,
        permit: &ConnectionPermit,
        tls: Option<&ServerTls>,
        origin: Origin,
        stop: CancellationToken,
    ) {
        let listener = &self.inner;
        let remote = connection.remote;
        // The handshake proceeds even if this reservation fails. The memory limit is enforced afterwards, in
        // `serve_client`.
        let records = listener.budget.take(TLS_BUFFER_BYTES);
        let handshake = permit.handshake(listener.config.handshake_timeout, detect_protocol(connection, tls));
        let stopped = async {
            stop.cancelled().await;
            let _delays_shutdown = ConnectionSlot::take(listener);
            tokio::time::sleep(FIRST_REQUEST_WAIT).await;
        };
        let outcome = tokio::select! {
            biased;
            outcome = handshake => outcome,
            () = stopped => return,
        };
        let mut client = match outcome {
            Some(Ok(client)) => client,
            Some(Err(HandshakeError::Gone(error))) => {
                return tracing::debug!(%remote, %error, "a connection closed before its handshake");
            }
            Some(Err(HandshakeError::Tls(error))) => {
                listener.metrics.refused(RejectReason::Tls);
                return tracing::debug!(%remote, %error, "a client's TLS handshake failed");
            }
            None => return listener.metrics.refused(RejectReason::Handshake),
        };
        client.peer.origin = origin;
        if matches!(client.protocol, Protocol::Http1 | Protocol::Tunnel) {
            weft_host::limit_unsent(&**weft_tls::beneath_tls(&mut client.io));
        }
        let _records = client.peer.is_encrypted.then_some(records);
        let lacks_tls = !client.peer.is_encrypted && tls.is_some_and(|tls| !tls.allows_plaintext());
        match client.protocol {
            Protocol::Http2 | Protocol::Http1 if lacks_tls => {
                self.reject(client, RejectReason::Plain, Rejection::Plaintext).await
            }
            Protocol::Http2 | Protocol::Http1 => self.serve_client(client, stop).await,
            Protocol::Tls => self.reject_tls(client).await,
            Protocol::Tunnel if client.peer.origin.reaches_own_api() => {
                Box::pin(self.serve_tunnel(client, permit, lacks_tls, stop)).await
            }
            Protocol::Tunnel | Protocol::Unknown => {
                let mut io = client.io;
                let first = client.first;
                tracing::debug!(%remote, ?first, "a client uses neither HTTP/2 nor HTTP/1.1");
                listener.metrics.refused(RejectReason::Protocol);
                hang_up(&mut io).await;
            }
        }
    }

    /// Serves an HTTP/1.1 or HTTP/2 client, unless the connection limit or the memory budget is exhausted.
    async fn serve_client(&self, mut client: DetectedConnection, stop: CancellationToken) {
        let listener = &self.inner;
        let Some(_open) = ConnectionSlot::take(listener) else {
            let message = format!("this node has {} connections already (api.connections_max)", self.connections());
            weft_host::capacity::reached("api.connections_max", &message);
            let limit =
                Rejection::Limit { key: "api.connections_max", max: listener.config.connections_max.into(), message };
            return self.reject(client, RejectReason::Connections, limit).await;
        };
        let Some(share) = ConnectionBudget::new(&listener.budget, &listener.config) else {
            let message = "this node is out of memory for connections (api.memory_max)".to_owned();
            let limit = Rejection::Limit { key: "api.memory_max", max: listener.config.memory_max.as_u64(), message };
            return self.reject(client, RejectReason::Memory, limit).await;
        };
        let connected = listener.access.connected();
        client.peer.via = connected.via();
        if client.protocol == Protocol::Http2 {
            let closing = stop.child_token();
            client.peer.closing = Some(Arc::new(closing.clone()));
            return connection::serve(listener, client, share, closing).await;
        }
        listener.metrics.http1_connections.inc();
        http1::serve(listener, client, share, stop).await;
    }

    async fn reject_tls(&self, client: DetectedConnection) {
        let remote = client.peer.remote;
        self.inner.metrics.refused(RejectReason::Tls);
        if !self.inner.tls_warning_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(%remote, "a client started a TLS handshake, but TLS is disabled on this port (api.tls); this is logged once");
        }
        let message = "this port does not use TLS (api.tls): use http://";
        reject::send_http1_error(client.io, StatusCode::BAD_REQUEST, message).await;
    }

    async fn reject(&self, mut client: DetectedConnection, reason: RejectReason, rejection: Rejection) {
        self.inner.metrics.refused(reason);
        tracing::debug!(remote = %client.peer.remote, message = rejection.message(), "rejected a connection");
        if client.protocol == Protocol::Http2 {
            return Box::pin(reject::fail_requests(&self.inner, client.io, &rejection)).await;
        }
        if matches!(rejection, Rejection::Limit { .. })
            && let Some(retry) = event_source::raw_retry(client.first.bytes(), &mut client.io).await
        {
            return reject::send_and_close(client.io, retry.as_bytes()).await;
        }
        reject::send_http1_error(client.io, rejection.http_status(), rejection.message()).await;
    }
}

/// Counts a connection against `api.connections_max` until it is dropped.
struct ConnectionSlot(Arc<ListenerState>);

impl ConnectionSlot {
    fn take(listener: &Arc<ListenerState>) -> Option<ConnectionSlot> {
        let more = |open: u32| (open < listener.config.connections_max).then_some(open + 1);
        listener
            .open
            .try_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .ok()
            .map(|_| ConnectionSlot(listener.clone()))
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
