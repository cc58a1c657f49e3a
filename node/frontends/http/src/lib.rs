//! The door for everything that speaks HTTP: one router for all requests on the client port that are no gRPC.
//!
//! Connections, their limits and their memory are the port's. Each request has its `Caller` in the extensions.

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
use weft_broker::files::FileStore;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::{SharedConsumers, SubscriptionOpener};
use weft_host::Tasks;
use weft_mesh::{CallProxy, Http1Pool};
use weft_net::budget::MemoryBudget;

use events::Events;
use files::Transfers;

pub use api::JsonApi;

/// What requests are translated to. Cheap to clone.
#[derive(Clone)]
pub struct HttpState {
    pub sessions: SessionManager,
    /// Answers gRPC requests within this node.
    pub grpc: GrpcChannel,
    /// What users' services say of themselves.
    pub described: DescriptorCache,
    /// Requests to users' HTTP services.
    pub calls: CallProxy<Http1Pool>,
    /// The JSON API's table.
    pub api: Arc<JsonApi>,
    /// Where subscriptions run.
    pub tasks: Tasks,
    /// What bodies that are read whole take: `api.memory_max`.
    pub memory: MemoryBudget,
    /// The largest of them: `api.message_bytes_max`.
    pub body_bytes_max: u64,
    /// The node leaves.
    pub stop: CancellationToken,
}

impl HttpState {
    /// Reads a body to its end.
    ///
    /// # Errors
    /// 413 beyond `api.message_bytes_max`, 429 without memory, 408 when nothing more comes, 400 for a body that is broken.
    pub async fn read(&self, body: axum::body::Body) -> Result<body::BufferedBody, weft_api::Problem> {
        body::read(&self.memory, self.body_bytes_max, body).await
    }

    fn events(&self) -> Events {
        let opener = SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() };
        Events {
            sessions: self.sessions.clone(),
            consumers: SharedConsumers::new(opener, self.stop.clone()),
            memory: self.memory.clone(),
            body_bytes_max: self.body_bytes_max,
            stop: self.stop.clone(),
        }
    }

    fn transfers(&self) -> Transfers {
        let opener = SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() };
        Transfers { files: FileStore::new(opener), memory: self.memory.clone() }
    }
}

/// Calls of users' gRPC services with JSON, and nothing else: for rooms of this node that make some as its clients do.
pub fn calling<S: Clone + Send + Sync + 'static>(state: HttpState) -> Router<S> {
    Router::new().route("/v1/call/{service}/{method}", post(api::call)).with_state(state)
}

/// All that is served, users' HTTP services before Weft's own paths. What nothing serves gets problem details. `origins`: whose pages may use it (`api.cors_origins`).
pub fn router(state: HttpState, origins: &[String]) -> Router {
    let proxy = proxy::Proxy { calls: state.calls.clone(), tasks: state.tasks.clone() };
    let routes = Router::new()
        .route("/", get(page::show))
        .route("/v1/openapi.json", get(api::openapi))
        .merge(events::routes(state.events()))
        .merge(files::routes(state.transfers()))
        .merge(calling(state.clone()))
        .fallback(api::other)
        .method_not_allowed_fallback(page::other_method)
        .with_state(state);
    // Which pages may use a service is its own to say.
    proxy.in_front_of(cors::guard(routes, origins))
}
