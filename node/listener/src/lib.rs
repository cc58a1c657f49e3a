//! The door for clients: gRPC, and the port that other HTTP requests come to as well.
//!
//! gRPC requests to Weft's own services go to `events`, `topics`, `services` and `cluster`; every other gRPC path is a call of a
//! user's service and goes to `CallHandler`. What is no gRPC goes to a router. The door owns the connections: their limits, their
//! memory and their end.

mod body;
mod budget;
pub mod builtin;
mod config;
mod connection;
mod grpc_checks;
mod handshake;
mod http1;
mod http1_errors;
mod http_requests;
mod message_limits;
mod metrics;
mod reject;
mod request;
mod sniff;
mod split;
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
use weft_cluster::caller::Caller;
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

/// Serves one call of a user's service, from the request's head to the end of its answer. Dropping the future resets
/// the stream.
pub type CallHandler =
    Arc<dyn Fn(Request<RecvStream>, SendResponse<Bytes>, Caller) -> BoxFuture<'static, ()> + Send + Sync>;

/// Whether an HTTP service of a user takes a request.
pub type HttpRouteMatcher = Arc<dyn Fn(&Uri, &HeaderMap) -> bool + Send + Sync>;

/// What requests go to.
pub struct ClientRoutes {
    /// Those to Weft's own services.
    pub routes: Routes,
    /// Those to users' services.
    pub calls: CallHandler,
    /// Those that are no gRPC. Each has its `Caller` in the extensions.
    pub http: axum::Router,
    /// Which of these have paths as gRPC has them.
    pub takes: HttpRouteMatcher,
    /// Who makes them.
    pub access: Authenticator,
}

/// How often it is looked whether all calls have ended.
const FINISHED_POLL: Duration = Duration::from_millis(10);
/// How long clients without a request may take to confirm that they send no more, and to hang up.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What TLS keeps of a connection: a record each way (RFC 8446 §5.1).
const RECORDS_BYTES: u64 = 32 << 10;

/// Connections that are told at one time that there is no room for them. More wait in the system's backlog.
pub const REFUSALS_MAX: u32 = 64;

/// The door. Cheap to clone.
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
    /// A door that has requests served by `serves`. `budget`: `api.memory_max`; `tls`: what `api.tls` names.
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

    /// Makes what it counts visible under `weft_api_*`.
    pub fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        self.inner.accept_metrics.register(registry, "api");
        self.inner.metrics.register(registry);
        if self.inner.tls.is_some() {
            self.inner.metrics.certificate.register(registry, "api");
        }
    }

    /// Keeps the port's certificate up to date. Returns at once.
    pub fn watch_certificate(&self, look: Arc<Notify>) {
        if let Some(tls) = self.inner.tls.clone() {
            let metrics = self.inner.metrics.certificate.clone();
            self.inner.tasks.spawn("api certificate", tls.watch(look, metrics));
        }
    }

    /// Serves until `stop`; then connections are told to go elsewhere, and end when their calls have ended. Returns at
    /// once.
    pub fn serve(&self, mut listener: Box<dyn Listener>, stop: CancellationToken) {
        let door = self.clone();
        let ApiConfig { connections_max, handshakes_max, .. } = self.inner.config;
        listener.keep_alive(self.inner.config.keepalive_interval, self.inner.config.keepalive_timeout);
        let limits = ConnectionLimits { connections_max: connections_max + REFUSALS_MAX, handshakes_max };
        let acceptor = Acceptor::new("api", listener, limits, self.inner.accept_metrics.clone(), stop);
        let tasks = &self.inner.tasks;
        let serving = acceptor.serve(tasks.clone(), "api connection", move |connection, permit, stop| {
            let listener = door.clone();
            async move { listener.converse(connection, &permit, stop).await }
        });
        tasks.spawn("api accept", serving);
    }

    /// Connections that are served now.
    pub fn connections(&self) -> u32 {
        self.inner.open.load(Ordering::Relaxed)
    }

    /// Waits, after the door was told to stop, until all clients have hung up, or until `deadline`: before, requests may be on
    /// their way here, and answers to them. Returns how many requests and calls have not ended.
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
        let (door, remote) = (&self.inner, connection.remote);
        // Without room for them it is served all the same: the next one is refused.
        let records = door.budget.take(RECORDS_BYTES);
        let greeting = place.handshake(door.config.handshake_timeout, greet(connection, door.tls.as_deref()));
        let greeted = tokio::select! {
            biased;
            greeted = greeting => greeted,
            () = stop.cancelled() => return,
        };
        let client = match greeted {
            Some(Ok(client)) => client,
            Some(Err(Silence::Gone(error))) => return tracing::debug!(%remote, %error, "a connection ended at once"),
            Some(Err(Silence::Tls(error))) => {
                door.metrics.refused(Refusal::Tls);
                return tracing::debug!(%remote, %error, "a client's TLS handshake failed");
            }
            None => return door.metrics.refused(Refusal::Handshake),
        };
        let _records = client.peer.is_encrypted.then_some(records);
        let wants_tls = !client.peer.is_encrypted && door.tls.as_ref().is_some_and(|tls| !tls.takes_plain());
        match client.protocol {
            Protocol::Http2 | Protocol::Http1 if wants_tls => self.refuse_plain(client).await,
            Protocol::Http2 | Protocol::Http1 => self.serve_client(client, stop).await,
            Protocol::Tls => self.refuse_tls(client).await,
            Protocol::Unknown => {
                let (mut io, first) = (client.io, client.first);
                tracing::debug!(%remote, ?first, "a client speaks neither HTTP/2 nor HTTP/1.1");
                door.metrics.refused(Refusal::Protocol);
                hang_up(&mut io).await;
            }
        }
    }

    /// Serves a client that speaks HTTP, if there is room for it.
    async fn serve_client(&self, mut client: Client, stop: CancellationToken) {
        let door = &self.inner;
        let Some(_open) = Open::take(door) else {
            let message = format!("this node has {} connections already (api.connections_max)", self.connections());
            return self.refuse(client, Refusal::Connections, &message).await;
        };
        let Some(share) = Share::new(&door.budget, &door.config) else {
            let message = "this node is out of memory for connections (api.memory_max)";
            return self.refuse(client, Refusal::Memory, message).await;
        };
        let connected = door.access.connected();
        client.peer.via = connected.via();
        if client.protocol == Protocol::Http2 {
            return connection::serve(door, client, share, stop).await;
        }
        door.metrics.http1_connections.inc();
        http1::serve(door, client, share, stop).await;
    }

    async fn refuse_plain(&self, client: Client) {
        const MESSAGE: &str = "this port speaks TLS (api.tls): use https://";
        self.inner.metrics.refused(Refusal::Plain);
        tracing::debug!(remote = %client.peer.remote, "a client speaks without TLS, and is refused");
        match client.protocol {
            Protocol::Http2 => reject::refuse(client.io, Reason::INADEQUATE_SECURITY, MESSAGE).await,
            _ => reject::refuse_http1(client.io, StatusCode::BAD_REQUEST, MESSAGE).await,
        }
    }

    async fn refuse_tls(&self, client: Client) {
        let remote = client.peer.remote;
        self.inner.metrics.refused(Refusal::Tls);
        if !self.inner.tls_told.swap(true, Ordering::Relaxed) {
            tracing::warn!(%remote, "a client begins with TLS, and this port has none (api.tls); this is logged once");
        }
        let message = "this port speaks no TLS (api.tls): use http://";
        reject::refuse_http1(client.io, StatusCode::BAD_REQUEST, message).await;
    }

    async fn refuse(&self, client: Client, why: Refusal, message: &str) {
        self.inner.metrics.refused(why);
        tracing::debug!(remote = %client.peer.remote, message, "a connection is refused");
        match client.protocol {
            Protocol::Http2 => reject::refuse(client.io, Reason::ENHANCE_YOUR_CALM, message).await,
            _ => reject::refuse_http1(client.io, StatusCode::SERVICE_UNAVAILABLE, message).await,
        }
    }
}

/// Held while a connection is served.
struct Open(Arc<Inner>);

impl Open {
    fn take(door: &Arc<Inner>) -> Option<Open> {
        let more = |open: u32| (open < door.config.connections_max).then_some(open + 1);
        door.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).ok().map(|_| Open(door.clone()))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
