//! The shared state and the per-request context that request handlers receive.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_auth::{Authenticator, PasswordVerifier};
use weft_broker::forward::Forwarder;
use weft_broker::sessions::SessionManager;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::view::ClusterView;
use weft_control::metadata::kafka_groups::KafkaGroupAdmin;
use weft_control::metadata::topics::TopicAdmin;
use weft_host::{Host, Tasks};
use weft_net::budget::MemoryBudget;

use crate::KafkaConfig;
use crate::codecs::ClientCodecs;
use crate::fetch::{ConversionCache, ReadAhead};
use crate::metrics::KafkaMetrics;
use crate::transactions::ConnectionBinding;

/// The components of the node that serve Kafka requests.
#[derive(Clone)]
pub struct KafkaBackends {
    /// This node's name.
    pub node_name: String,
    pub view: watch::Receiver<Arc<ClusterView>>,
    pub sessions: SessionManager,
    pub forward: Forwarder,
    pub topics: TopicAdmin,
    pub groups: KafkaGroupAdmin,
    pub access: Authenticator,
    pub host: Arc<dyn Host>,
    /// Runs tasks on the client workers.
    pub tasks: Tasks,
    /// The budget for client connections, which the gRPC and HTTP frontends share (`api.memory_max`).
    pub memory: MemoryBudget,
}

/// State that all connections share.
pub(crate) struct Frontend {
    pub(crate) backends: KafkaBackends,
    pub(crate) config: KafkaConfig,
    pub(crate) metrics: KafkaMetrics,
    pub(crate) conversions: ConversionCache,
    pub(crate) passwords: PasswordVerifier,
    /// Cancelled at shutdown. Long polls return early.
    pub(crate) stop: CancellationToken,
}

/// The context of one request of an authenticated client.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) caller: Caller,
    /// Never empty.
    pub(crate) namespace: Arc<str>,
    pub(crate) client_id: Arc<str>,
    pub(crate) codecs: ClientCodecs,
    /// The request's API version.
    pub(crate) version: i16,
    /// The `host:port` of the load balancer that the client connected through. If set, it is the only broker.
    pub(crate) load_balancer: Option<Arc<str>>,
    pub(crate) binding: Arc<ConnectionBinding>,
    pub(crate) read_ahead: Arc<ReadAhead>,
    /// The client needs [`crate::epoch_reminders`].
    pub(crate) forgets_epochs: bool,
    /// See [`crate::fetch::survives_redirects`].
    pub(crate) survives_redirects: bool,
}

impl RequestContext {
    /// Returns this node's current view of the cluster.
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.frontend.backends.view.borrow().clone()
    }
}
