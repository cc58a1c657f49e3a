//! The client listener: the port that gRPC and HTTP share.
//!
//! [`ClientListener`] owns the connections: TLS, protocol detection, limits, memory and graceful shutdown. It dispatches each
//! request through [`ClientRoutes`]: to Weft's own gRPC services, to the [`CallHandler`] for any other gRPC path, or to the HTTP
//! router.

mod authority_list;
mod body;
mod budget;
pub mod builtin;
mod config;
mod connection;
mod event_source;
mod grpc_checks;
mod handshake;
mod http1;
mod http1_errors;
mod http1_io;
mod http1_normalize;
mod http_requests;
mod message_limits;
mod metrics;
mod query_token;
mod reject;
mod request;
mod sniff;
mod split;
mod stream_windows;
mod throttle;
mod websocket;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, StatusCode, Uri};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use weft_auth::Authenticator;
use weft_cluster_base::caller::Caller;
use weft_host::{
    AcceptMetrics, Acceptor, BoxFuture, Connection, ConnectionLimits, ConnectionPermit, Listener, Tasks, hang_up,
};
use weft_net::budget::MemoryBudget;
use weft_tls::ServerTls;

pub use config::ApiConfig;
pub use metrics::ListenerMetrics;

use budget::Share;
use handshake::{Client, Silence, greet};
use metrics::Refusal;
use sniff::Protocol;
use throttle::Refusals;

/// Serves one call to a user's service, from the request headers to the end of the response. Dropping the future resets the stream.
pub type CallHandler =
    Arc<dyn Fn(Request<RecvStream>, SendResponse<Bytes>, Caller) -> BoxFuture<'static, ()> + Send + Sync>;

/// Whether a request matches the route of a user's HTTP service.
pub type HttpRouteMatcher = Arc<dyn Fn(&Uri, &HeaderMap) -> bool + Send + Sync>;

/// The handlers that the listener dispatches requests to.
pub struct ClientRoutes {
    /// Weft's own gRPC services.
    pub routes: Routes,
    /// The proxy for users' gRPC services.
    pub calls: CallHandler,
    /// The router for non-gRPC requests. Each request has its `Caller` in its extensions.
    pub http: axum::Router,
    /// Identifies requests for HTTP services among those whose paths look like gRPC paths.
    pub takes: HttpRouteMatcher,
    /// Authenticates callers.
    pub access: Authenticator,
}

/// How often it is looked whether all calls have ended.
const FINISHED_POLL: Duration = Duration::from_millis(10);
/// How long clients without a request may take to confirm that they send no more, and to hang up.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What TLS keeps of a connection: a record each way (RFC 8446 §5.1).
const RECORDS_BYTES: u64 = 32 << 10;

/// Maximum number of connections that are being sent a rejection at one time. Further connections wait in the kernel's backlog.
pub const REFUSALS_MAX: u32 = 64;

/// The listener for gRPC and HTTP clients. Cheap to clone.
#[derive(Clone)]
pub struct ClientListener {
    inner: Arc<Inner>,
}

struct Inner {
    routes: Routes,
    calls: CallHandler,
    http: axum::Router,
    takes: HttpRouteMatcher,
    config: ApiConfig,
    metrics: ListenerMetrics,
    accept_metrics: AcceptMetrics,
    budget: MemoryBudget,
    refusals: Refusals,
    tasks: Tasks,
    /// Connections that are served.
    open: AtomicU32,
    /// Requests and calls that are open.
    requests: AtomicU32,
    /// `None`: the port has none.
    tls: Option<Arc<ServerTls>>,
    /// That a client has tried TLS is in the log.
    tls_told: AtomicBool,
    access: Authenticator,
}

impl ClientListener {
    /// Creates a listener that dispatches to `serves`. `budget` enforces `api.memory_max`, and `tls` is loaded from `api.tls`.
    pub fn new(
        serves: ClientRoutes,
        budget: MemoryBudget,
        config: ApiConfig,
        tls: Option<Arc<ServerTls>>,
        tasks: Tasks,
    ) -> ClientListener {
        let metrics = ListenerMetrics::over(&budget);
        let inner = Inner {
            routes: serves.routes.prepare(),
            calls: serves.calls,
            http: serves.http,
            takes: serves.takes,
            metrics,
            accept_metrics: AcceptMetrics::default(),
            budget,
            refusals: Refusals::default(),
            tasks,
            open: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            tls,
            tls_told: AtomicBool::new(false),
            access: serves.access,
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

    /// Starts a task that reloads the port's certificate.
    pub fn watch_certificate(&self, look: Arc<Notify>) {
        if let Some(tls) = self.inner.tls.clone() {
            let metrics = self.inner.metrics.certificate.clone();
            self.inner.tasks.spawn("api certificate", tls.watch(look, metrics));
        }
    }

    /// Starts a task that accepts connections. After `stop`, clients are asked to reconnect elsewhere, and each connection closes
    /// once its calls have finished.
    pub fn serve(&self, mut socket: Box<dyn Listener>, stop: CancellationToken) {
        let listener = self.clone();
        let ApiConfig { connections_max, handshakes_max, .. } = self.inner.config;
        socket.keep_alive(self.inner.config.keepalive_interval, self.inner.config.keepalive_timeout);
        let limits = ConnectionLimits { connections_max: connections_max + REFUSALS_MAX, handshakes_max };
        let acceptor = Acceptor::new("api", socket, limits, self.inner.accept_metrics.clone(), stop);
        let tasks = &self.inner.tasks;
        let serving = acceptor.serve(tasks.clone(), "api connection", move |connection, permit, stop| {
            let listener = listener.clone();
            async move { listener.converse(connection, &permit, stop).await }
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

    async fn converse(&self, connection: Connection, place: &ConnectionPermit, stop: CancellationToken) {
        let listener = &self.inner;
        let remote = connection.remote;
        // Without room for them it is served all the same: the next one is refused.
        let records = listener.budget.take(RECORDS_BYTES);
        let greeting = place.handshake(listener.config.handshake_timeout, greet(connection, listener.tls.as_deref()));
        let greeted = tokio::select! {
            biased;
            greeted = greeting => greeted,
            () = stop.cancelled() => return,
        };
        let client = match greeted {
            Some(Ok(client)) => client,
            Some(Err(Silence::Gone(error))) => {
                return tracing::debug!(%remote, %error, "a connection closed before its handshake");
            }
            Some(Err(Silence::Tls(error))) => {
                listener.metrics.refused(Refusal::Tls);
                return tracing::debug!(%remote, %error, "a client's TLS handshake failed");
            }
            None => return listener.metrics.refused(Refusal::Handshake),
        };
        let _records = client.peer.is_encrypted.then_some(records);
        let wants_tls = !client.peer.is_encrypted && listener.tls.as_ref().is_some_and(|tls| !tls.takes_plain());
        match client.protocol {
            Protocol::Http2 | Protocol::Http1 if wants_tls => self.refuse_plain(client).await,
            Protocol::Http2 | Protocol::Http1 => self.serve_client(client, stop).await,
            Protocol::Tls => self.refuse_tls(client).await,
            Protocol::Unknown => {
                let mut io = client.io;
                let first = client.first;
                tracing::debug!(%remote, ?first, "a client uses neither HTTP/2 nor HTTP/1.1");
                listener.metrics.refused(Refusal::Protocol);
                hang_up(&mut io).await;
            }
        }
    }

    /// Serves a client that speaks HTTP, if there is room for it.
    async fn serve_client(&self, mut client: Client, stop: CancellationToken) {
        let listener = &self.inner;
        let Some(_open) = Open::take(listener) else {
            let message = format!("this node has {} connections already (api.connections_max)", self.connections());
            return self.refuse(client, Refusal::Connections, &message).await;
        };
        let Some(share) = Share::new(&listener.budget, &listener.config) else {
            let message = "this node is out of memory for connections (api.memory_max)";
            return self.refuse(client, Refusal::Memory, message).await;
        };
        let connected = listener.access.connected();
        client.peer.via = connected.via();
        if client.protocol == Protocol::Http2 {
            return connection::serve(listener, client, share, stop).await;
        }
        listener.metrics.http1_connections.inc();
        http1::serve(listener, client, share, stop).await;
    }

    async fn refuse_plain(&self, client: Client) {
        const MESSAGE: &str = "this port requires TLS (api.tls): use https://";
        self.inner.metrics.refused(Refusal::Plain);
        tracing::debug!(remote = %client.peer.remote, "rejected a plaintext client on a TLS port");
        match client.protocol {
            Protocol::Http2 => reject::refuse(client.io, Reason::INADEQUATE_SECURITY, MESSAGE).await,
            _ => reject::refuse_http1(client.io, StatusCode::BAD_REQUEST, MESSAGE).await,
        }
    }

    async fn refuse_tls(&self, client: Client) {
        let remote = client.peer.remote;
        self.inner.metrics.refused(Refusal::Tls);
        if !self.inner.tls_told.swap(true, Ordering::Relaxed) {
            tracing::warn!(%remote, "a client started a TLS handshake, but TLS is disabled on this port (api.tls); this is logged once");
        }
        let message = "this port does not use TLS (api.tls): use http://";
        reject::refuse_http1(client.io, StatusCode::BAD_REQUEST, message).await;
    }

    async fn refuse(&self, mut client: Client, why: Refusal, message: &str) {
        self.inner.metrics.refused(why);
        tracing::debug!(remote = %client.peer.remote, message, "rejected a connection");
        match client.protocol {
            Protocol::Http2 => reject::refuse(client.io, Reason::ENHANCE_YOUR_CALM, message).await,
            _ => match event_source::raw_retry(client.first.bytes(), &mut client.io).await {
                Some(retry) => reject::say(client.io, retry.as_bytes()).await,
                None => reject::refuse_http1(client.io, StatusCode::SERVICE_UNAVAILABLE, message).await,
            },
        }
    }
}

/// Held while a connection is served.
struct Open(Arc<Inner>);

impl Open {
    fn take(listener: &Arc<Inner>) -> Option<Open> {
        let more = |open: u32| (open < listener.config.connections_max).then_some(open + 1);
        listener.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).ok().map(|_| Open(listener.clone()))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
