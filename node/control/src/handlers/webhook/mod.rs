//! Webhook handlers. Each event is posted to a URL as a CloudEvent, and the response status is its result.
//!
//! Source: CloudEvents, HTTP 1.1 Web Hooks for Event Delivery, 1.0.

mod connection;
mod request;
mod response;
#[cfg(test)]
mod tests;

use std::error::Error as _;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioTimer;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_registry::registry::{self, Webhook};
use weft_host::{Host, Tasks};
use weft_net::endpoint::TaskSpawner;
use weft_net::http1::{DEFAULT_IDLE_TIMEOUT, RESPONSE_HEADERS_MAX};
use weft_proto::internal::v1::BindHandler;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::HandleResponse;
use weft_registry::RegistryHandle;

use super::call::{Invocation, InvokeError};
use super::token::DeliveryToken;
use super::{HandlersConfig, WebhookValidator};
use connection::Connector;
pub use connection::roots;

/// Timeout for the validation handshake.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for unbinding a webhook that returned 410.
const UNBIND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response body. A longer one is not used as a result.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// The HTTP client for webhooks. Cheap to clone.
#[derive(Clone)]
pub struct WebhookClient {
    client: Client<Connector, Full<Bytes>>,
    host: Arc<dyn Host>,
    origin: Arc<str>,
    registry: RegistryHandle,
    /// This node's identity, for unbinding webhooks that return 410.
    caller: Caller,
}

impl WebhookClient {
    /// Creates a client. It uses `registry` and `caller` to unbind webhooks that return 410.
    pub fn new(
        host: Arc<dyn Host>,
        registry: RegistryHandle,
        caller: Caller,
        config: &HandlersConfig,
        tasks: &Tasks,
    ) -> WebhookClient {
        let client = Client::builder(TaskSpawner(tasks.clone(), "connection to a webhook"))
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(DEFAULT_IDLE_TIMEOUT)
            .http1_max_headers(RESPONSE_HEADERS_MAX)
            .pool_max_idle_per_host(config.calls_max as usize)
            .build(Connector::new(host.clone(), config));
        WebhookClient { client, host, origin: config.webhook_origin.as_str().into(), registry, caller }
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
        let answer = self.exchange(&address, request, Instant::now() + VALIDATION_TIMEOUT).await;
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

    /// Posts the invocation's event as part of `trace`. A webhook that returns 410 is unbound from its group.
    ///
    /// # Errors
    /// The webhook did not respond, or returned a failure status.
    pub(super) async fn handle(&self, invocation: Invocation, trace: &Trace) -> Result<HandleResponse, InvokeError> {
        let Invocation { handler, request, deadline, pauses, .. } = invocation;
        let failed = |reason: String| InvokeError { sent: true, reason };
        let Webhook { address, .. } = Webhook::read(&handler.service).map_err(|wrong| failed(wrong.to_string()))?;
        let post = request::post(&handler, &request, trace, &self.origin).map_err(failed)?;
        let (head, body) = self.exchange(&address, post, deadline).await?.into_parts();
        let now = UNIX_EPOCH + Duration::from_millis(u64::try_from(self.host.wall().0).unwrap_or_default());
        let retry_after = response::retry_after(&head.headers, now);
        // Source: the specification's §2.2. The rate limit is not a failure of this event.
        if let Some(delay) = retry_after.filter(|_| head.status == StatusCode::TOO_MANY_REQUESTS) {
            let reason = format!("{address} returned {}: paused for {} s (Retry-After)", head.status, delay.as_secs());
            pauses.start(&handler.service, delay, &reason);
            return Err(InvokeError { sent: false, reason });
        }
        // A body that is too long or times out is dropped. The status alone still decides the outcome.
        let body = timeout_at(deadline, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
        let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
        if head.status != StatusCode::GONE {
            return response::read(&address, &head, body, retry_after);
        }
        let topic = request.events.first().and_then(|pushed| DeliveryToken::parse(&pushed.token).ok());
        let topic = topic.map_or(0, |token| token.partition.topic.0);
        let group = request.group.clone();
        let bind = BindHandler { topic, group: request.group, handler: None, instead_of: Some(handler) };
        let command = registry::command(Command::BindHandler(bind));
        if let Err(error) = self.registry.propose(&self.caller, command, UNBIND_TIMEOUT).await {
            // The next delivery gets 410 again, and retries the unbinding.
            tracing::debug!(address, group, error = error.message, "cannot unbind a webhook that returned 410");
        }
        // The event stays in its group, and no failure is counted.
        Err(InvokeError {
            sent: false,
            reason: format!("{address} is gone (410): unbinding the webhook from its consumer group"),
        })
    }

    async fn exchange(
        &self,
        address: &str,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<Response<Incoming>, InvokeError> {
        match timeout_at(deadline, self.client.request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(failure)) => {
                let why = failure.source().map_or_else(|| failure.to_string(), ToString::to_string);
                Err(InvokeError { sent: !failure.is_connect(), reason: format!("{address}: {why}") })
            }
            Err(_) => Err(InvokeError { sent: true, reason: format!("{address} did not respond before the timeout") }),
        }
    }
}
