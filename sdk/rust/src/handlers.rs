//! Handlers (push subscriptions): services and webhooks that Weft calls with a consumer group's events.
//!
//! A handler program serves [`EventHandler`], usually built from a function with [`service`], and registers itself as a
//! service instance. Once a group is bound to that service, nodes push events to it and treat each response as an ack
//! or nack.
//!
//! # Examples
//!
//! ```no_run
//! # async fn example(client: weft_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use weft_sdk::handlers::{Binding, HandleResponse, PushedEvent, handled, park, service};
//!
//! async fn bill(pushed: PushedEvent) -> HandleResponse {
//!     match pushed.event {
//!         Some(order) if !order.data.is_empty() => handled(),
//!         _ => park("the order is empty"),
//!     }
//! }
//!
//! let address: std::net::SocketAddr = "127.0.0.1:50051".parse()?;
//! let serving = tonic::transport::Server::builder().add_service(service(bill)).serve(address);
//! let server = tokio::spawn(serving);
//!
//! // The instance stays registered until this value is dropped.
//! let _registration = client.services().instance("shop.Billing", &address.to_string()).register().await?;
//! client.handlers().bind("orders", "billing", "shop.Billing/HandleBatch", Binding::default()).await?;
//! server.await??;
//! # Ok(())
//! # }
//! ```

use std::future::Future;
use std::time::Duration;

use futures::future::join_all;
use tonic::{Request, Response, Status};
use weft_batch::service_and_method;
use weft_proto::v1::handlers_client::HandlersClient;
use weft_proto::v1::{BindHandlerRequest, FinishEventRequest, ListHandlersRequest, UnbindHandlerRequest};

pub use weft_proto::v1::event_handler_server::{EventHandler, EventHandlerServer};
pub use weft_proto::v1::{
    HandleBatchRequest, HandleBatchResponse, HandleRequest, HandleResponse, Handler, HandlerState, PushedEvent, Verdict,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;
use crate::subscriber::StartAt;

/// Manages the handlers in the client's namespace. Created by [`Client::handlers`].
#[derive(Clone)]
pub struct Handlers {
    client: Client,
    skip_handshake: bool,
}

/// Options for [`Handlers::bind`].
#[derive(Clone, Debug, Default)]
pub struct Binding {
    /// The initial position of a new group: `Earliest` (the default) or `Now`.
    pub start: Option<StartAt>,
    /// The group's filter. If empty, an existing group keeps its filter and a new group receives all events.
    pub filter: String,
    /// Sends webhook requests in CloudEvents structured mode (`application/cloudevents+json`) instead of binary mode,
    /// which has the data in the body and the attributes in headers.
    pub structured: bool,
}

impl Handlers {
    pub(crate) fn new(client: Client) -> Handlers {
        Handlers { client, skip_handshake: false }
    }

    /// Sets whether the webhooks that this value binds get events without the CloudEvents handshake. Only a cluster
    /// administrator may bind such a webhook.
    #[must_use]
    pub fn skip_handshake(self, skip_handshake: bool) -> Handlers {
        Handlers { skip_handshake, ..self }
    }

    /// Pushes a group's events to a handler, replacing any previous one.
    ///
    /// `handler` is `SERVICE/Handle` or `SERVICE/HandleBatch` for a gRPC service, `thrift:NAME/handle` for a Thrift
    /// service, `http:NAME/PATH` for an HTTP service, or the URL of a webhook. The group is created if it does not
    /// exist. The handler does not have to be running yet: events wait until it is. A webhook or an HTTP service takes
    /// over the group's [secrets](Handlers::bind_signed).
    ///
    /// # Errors
    ///
    /// - `Invalid` or `InvalidArgument` if `handler` or `binding` is invalid.
    /// - `UnknownTopic` if the topic does not exist.
    pub async fn bind(&self, topic: &str, group: &str, handler: &str, binding: Binding) -> Result<Handler, Error> {
        self.bind_signed(topic, group, handler, binding, Vec::new()).await
    }

    /// Like [`bind`](Handlers::bind), and signs the requests to a webhook or an HTTP service as Standard Webhooks
    /// specifies.
    ///
    /// A secret is `whsec_` and 24 to 64 random bytes in Base64. Pass one, or two during a rotation; each request then
    /// has both signatures. With none, the group keeps its secrets. They cannot be read back.
    ///
    /// # Errors
    ///
    /// As for `bind`.
    pub async fn bind_signed(
        &self,
        topic: &str,
        group: &str,
        handler: &str,
        binding: Binding,
        secrets: Vec<String>,
    ) -> Result<Handler, Error> {
        let (service, method) = service_and_method(handler).ok_or_else(|| {
            Error::invalid(format!(
                "{handler:?} is not a handler: use SERVICE/Handle, SERVICE/HandleBatch, http:NAME/PATH or https://host/path"
            ))
        })?;
        let start = match binding.start {
            None | Some(StartAt::Earliest) => weft_proto::v1::StartAt::Earliest,
            Some(StartAt::Now) => weft_proto::v1::StartAt::Now,
            Some(_) => return Err(Error::invalid("a group must start at the earliest event or now")),
        };
        let request = BindHandlerRequest {
            topic: topic.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            group: group.to_owned(),
            service: service.to_owned(),
            method: method.to_owned(),
            start: start.into(),
            filter: binding.filter,
            structured: binding.structured,
            secrets,
            skip_handshake: self.skip_handshake,
        };
        self.client
            .rpc("bind a handler", request, |channel, request| async move {
                HandlersClient::new(channel).bind_handler(request).await
            })
            .await
    }

    /// Stops pushing a group's events. The group keeps its position.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn unbind(&self, topic: &str, group: &str) -> Result<(), Error> {
        let topic = topic.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let group = group.to_owned();
        let request = UnbindHandlerRequest { topic, namespace, group };
        self.client
            .rpc("unbind a handler", request, |channel, request| async move {
                HandlersClient::new(channel).unbind_handler(request).await
            })
            .await?;
        Ok(())
    }

    /// Lists the handlers of one topic, or of all topics with `None`, with their state.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn list(&self, topic: Option<&str>) -> Result<Vec<Handler>, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let topic = topic.unwrap_or_default().to_owned();
        let response = self
            .client
            .rpc(
                "list handlers",
                ListHandlersRequest { namespace, topic, ..Default::default() },
                |channel, request| async move {
                    HandlersClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_handlers(request).await
                },
            )
            .await?;
        Ok(response.handlers)
    }

    /// Reports the result of an event for which the handler returned [`accepted`].
    ///
    /// `token` is the `token` of the [`PushedEvent`].
    ///
    /// # Errors
    ///
    /// `StaleEpoch` or `FailedPrecondition` if the handler no longer holds the event, which is then redelivered.
    pub async fn finish(&self, token: &str, response: HandleResponse) -> Result<(), Error> {
        let request = FinishEventRequest { token: token.to_owned(), response: Some(response) };
        self.client
            .rpc("finish an event", request, |channel, request| async move {
                HandlersClient::new(channel).finish_event(request).await
            })
            .await?;
        Ok(())
    }
}

/// Returns a response that acks the event.
pub fn handled() -> HandleResponse {
    HandleResponse { verdict: Verdict::Handled.into(), ..HandleResponse::default() }
}

/// Returns a response that acks the event, and publishes `outputs` exactly once if that ack takes effect.
///
/// They are published as the identity `handler:NAMESPACE/TOPIC`. If one is rejected, the event is retried.
pub fn publish(outputs: impl IntoIterator<Item = crate::Output>) -> HandleResponse {
    let outputs: Vec<_> = outputs.into_iter().collect();
    let verdict = if outputs.is_empty() { Verdict::Handled } else { Verdict::Publish };
    HandleResponse { verdict: verdict.into(), outputs, ..HandleResponse::default() }
}

/// Returns a response that nacks the event, so that it is redelivered after the delay, at most 49 days. Zero selects the group's
/// backoff.
pub fn retry(after: Duration) -> HandleResponse {
    let delay_ms = u32::try_from(after.as_millis()).unwrap_or(u32::MAX);
    HandleResponse { verdict: Verdict::Retry.into(), delay_ms, ..HandleResponse::default() }
}

/// Like [`retry`], without using an attempt.
pub fn postpone(delay: Duration) -> HandleResponse {
    HandleResponse { postpone: true, ..retry(delay) }
}

/// Returns a response that moves the event to the group's dead-letter topic.
pub fn park(reason: impl Into<String>) -> HandleResponse {
    HandleResponse { verdict: Verdict::Park.into(), reason: reason.into(), ..HandleResponse::default() }
}

/// Returns a response that defers the result. Report it with [`Handlers::finish`] within the group's ack deadline.
pub fn accepted() -> HandleResponse {
    HandleResponse { verdict: Verdict::Accepted.into(), ..HandleResponse::default() }
}

/// Creates a gRPC [`EventHandler`] service from a function that handles one event.
///
/// The events of a batch are handled concurrently. This preserves key order, because they have different keys unless
/// the group's order is `None`. The [module documentation](crate::handlers) has an example.
pub fn service<F, R>(handle: F) -> EventHandlerServer<Each<F>>
where
    F: Fn(PushedEvent) -> R + Send + Sync + 'static,
    R: Future<Output = HandleResponse> + Send + 'static,
{
    EventHandlerServer::new(Each(handle))
}

/// An [`EventHandler`] that calls a function for each event. Created by [`service`].
pub struct Each<F>(F);

#[tonic::async_trait]
impl<F, R> EventHandler for Each<F>
where
    F: Fn(PushedEvent) -> R + Send + Sync + 'static,
    R: Future<Output = HandleResponse> + Send + 'static,
{
    async fn handle(&self, request: Request<HandleRequest>) -> Result<Response<HandleResponse>, Status> {
        let event = request.into_inner().event.ok_or_else(|| Status::invalid_argument("there is no event"))?;
        Ok(Response::new((self.0)(event).await))
    }

    async fn handle_batch(
        &self,
        request: Request<HandleBatchRequest>,
    ) -> Result<Response<HandleBatchResponse>, Status> {
        let responses = join_all(request.into_inner().events.into_iter().map(&self.0)).await;
        Ok(Response::new(HandleBatchResponse { responses }))
    }
}
