//! The admin listener: `/livez`, `/readyz`, `/metrics`, `/debug/view`, `/debug/network-policies` and the console, over HTTP/1.1.

mod config;
mod pages;
mod ready;
mod tls;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::ClusterView;
use weft_console::{Body, Console};
use weft_host::{AcceptMetrics, Acceptor, Connection, ConnectionLimits, ConnectionPermit, Host, Listener, Tasks};
use weft_kubernetes_node::NetworkPolicies;
use weft_replicas::ReplicaManager;
use weft_telemetry::{MetricsRegistry, ProcessMetrics};

pub(crate) use config::AdminConfig;
use tls::AdminTls;

/// The state of this node's links to its cluster.
pub(crate) trait PeerLinks: Send + Sync + 'static {
    /// Returns the reason, if one is known, why this node cannot open new links or may be in the wrong cluster.
    fn isolation_reason(&self) -> Option<String>;

    /// Returns the nodes that this node has had no link with for a while, each with the reason.
    fn missing_links(&self) -> Vec<(NodeId, String)>;
}

impl PeerLinks for ReplicaManager {
    fn isolation_reason(&self) -> Option<String> {
        self.certificate_expired().or_else(|| self.isolation_reason())
    }

    fn missing_links(&self) -> Vec<(NodeId, String)> {
        ReplicaManager::missing_links(self)
    }
}

/// The HTTP server on the admin port. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminListener {
    host: Arc<dyn Host>,
    metrics: MetricsRegistry,
    process: ProcessMetrics,
    /// Set when the metrics are read.
    readiness: ReadinessMetrics,
    view: watch::Receiver<Arc<ClusterView>>,
    replicas: Arc<dyn PeerLinks>,
    draining: CancellationToken,
    /// Cancelled once the registry has the token from `access.admin_token_file`.
    admin_token_registered: Option<CancellationToken>,
    console: Option<Console>,
    network_policies: Option<Arc<NetworkPolicies>>,
    config: AdminConfig,
    accept_metrics: AcceptMetrics,
    secure: AdminTls,
}

#[derive(Clone, Default)]
struct ReadinessMetrics {
    is_ready: Gauge,
}

impl ReadinessMetrics {
    fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        registry.register(
            "weft_node_ready",
            "1 if this node passes its readiness probe, otherwise 0",
            self.is_ready.clone(),
        );
    }
}

impl AdminListener {
    /// Creates the listener, and registers the process, readiness and admin port metrics.
    ///
    /// `/readyz` fails once `draining` is cancelled. Requests below `/console` go to `console`.
    pub(crate) fn new(
        host: Arc<dyn Host>,
        metrics: MetricsRegistry,
        view: watch::Receiver<Arc<ClusterView>>,
        replicas: Arc<dyn PeerLinks>,
        draining: CancellationToken,
        console: Option<Console>,
        config: AdminConfig,
    ) -> AdminListener {
        let process = ProcessMetrics::default();
        let accept_metrics = AcceptMetrics::default();
        let secure = AdminTls::default();
        let readiness = ReadinessMetrics::default();
        metrics.register(|registry| {
            process.register(registry);
            readiness.register(registry);
            accept_metrics.register(registry, "admin");
            secure.register(registry);
        });
        let admin_token_registered = None;
        AdminListener {
            host,
            metrics,
            process,
            readiness,
            view,
            replicas,
            draining,
            admin_token_registered,
            console,
            network_policies: None,
            config,
            accept_metrics,
            secure,
        }
    }

    /// Makes `/readyz` fail until `admin_token_registered` is cancelled, so that a client that waits for readiness can
    /// use the admin token immediately.
    pub(crate) fn ready_after(self, admin_token_registered: Option<CancellationToken>) -> AdminListener {
        AdminListener { admin_token_registered, ..self }
    }

    /// Serves the findings of `network_policies`, for `weft check`.
    pub(crate) fn with_network_policies(self, network_policies: Option<Arc<NetworkPolicies>>) -> AdminListener {
        AdminListener { network_policies, ..self }
    }

    /// Spawns the accept loop, which runs until `stop` is cancelled. Each connection gets its own task.
    pub(crate) fn serve(&self, listener: Box<dyn Listener>, tasks: &Tasks, stop: CancellationToken) {
        let AdminConfig { connections_max, handshakes_max, .. } = self.config;
        let limits = ConnectionLimits { connections_max, handshakes_max };
        let acceptor = Acceptor::new("admin", listener, limits, self.accept_metrics.clone(), stop);
        let admin = self.clone();
        let serving = acceptor.serve(tasks.clone(), "admin connection", move |connection, permit, stop| {
            let admin = admin.clone();
            async move { admin.serve_connection(connection, &permit, stop).await }
        });
        tasks.spawn("admin accept", serving);
    }

    async fn serve_connection(self, connection: Connection, permit: &ConnectionPermit, stop: CancellationToken) {
        let remote = connection.remote;
        let config = self.config.clone();
        let opened = tokio::select! {
            biased;
            opened = permit.handshake(config.headers_timeout, self.secure.open(connection)) => opened,
            () = stop.cancelled() => return,
        };
        let (io, is_encrypted) = match opened {
            Some(Ok(opened)) => opened,
            Some(Err(error)) => {
                return tracing::debug!(%remote, %error, "an admin connection failed during its handshake");
            }
            None => return self.secure.count_handshake_timeout(),
        };
        let headers_bytes_max = usize::try_from(config.headers_bytes_max.as_u64()).unwrap_or(usize::MAX);
        // Cancelled when the connection starts to close. Live console pages would otherwise keep it open indefinitely.
        let closing = stop.child_token();
        let request_closing = closing.clone();
        let service = service_fn(move |request| {
            let admin = self.clone();
            let closing = request_closing.clone();
            async move { Ok::<_, Infallible>(admin.respond(request, (remote, is_encrypted), closing).await) }
        });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(config.headers_timeout)
            .max_buf_size(headers_bytes_max)
            .serve_connection(TokioIo::new(io), service);
        tokio::pin!(serving);
        let ended = tokio::select! {
            ended = serving.as_mut() => Some(ended),
            () = tokio::time::sleep(config.connection_lifetime) => None,
            () = stop.cancelled() => None,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                closing.cancel();
                serving.as_mut().graceful_shutdown();
                tokio::time::timeout(config.close_timeout, serving).await.unwrap_or(Ok(()))
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%remote, %error, "an admin connection failed");
        }
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        (remote, is_encrypted): (SocketAddr, bool),
        closing: CancellationToken,
    ) -> Response<Body> {
        if !is_encrypted && let Some(refusal) = self.secure.reject_plaintext(&request) {
            return refusal.map(BodyExt::boxed_unsync);
        }
        match &self.console {
            Some(console) if Console::is_for(request.uri().path()) => console.respond(request, remote, closing).await,
            _ => self.page(&request).await.map(BodyExt::boxed_unsync),
        }
    }

    async fn page(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n");
        }
        match request.uri().path() {
            "/livez" => text(StatusCode::OK, "ok\n"),
            "/readyz" => self.readyz(),
            "/metrics" => {
                self.process.sample(&*self.host).await;
                self.metrics.sample().await;
                self.readiness.is_ready.set(self.readyz().status().is_success().into());
                page(StatusCode::OK, weft_telemetry::CONTENT_TYPE, self.metrics.encode())
            }
            "/debug/view" => {
                let view = self.view.borrow().clone();
                page(StatusCode::OK, "application/json", pages::view(&view).to_string())
            }
            "/debug/network-policies" => {
                let findings = self.network_policies.as_ref().map(|policies| policies.findings()).unwrap_or_default();
                page(StatusCode::OK, "application/json", pages::findings(&findings).to_string())
            }
            _ => text(StatusCode::NOT_FOUND, "not found; use /livez, /readyz, /metrics, /debug/view or /console\n"),
        }
    }

    fn readyz(&self) -> Response<Full<Bytes>> {
        let view = self.view.borrow().clone();
        let ready = match self.draining.is_cancelled() {
            true => Err("the node is stopping".to_string()),
            false => ready::check(&view, &*self.replicas),
        };
        match ready {
            Ok(_) if self.admin_token_registered.as_ref().is_some_and(|registered| !registered.is_cancelled()) => {
                text(StatusCode::SERVICE_UNAVAILABLE, "the registry does not have access.admin_token_file yet\n")
            }
            Ok(links) => text(StatusCode::OK, format!("ready\n{links}")),
            Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        }
    }
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    page(status, "text/plain; charset=utf-8", body)
}

fn page(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests;
