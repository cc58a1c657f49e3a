//! The admin listener: `/livez`, `/readyz`, `/metrics`, `/debug/view` and the console, over HTTP/1.1.

mod config;
mod pages;
mod ready;
mod secure;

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
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::{NodeId, ShardId};
use weft_cluster_registry::operate::{self, Leader};
use weft_cluster_registry::view::ClusterView;
use weft_console::{Body, Console};
use weft_host::{AcceptMetrics, Acceptor, Connection, ConnectionLimits, ConnectionPermit, Host, Listener, Tasks};
use weft_replicas::ReplicaManager;
use weft_telemetry::{MetricsRegistry, ProcessMetrics};

pub(crate) use config::AdminConfig;
use secure::Secure;

/// The replicas that run on this node.
pub(crate) trait LocalReplicas: Send + Sync + 'static {
    /// What this node's replica of a shard knows of its leader.
    fn leader(&self, shard: ShardId) -> Leader;

    /// Why this node can have no new link, or may be in the wrong cluster, if it is known.
    fn cut_off(&self) -> Option<String>;

    /// Nodes that this one has had no link with for a while, and why.
    fn missing_links(&self) -> Vec<(NodeId, String)>;
}

impl LocalReplicas for ReplicaManager {
    fn leader(&self, shard: ShardId) -> Leader {
        self.leader_of(shard)
    }

    fn cut_off(&self) -> Option<String> {
        self.certificate_expired().or_else(|| self.displaced())
    }

    fn missing_links(&self) -> Vec<(NodeId, String)> {
        ReplicaManager::missing_links(self)
    }
}

/// The listener. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminListener {
    host: Arc<dyn Host>,
    metrics: MetricsRegistry,
    process: ProcessMetrics,
    cluster: weft_telemetry::ClusterMetrics,
    view: watch::Receiver<Arc<ClusterView>>,
    replicas: Arc<dyn LocalReplicas>,
    draining: CancellationToken,
    /// Cancelled once the administrator's token works.
    admin_told: Option<CancellationToken>,
    console: Option<Console>,
    config: AdminConfig,
    accept_metrics: AcceptMetrics,
    secure: Secure,
}

impl AdminListener {
    /// A listener over a node's handles; registers the process's metrics. Once `draining` is cancelled, the node is
    /// not ready. Requests below /console go to `console`.
    pub(crate) fn new(
        host: Arc<dyn Host>,
        metrics: MetricsRegistry,
        view: watch::Receiver<Arc<ClusterView>>,
        replicas: Arc<dyn LocalReplicas>,
        draining: CancellationToken,
        console: Option<Console>,
        config: AdminConfig,
    ) -> AdminListener {
        let process = ProcessMetrics::default();
        let accept_metrics = AcceptMetrics::default();
        let secure = Secure::default();
        let cluster = weft_telemetry::ClusterMetrics::default();
        metrics.register(|registry| {
            process.register(registry);
            cluster.register(registry);
            accept_metrics.register(registry, "admin");
            secure.register(registry);
        });
        let admin_told = None;
        AdminListener {
            host,
            metrics,
            process,
            cluster,
            view,
            replicas,
            draining,
            admin_told,
            console,
            config,
            accept_metrics,
            secure,
        }
    }

    /// The node is not ready before this is cancelled: whoever waits for that goes on with the administrator's token.
    pub(crate) fn ready_after(self, admin_told: Option<CancellationToken>) -> AdminListener {
        AdminListener { admin_told, ..self }
    }

    /// Serves until `stop`. Returns at once; connections are tasks of their own.
    pub(crate) fn serve(&self, listener: Box<dyn Listener>, tasks: &Tasks, stop: CancellationToken) {
        let AdminConfig { connections_max, handshakes_max, .. } = self.config;
        let limits = ConnectionLimits { connections_max, handshakes_max };
        let acceptor = Acceptor::new("admin", listener, limits, self.accept_metrics.clone(), stop);
        let admin = self.clone();
        let serving = acceptor.serve(tasks.clone(), "admin connection", move |connection, permit, stop| {
            let admin = admin.clone();
            async move { admin.converse(connection, &permit, stop).await }
        });
        tasks.spawn("admin accept", serving);
    }

    async fn converse(self, connection: Connection, place: &ConnectionPermit, stop: CancellationToken) {
        let remote = connection.remote;
        let config = self.config.clone();
        let opened = tokio::select! {
            biased;
            opened = place.handshake(config.headers_timeout, self.secure.open(connection)) => opened,
            () = stop.cancelled() => return,
        };
        let (io, is_encrypted) = match opened {
            Some(Ok(opened)) => opened,
            Some(Err(error)) => {
                return tracing::debug!(%remote, %error, "an admin connection failed during its handshake");
            }
            None => return self.secure.late(),
        };
        let headers_bytes_max = usize::try_from(config.headers_bytes_max.as_u64()).unwrap_or(usize::MAX);
        // Pages that keep themselves up to date would else hold the connection for ever.
        let closing = stop.child_token();
        let of_pages = closing.clone();
        let service = service_fn(move |request| {
            let admin = self.clone();
            let closing = of_pages.clone();
            async move { Ok::<_, Infallible>(admin.answer(request, (remote, is_encrypted), closing).await) }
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

    async fn answer(
        &self,
        request: Request<Incoming>,
        (remote, is_encrypted): (SocketAddr, bool),
        closing: CancellationToken,
    ) -> Response<Body> {
        if !is_encrypted && let Some(refusal) = self.secure.refusal(&request) {
            return refusal.map(BodyExt::boxed_unsync);
        }
        match &self.console {
            Some(console) if Console::is_for(request.uri().path()) => console.answer(request, remote, closing).await,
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
                let view = self.view.borrow().clone();
                let leader_of = |shard| self.replicas.leader(shard);
                self.cluster.look(&operate::summary(&view, &self.replicas.missing_links(), &leader_of));
                page(StatusCode::OK, weft_telemetry::CONTENT_TYPE, self.metrics.encode())
            }
            "/debug/view" => {
                let view = self.view.borrow().clone();
                page(StatusCode::OK, "application/json", pages::view(&view).to_string())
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
            Ok(_) if self.admin_told.as_ref().is_some_and(|told| !told.is_cancelled()) => {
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
