//! Events over HTTP: publishing, key lookups, observing by pages or server-sent events, polling consumers, and
//! WebSocket subscriptions.

mod accept;
mod consume;
mod documents;
mod event_ids;
mod keys;
mod observe;
pub(super) mod publish;
mod start;
#[cfg(test)]
mod tests;
mod websocket;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use weft_api::Problem;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::SharedConsumers;
use weft_net::budget::MemoryBudget;

pub(super) use start::LAST_EVENT_ID;

use super::body::{self, BufferedBody};
use super::page;

/// The state of the event routes. Cheap to clone.
#[derive(Clone)]
pub(super) struct EventsState {
    pub(super) sessions: SessionManager,
    pub(super) consumers: SharedConsumers,
    pub(super) documents: Arc<documents::DocumentCaches>,
    pub(super) memory: MemoryBudget,
    pub(super) body_bytes_max: u64,
    /// Cancelled when the node shuts down.
    pub(super) stop: CancellationToken,
}

impl EventsState {
    async fn read(&self, body: Body) -> Result<BufferedBody, Problem> {
        body::read(&self.memory, self.body_bytes_max, body).await
    }
}

/// Returns the routes for events.
pub(super) fn routes<S: Clone + Send + Sync + 'static>(events: EventsState) -> Router<S> {
    // axum would serve HEAD with the GET handler, which would consume events and discard them.
    let next = get(consume::next).post(consume::next).head(page::method_not_allowed);
    Router::new()
        .route("/v1/topics/{topic}/events", post(publish::publish).get(observe::observe))
        .route("/v1/topics/{topic}/keys/{key}", get(keys::get))
        .route("/v1/topics/{topic}/ws", get(websocket::observe))
        .route("/v1/topics/{topic}/groups/{group}/ws", get(websocket::consume))
        .route("/v1/topics/{topic}/groups/{group}/next", next)
        .route("/v1/topics/{topic}/groups/{group}/ack", post(consume::ack))
        .route("/v1/topics/{topic}/groups/{group}/nack", post(consume::nack))
        .route("/v1/topics/{topic}/groups/{group}/extend", post(consume::extend))
        .method_not_allowed_fallback(page::method_not_allowed)
        .with_state(events)
}

fn json_of(value: &Value) -> Response {
    json_body(value.to_string())
}

fn json_body(document: impl IntoResponse) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (headers, document).into_response()
}
