//! The HTTP frontend: the JSON API, events, files, and the proxy for users' HTTP services.
//!
//! [`router`] serves all non-gRPC requests on the client port from an [`HttpState`]. A request goes to the first of
//! these that matches:
//!
//! 1. `proxy`, if a user's HTTP service claims its host and path.
//! 2. `events` or `files`, which call the broker directly. Events are read as pages, as server-sent events, by polling
//!    or over WebSocket.
//! 3. `api`, which turns JSON and gRPC-Web into in-process gRPC requests, so that they share the gRPC API's validation
//!    and errors.
//!
//! Connections and their limits belong to `weft-listener`, which stores the `Caller` in each request's extensions.
//! Handlers run on the client workers, and can be cancelled at any `await` if the client disconnects.
//!
//! Buffered request bodies and event responses count against `api.memory_max`, and a request that does not fit gets
//! 429. Files and proxied bodies are streamed. Weft's own errors are problem details (`weft_api::Problem`). `cors`
//! protects Weft's own routes from cross-origin browser requests, but not users' services.

mod api;
mod body;
mod cors;
mod events;
mod files;
mod page;
mod proxy;
mod request;

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use tokio_util::sync::CancellationToken;
use weft_api::reflection::{DescriptorCache, GrpcChannel};
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::{SharedConsumers, SubscriptionOpener};
use weft_durable::DurableCalls;
use weft_files::FileStore;
use weft_host::Tasks;
use weft_mesh::{CallProxy, Http1Pool};
use weft_net::budget::MemoryBudget;

use events::EventsState;
use files::FilesState;
pub use proxy::HttpRouter;

/// The backends and limits that HTTP handlers use. Cheap to clone.
#[derive(Clone)]
pub struct HttpState {
    pub sessions: SessionManager,
    /// Serves in-process gRPC requests.
    pub grpc: GrpcChannel,
    /// The descriptors of users' gRPC services.
    pub descriptors: DescriptorCache,
    /// The proxy for users' HTTP services.
    pub calls: CallProxy<Http1Pool>,
    /// Serves idempotency keys and queued calls.
    pub durable: DurableCalls,
    /// Runs subscriptions.
    pub tasks: Tasks,
    /// The budget for buffered request bodies: `api.memory_max`.
    pub memory: MemoryBudget,
    /// Maximum size of a buffered request body: `api.message_bytes_max`.
    pub body_bytes_max: u64,
    /// Cancelled when the node shuts down.
    pub stop: CancellationToken,
}

impl HttpState {
    /// Reads a whole body into memory.
    ///
    /// # Errors
    /// Returns 413 above `api.message_bytes_max`, 429 without free memory, 408 on a timeout, and 400 for a malformed body.
    pub async fn read_body(&self, body: axum::body::Body) -> Result<body::BufferedBody, weft_api::Problem> {
        body::read(&self.memory, self.body_bytes_max, body).await
    }

    fn events(&self) -> EventsState {
        let opener = SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() };
        EventsState {
            sessions: self.sessions.clone(),
            consumers: SharedConsumers::new(opener, self.stop.clone()),
            documents: Arc::default(),
            memory: self.memory.clone(),
            body_bytes_max: self.body_bytes_max,
            stop: self.stop.clone(),
        }
    }

    fn transfers(&self) -> FilesState {
        let opener = SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() };
        FilesState { files: FileStore::new(opener), memory: self.memory.clone() }
    }
}

/// A router for JSON calls to users' gRPC services only, for other parts of the node that make such calls.
pub fn call_router<S: Clone + Send + Sync + 'static>(state: HttpState) -> Router<S> {
    Router::new().route("/v1/call/{service}/{method}", post(api::call)).with_state(state)
}

/// The router for all HTTP requests. Users' HTTP services take precedence over Weft's own paths, and unmatched requests get problem
/// details. `origins` is `api.cors_origins`.
pub fn router(state: HttpState, origins: &[String]) -> HttpRouter {
    let proxy =
        proxy::Proxy { calls: state.calls.clone(), durable: Some(state.durable.clone()), tasks: state.tasks.clone() };
    let files = files::routes(state.transfers(), origins);
    let routes = Router::new()
        .route("/", get(page::index))
        .route("/v1/openapi.json", get(api::openapi))
        .route("/v1/calls/{id}/response", get(api::queued::response))
        .merge(events::routes(state.events()))
        .merge(call_router(state.clone()))
        .fallback(api::fallback)
        .method_not_allowed_fallback(page::method_not_allowed)
        .with_state(state);
    // Proxied requests bypass the CORS guard, because each service sets its own CORS policy.
    proxy.in_front_of(cors::guard(routes, origins).merge(files))
}
