//! Webhook handlers. Each event is posted to a URL as a CloudEvent, and the response status is its result.
//!
//! Source: CloudEvents, HTTP 1.1 Web Hooks for Event Delivery, 1.0.

mod connection;
mod request;
mod response;
mod service;
mod signature;
#[cfg(test)]
mod tests;

use std::error::Error as _;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioTimer;
use tokio::time::{Instant, timeout_at};
use weft_batch::is_webhook;
use weft_cluster_base::caller::Trace;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::Webhook;
use weft_host::{Host, Tasks};
use weft_net::endpoint::TaskSpawner;
use weft_net::http1::{DEFAULT_IDLE_TIMEOUT, RESPONSE_HEADERS_MAX};
use weft_proto::internal::v1::{PushRequest, SigningKeys};
use weft_proto::v1::{HandleResponse, Verdict};
use weft_registry::RegistryHandle;

use super::call::{Invocation, InvokeError};
use super::token::DeliveryToken;
use super::{HandlersConfig, WebhookValidator};
use connection::Connector;
pub use connection::roots;

/// Timeout for the validation handshake.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a webhook that has returned 410 gets no requests.
const GONE_PAUSE: Duration = Duration::from_secs(60);
/// Maximum size of a response body. A longer one is not used as a result.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// The HTTP client for webhooks. Cheap to clone.
#[derive(Clone)]
pub struct WebhookClient {
    client: Client<Connector, Full<Bytes>>,
    /// For webhooks that must not be at a local address. It shares no connection with `client`.
    restricted_client: Client<Connector, Full<Bytes>>,
    host: Arc<dyn Host>,
    origin: Arc<str>,
    registry: RegistryHandle,
}

impl WebhookClient {
    /// Creates a client. It reads signing keys from `registry`.
    pub fn new(host: Arc<dyn Host>, registry: RegistryHandle, config: &HandlersConfig, tasks: &Tasks) -> WebhookClient {
        let mut builder = Client::builder(TaskSpawner(tasks.clone(), "connection to a webhook"));
        builder
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(DEFAULT_IDLE_TIMEOUT)
            .http1_max_headers(RESPONSE_HEADERS_MAX)
            .pool_max_idle_per_host(config.calls_max as usize);
        let connector = Connector::new(host.clone(), config);
        let restricted_client = builder.build(connector.without_local_addresses());
        WebhookClient {
            client: builder.build(connector),
            restricted_client,
            host,
            origin: config.webhook_origin.as_str().into(),
            registry,
        }
    }

    /// Runs the validation handshake, which ensures that events are sent only to a webhook that wants them.
    ///
    /// # Errors
    /// A one-sentence reason if the webhook is unreachable or does not allow this origin.
    ///
    /// Source: the specification's §4, abuse protection.
    async fn validate(&self, url: &str) -> Result<(), String> {
        let Webhook { address, .. } = Webhook::read(url)?;
        let request = request::validation(url, &self.origin).map_err(|error| error.to_string())?;
        let answer = self.exchange(url, &address, request, Instant::now() + VALIDATION_TIMEOUT).await;
        let answer = answer.map_err(|error| error.reason)?;
        if response::allows_origin(&answer, &self.origin) {
            return Ok(());
        }
        Err(format!(
            "{address} failed webhook validation: it must respond to OPTIONS with WebHook-Allowed-Origin: {} and a 2xx \
             status; the status was {}",
            self.origin,
            answer.status()
        ))
    }

    /// Returns a validator that runs the handshake with this client.
    pub fn validator(&self) -> WebhookValidator {
        let webhooks = self.clone();
        Arc::new(move |url| {
            let webhooks = webhooks.clone();
            Box::pin(async move { webhooks.validate(&url).await })
        })
    }

    /// Returns the current signing keys of the invocation's group, if it has any.
    ///
    /// # Errors
    /// The group no longer has this handler, so its keys are gone or belong to another.
    pub(super) fn signing_keys(&self, invocation: &Invocation) -> Result<Option<SigningKeys>, InvokeError> {
        let token = invocation.request.events.first().and_then(|pushed| DeliveryToken::parse(&pushed.token).ok());
        let view = self.registry.view().borrow().clone();
        match token.and_then(|token| view.registry.group_by_id(token.group)) {
            Some(group) if group.handler.as_ref() == Some(&invocation.handler) => Ok(group.signing_keys.clone()),
            _ => Err(InvokeError { sent: false, is_lost: false, reason: "the group's handler has changed".to_owned() }),
        }
    }

    /// Posts the invocation's event to its webhook as part of `trace`.
    ///
    /// # Errors
    /// The webhook did not respond, or returned a failure status.
    pub(super) async fn handle(
        &self,
        invocation: Invocation,
        trace: &Trace,
        signing_keys: Option<&SigningKeys>,
    ) -> Result<HandleResponse, InvokeError> {
        let webhook = Webhook::read(&invocation.handler.service);
        let Webhook { address, .. } =
            webhook.map_err(|wrong| InvokeError { sent: true, is_lost: false, reason: wrong.to_string() })?;
        let post = self.post(&invocation, trace, signing_keys)?;
        let response =
            self.exchange(&invocation.handler.service, &address, post.map(Full::new), invocation.deadline).await?;
        self.read_response(&address, invocation, response).await
    }

    fn post(
        &self,
        Invocation { handler, request, .. }: &Invocation,
        trace: &Trace,
        signing_keys: Option<&SigningKeys>,
    ) -> Result<Request<Bytes>, InvokeError> {
        let post = request::post(handler, request, trace, &self.origin, signing_keys, self.unix_time().as_secs());
        post.map_err(|reason| InvokeError { sent: true, is_lost: false, reason })
    }

    fn keeps_results(&self, request: &PushRequest) -> bool {
        let registry = self.registry.view().borrow().registry.clone();
        let topic = registry.topic(&request.namespace, &request.topic);
        let group = topic.and_then(|topic| registry.group(TopicId(topic.id), &request.group));
        group.and_then(|group| group.settings.as_ref()).is_some_and(|settings| settings.keep_results_ms() > 0)
    }

    fn unix_time(&self) -> Duration {
        Duration::from_millis(u64::try_from(self.host.wall().0).unwrap_or_default())
    }

    /// Reads the response of the handler at `address`. No response changes a handler's binding.
    async fn read_response<B>(
        &self,
        address: &str,
        invocation: Invocation,
        response: Response<B>,
    ) -> Result<HandleResponse, InvokeError>
    where
        B: Body<Data = Bytes>,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let Invocation { namespace, handler, request, deadline, pauses } = invocation;
        let (head, body) = response.into_parts();
        let now = UNIX_EPOCH + self.unix_time();
        let retry_after = response::retry_after(&head.headers, now);
        // Source: the specification's §2.2. The rate limit is not a failure of this event.
        if let Some(delay) = retry_after.filter(|_| head.status == StatusCode::TOO_MANY_REQUESTS) {
            let reason = format!("{address} returned {}: paused for {} s (Retry-After)", head.status, delay.as_secs());
            pauses.start(&namespace, &handler, delay, &reason);
            return Err(InvokeError { sent: false, is_lost: false, reason });
        }
        // A webhook's 410 is about its URL, so the events wait. A service's is about one job, like any other failure.
        if head.status == StatusCode::GONE && is_webhook(&handler.service) {
            let reason = format!(
                "{address} returned 410 Gone: paused for {} s; repair the webhook, bind another, or run `weft handler unbind`",
                GONE_PAUSE.as_secs()
            );
            pauses.start(&namespace, &handler, GONE_PAUSE, &reason);
            return Err(InvokeError { sent: false, is_lost: false, reason });
        }
        let body = timeout_at(deadline, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
        let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes());
        // Otherwise nobody needs the body, and the status alone decides the outcome.
        if body.is_none() && head.status.is_success() && self.keeps_results(&request) {
            let reason = format!("the job has run, but its result from {address} is incomplete or over 256 KiB");
            return Ok(HandleResponse { verdict: Verdict::Park.into(), reason, ..HandleResponse::default() });
        }
        let body = body.unwrap_or_default();
        response::read(address, &handler.service, &head, body, retry_after)
    }

    async fn exchange(
        &self,
        url: &str,
        address: &str,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<Response<Incoming>, InvokeError> {
        // A URL may lead to a local address if one of its bindings was made by a caller who may choose one.
        let may_be_local = self.registry.state().groups_handled_by(url).any(|group| !group.denies_local_webhook);
        let client = if may_be_local { &self.client } else { &self.restricted_client };
        match timeout_at(deadline, client.request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(failure)) => {
                let why = failure.source().map_or_else(|| failure.to_string(), ToString::to_string);
                let sent = !failure.is_connect();
                Err(InvokeError { sent, is_lost: sent, reason: format!("{address}: {why}") })
            }
            Err(_) => Err(InvokeError {
                sent: true,
                is_lost: false,
                reason: format!("{address} did not respond before the timeout"),
            }),
        }
    }
}
