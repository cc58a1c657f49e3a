//! The webhook's HTTPS port. Anyone may connect, because a managed API server is not a pod, and has no client certificate.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use weft_host::{AcceptMetrics, Acceptor, Connection, ConnectionLimits, Listener, Tasks};
use weft_kubernetes_base::injection::{AgentSettings, Mode};
use weft_tls::ServerTls;

use super::review::ReviewRequest;
use super::{Webhook, WebhookMetrics};

/// The API server accepts requests of up to 3 MiB.
const BODY_BYTES_MAX: usize = 3 << 20;
/// At the limit, a new connection displaces an old one.
const LIMITS: ConnectionLimits = ConnectionLimits { connections_max: 513, handshakes_max: 512 };
/// Few pods are larger. Those take turns, so the bodies of all connections take less than 192 MiB.
const SMALL_BODY_BYTES_MAX: u64 = 256 << 10;
const LARGE_BODIES_MAX: usize = 16;
const HEADERS_BYTES_MAX: usize = 16 << 10;
/// The time limit for a whole connection. The API server gives up sooner.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);

type Rejection = (StatusCode, String);

pub(super) struct WebhookServer {
    webhook: Webhook,
    tls: Arc<ServerTls>,
    metrics: WebhookMetrics,
    large_bodies: Semaphore,
}

impl WebhookServer {
    pub(super) fn new(webhook: Webhook, tls: Arc<ServerTls>, metrics: WebhookMetrics) -> WebhookServer {
        WebhookServer { webhook, tls, metrics, large_bodies: Semaphore::new(LARGE_BODIES_MAX) }
    }

    pub(super) fn serve(self, listener: Box<dyn Listener>, tasks: &Tasks, stop: CancellationToken) {
        let server = Arc::new(self);
        let acceptor = Acceptor::new("webhook", listener, LIMITS, AcceptMetrics::default(), stop);
        let serving = acceptor.serve(tasks.clone(), "webhook connection", move |connection, permit, _| {
            let server = server.clone();
            async move {
                let remote = connection.remote;
                // The whole exchange counts as a handshake, so slow clients cannot lock the API server out.
                if let Some(Err(error)) = permit.handshake(CONNECTION_TIMEOUT, server.exchange(connection)).await {
                    tracing::debug!(%remote, %error, "a webhook connection failed");
                }
            }
        });
        tasks.spawn("webhook accept", serving);
    }

    /// Serves one request. An idle connection would lead the API server to this node after it has left the Service.
    async fn exchange(&self, connection: Connection) -> anyhow::Result<()> {
        let (io, _) = self.tls.accept(Bytes::new(), connection.io).await?;
        let service = service_fn(|request| async move {
            let (status, media_type, body) = match self.respond(request).await {
                Ok(review) => (StatusCode::OK, "application/json", review.to_string()),
                Err((status, reason)) => (status, "text/plain; charset=utf-8", reason),
            };
            let mut response = Response::new(body);
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
            Ok::<_, Infallible>(response)
        });
        let mut server = http1::Builder::new();
        server.keep_alive(false).max_buf_size(HEADERS_BYTES_MAX);
        Ok(server.serve_connection(TokioIo::new(io), service).await?)
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Value, Rejection> {
        // A review does not have the labels of its namespace, so the chart registers one path for each mode.
        let mode = match (request.method(), request.uri().path()) {
            (&Method::POST, "/permissive") => Mode::Permissive,
            (&Method::POST, "/strict") => Mode::Strict,
            _ => return Err((StatusCode::NOT_FOUND, "use POST /permissive or POST /strict".into())),
        };
        let _turn = match request.body().size_hint().upper() {
            Some(..=SMALL_BODY_BYTES_MAX) => None,
            _ => self.large_bodies.acquire().await.ok(),
        };
        let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await.map_err(|error| {
            (StatusCode::BAD_REQUEST, format!("cannot read a review of at most {BODY_BYTES_MAX} bytes: {error}"))
        })?;
        let review = ReviewRequest::parse(&body.to_bytes())
            .map_err(|error| (StatusCode::BAD_REQUEST, format!("the request is not an AdmissionReview: {error}")))?;
        let settings = match self.webhook.client_ca().await {
            Ok(ca_pem) => Ok(AgentSettings {
                limit_ranges: self.webhook.limit_ranges(&review.namespace).await,
                nodes_watch_pods: self.webhook.config.services && self.webhook.config.network_policies,
                ..self.webhook.config.webhook.agent_settings(mode, ca_pem)
            }),
            Err(error) => Err(format!("{error:#}")),
        };

        let (result, response) = review.respond(&self.webhook.config.webhook.name, settings);
        self.metrics.count_admission(result);
        Ok(response)
    }
}
