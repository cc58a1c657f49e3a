//! Protocol-independent client sessions: publishes with batching, a byte budget and receipts; observers and consumers with credit and
//! acks. A frontend translates between its protocol's frames and those of `weft.v1`, and passes them to a session.

pub mod budget;
mod config;
mod continued_acks;
mod declared;
mod decompress;
mod feed;
mod formats;
mod handled;
mod keys;
mod last_events;
mod metrics;
mod observe;
mod observer_names;
mod outputs;
mod packing;
mod pipeline;
mod plain_events;
pub mod polled;
mod publish;
mod publisher;
mod quota;
mod records;
mod request;
mod schemas;
mod storage_quota;
mod subscribe;
mod subscription;
mod subscription_watch;
#[cfg(test)]
mod tests;
mod traces;
mod validation;

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::sync::mpsc::Sender;
use tokio_util::sync::CancellationToken;
use weft_api::ProtocolError;
use weft_api::checks;
use weft_auth::AuditLog;
use weft_batch::{COMPRESSIONS, Compression};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::{GroupRequest, GroupUse, Resource, publisher_identity};
use weft_cluster_registry::health::isolation_error;
use weft_cluster_registry::registry::owned_producer_name;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::shared_limits::SharedLimits;
use weft_host::{BoxFuture, Host, Stage};
use weft_proto::internal::v1::{self as internal, TopicRecord, registry_command, registry_outcome};
use weft_proto::v1::{
    Error, ErrorCode, OpenProducerResponse, Permission, PublishRequest, PublishResponse, PublishStreamRequest,
    PublishStreamResponse, ReplyEvent, RequestEvent, RequestReplies, SubscribeRequest, SubscribeResponse,
};
use weft_registry::RegistryHandle;
use weft_telemetry::GaugeGuard;

pub use config::EventsConfig;
pub use metrics::SessionMetrics;
pub use outputs::PreparedAcks;
pub use pipeline::{BatchMemory, BatchPipeline, PendingReceipt, PipelinedBatch};
pub use request::ReplyInboxes;

use budget::ByteBudget;
use decompress::PlainBatches;

use crate::forward::Forwarder;

/// Maximum number of responses that a frontend buffers on one stream.
pub const RESPONSES_WAITING_MAX: usize = 4;

/// How long a client may take to send a stream's first frame.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens sessions for all frontends of a node. Cheap to clone.
#[derive(Clone)]
pub struct SessionManager {
    pub(crate) inner: Arc<Inner>,
    /// Whether to compress packed batches even if `events.compression` is off.
    is_compressing: bool,
}

pub(crate) struct Inner {
    pub(crate) forward: Forwarder,
    pub(crate) registry: RegistryHandle,
    pub(crate) config: EventsConfig,
    pub(crate) metrics: SessionMetrics,
    pub(crate) host: Arc<dyn Host>,
    /// Cancelled when the node shuts down, which ends streams gracefully.
    pub(crate) stop: CancellationToken,
    /// Tracks the consumers that clients share, which outlive the listeners.
    shared_consumers: tokio_util::task::TaskTracker,
    pub(crate) budget: ByteBudget,
    inboxes: ReplyInboxes,
    audit: AuditLog,
    /// This node's shares of the namespace quotas.
    limits: Arc<SharedLimits>,
    names: Arc<observer_names::ObserverNames>,
    schemas: schemas::Schemas,
    plain: PlainBatches,
    idle_producers: pipeline::IdleProducers,
    /// Each observer's feed holds a clone, so the reference count gives the number of observers.
    observers: Arc<()>,
    /// The round-robin counter that picks the partition for keyless events of unary publishes.
    round_robin: std::sync::atomic::AtomicU32,
}

impl SessionManager {
    /// Creates the manager. Once `stop` is cancelled, streams finish their accepted requests and end with `NOT_READY`, so clients
    /// reconnect to another node. Denied requests are recorded in `audit`.
    pub fn new(
        forward: Forwarder,
        registry: RegistryHandle,
        config: EventsConfig,
        host: Arc<dyn Host>,
        inboxes: ReplyInboxes,
        stop: CancellationToken,
        audit: AuditLog,
    ) -> SessionManager {
        let budget = ByteBudget::new(usize::try_from(config.publish_bytes_max.as_u64()).unwrap_or(usize::MAX));
        let metrics = SessionMetrics { reply_bytes: inboxes.bytes(), ..SessionMetrics::default() };
        let round_robin = Default::default();
        let names = Arc::default();
        let schemas = schemas::Schemas::default();
        let plain = PlainBatches::new(forward.metrics().observer_bytes.clone());
        SessionManager {
            is_compressing: false,
            inner: Arc::new(Inner {
                forward,
                registry,
                config,
                metrics,
                host,
                stop,
                shared_consumers: Default::default(),
                budget,
                inboxes,
                audit,
                limits: Arc::default(),
                names,
                schemas,
                plain,
                idle_producers: pipeline::IdleProducers::default(),
                observers: Arc::default(),
                round_robin,
            }),
        }
    }

    /// Returns the forwarder, which reaches the shard leaders.
    pub fn forwarder(&self) -> &Forwarder {
        &self.inner.forward
    }

    /// Returns the handle of the cluster's metadata.
    pub fn registry(&self) -> &RegistryHandle {
        &self.inner.registry
    }

    /// Returns the settings.
    pub fn config(&self) -> &EventsConfig {
        &self.inner.config
    }

    /// Returns the source of time and random numbers.
    pub fn host(&self) -> &Arc<dyn Host> {
        &self.inner.host
    }

    /// Returns the token that is cancelled when the node shuts down.
    pub fn stop_token(&self) -> &CancellationToken {
        &self.inner.stop
    }

    /// Returns the memory budget of unacknowledged publishes.
    pub fn budget(&self) -> &ByteBudget {
        &self.inner.budget
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &SessionMetrics {
        &self.inner.metrics
    }

    /// Returns this node's shares of the cluster-wide limits. The mesh must use the same ones, because a connection counts toward
    /// one quota whether it publishes or calls.
    pub fn limits(&self) -> &Arc<SharedLimits> {
        &self.inner.limits
    }

    /// Returns the error that ends streams at shutdown.
    pub fn shutdown_error(&self) -> Error {
        weft_api::error(ErrorCode::NotReady, "this node is shutting down; reconnect to another node")
    }

    /// Resolves with the error for a publish stream once the node shuts down or is isolated, or the cluster redirects its clients.
    async fn unavailable(&self) -> Error {
        let mut views = self.inner.registry.view();
        let is_unavailable = |view: &Arc<ClusterView>| view.health.is_isolated || view.registry.redirect().is_some();
        tokio::select! {
            biased;
            () = self.inner.stop.cancelled() => self.shutdown_error(),
            Ok(view) = views.wait_for(is_unavailable) => {
                view.registry.check_not_redirected().err().unwrap_or_else(isolation_error)
            }
        }
    }

    /// Authorizes a caller for a topic. On success, counts its connection against the topic's namespace, unless it is already counted.
    ///
    /// # Errors
    ///
    /// The errors of `access::check` and `quota::connect`.
    pub fn check(&self, caller: &Caller, wants: Permission, on: Resource<'_>) -> Result<(), Error> {
        self.inner.audit.check(&self.inner.forward.view(), caller, wants, on)?;
        match on {
            Resource::Topic(namespace, _) if caller.via.is_new() => self.connect(caller, namespace),
            _ => Ok(()),
        }
    }

    /// Authorizes a caller that may subscribe to the topic for one of its groups. A group that this node does not know is checked as a
    /// new one.
    fn check_group(&self, caller: &Caller, namespace: &str, topic: &str, name: &str) -> Result<(), Error> {
        let view = self.inner.forward.view();
        let record = view.registry.topic(namespace, topic);
        let request = match record.and_then(|record| Some((record, view.registry.group(TopicId(record.id), name)?))) {
            Some((record, group)) => GroupRequest::of(record, group, GroupUse::Join),
            None => GroupRequest::to_create(Resource::Topic(namespace, topic), name),
        };
        self.inner.audit.check_group(&view, caller, request)
    }

    /// Resolves with the error once the caller loses the permission.
    async fn access_revoked(&self, caller: &Caller, wants: Permission, on: Resource<'_>) -> Error {
        let mut view = self.inner.registry.view();
        loop {
            if let Err(refusal) = self.check(caller, wants, on) {
                return refusal;
            }
            if view.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Looks up a topic by name. Queries the registry if this node does not know it, because it may be new.
    ///
    /// Every publish, subscription and lookup begins here, so this is where an isolated node returns `NOT_READY`.
    pub async fn topic(&self, namespace: &str, name: &str) -> Result<TopicRecord, Error> {
        checks::topic(namespace, name)?;
        let view = self.inner.forward.view();
        view.check_not_isolated()?;
        if let Some(topic) = view.registry.topic(namespace, name) {
            return Ok(topic.clone());
        }
        self.inner.registry.check_caught_up()?;
        let registry = self.inner.registry.read(self.inner.config.open_timeout).await?;
        let unknown = || weft_api::error(ErrorCode::UnknownTopic, format!("there is no topic named {name:?}"));
        registry.topic(namespace, name).cloned().ok_or_else(unknown)
    }

    /// Runs a registry command of `caller` and returns its outcome.
    pub async fn propose(
        &self,
        caller: &Caller,
        command: registry_command::Command,
    ) -> Result<registry_outcome::Outcome, Error> {
        let command = weft_cluster_registry::registry::command(command);
        let outcome = self.inner.registry.propose(caller, command, self.inner.config.open_timeout).await?;
        match outcome.outcome {
            Some(registry_outcome::Outcome::Error(error)) => Err(error),
            Some(outcome) => Ok(outcome),
            None => Err(weft_api::error(ErrorCode::Internal, "the registry returned an empty result")),
        }
    }

    fn needs_ids_alone(&self, topic: &TopicRecord) -> bool {
        self.inner.forward.view().registry.needs_ids_alone(topic)
    }

    /// Returns the compression for batches that this node packs.
    fn compression(&self) -> Compression {
        match self.inner.config.compression.into() {
            Compression::None if self.is_compressing => Compression::Lz4,
            configured => configured,
        }
    }

    /// Returns a manager whose sessions compress the batches that they pack, for a client that asks for compression.
    pub fn compressing(&self) -> SessionManager {
        SessionManager { inner: self.inner.clone(), is_compressing: true }
    }

    /// Publishes events and waits for a receipt or an error for each.
    ///
    /// # Errors
    ///
    /// An error means that no event of the request was accepted.
    pub fn publish(
        &self,
        caller: Caller,
        request: PublishRequest,
        timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<PublishResponse, Error>> {
        Box::pin(async move {
            self.inner.metrics.publishes.inc();
            Stage::Session.of(publish::publish(self, caller, request, timeout)).await
        })
    }

    /// Publishes a request event and waits for replies.
    ///
    /// # Errors
    ///
    /// `NO_RESPONDER`, `DEADLINE` or a publish error.
    pub fn request(&self, caller: Caller, request: RequestEvent) -> BoxFuture<'_, Result<RequestReplies, Error>> {
        Box::pin(async move {
            self.inner.metrics.requests.inc();
            request::request(self, caller, request).await
        })
    }

    /// Delivers a reply to its requester on any node.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the requester no longer waits.
    pub fn reply<'a>(&'a self, caller: &'a Caller, reply: ReplyEvent) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move { request::reply(self, caller, reply).await })
    }

    /// Serves a publish stream until the client ends it and all results are sent, or until `responses` is closed.
    ///
    /// # Errors
    ///
    /// Returns the error with which to end the client's stream.
    pub async fn publish_stream<E: ProtocolError>(
        &self,
        caller: Caller,
        requests: impl Stream<Item = Result<PublishStreamRequest, E>> + Send + Unpin,
        responses: &Sender<Result<PublishStreamResponse, E>>,
    ) -> Result<(), E> {
        let _counted = GaugeGuard::new(&self.inner.metrics.publish_streams);
        Stage::Session.of(publisher::serve(self, caller, requests, responses)).await
    }

    /// Serves an observer or a group consumer until either side ends the stream.
    ///
    /// # Errors
    ///
    /// Returns the error with which to end the client's stream.
    pub async fn subscribe<E: ProtocolError>(
        &self,
        caller: Caller,
        requests: impl Stream<Item = Result<SubscribeRequest, E>> + Send + Unpin,
        responses: &Sender<Result<SubscribeResponse, E>>,
    ) -> Result<(), E> {
        self.subscribe_prepared(caller, requests, None, responses).await
    }

    /// Like [`SessionManager::subscribe`], for a client on this node that has further requests.
    async fn subscribe_prepared<E: ProtocolError>(
        &self,
        caller: Caller,
        requests: impl Stream<Item = Result<SubscribeRequest, E>> + Send + Unpin,
        prepared: Option<subscribe::LocalChannel>,
        responses: &Sender<Result<SubscribeResponse, E>>,
    ) -> Result<(), E> {
        let _counted = GaugeGuard::new(&self.inner.metrics.subscriptions);
        Stage::Session.of(subscribe::serve(self, caller, (requests, prepared), responses)).await
    }

    /// Waits until the consumers that clients share have left their groups after the node's stop signal, or until `deadline`.
    pub async fn finished(&self, deadline: tokio::time::Instant) {
        self.inner.shared_consumers.close();
        let _ = tokio::time::timeout_at(deadline, self.inner.shared_consumers.wait()).await;
    }

    /// Opens an idempotent producer's session. `name` identifies a returning producer and may be empty.
    ///
    /// # Errors
    ///
    /// Fails if the registry does not respond or the name is invalid.
    pub fn open_producer<'a>(
        &'a self,
        caller: &'a Caller,
        name: String,
    ) -> BoxFuture<'a, Result<OpenProducerResponse, Error>> {
        Box::pin(async move {
            if !name.is_empty() {
                checks::name("producer", &name)?;
            }
            self.inner.registry.check_caught_up()?;
            let view = self.inner.forward.view();
            view.check_not_isolated()?;
            view.registry.check_not_redirected()?;
            self.check(caller, Permission::Publish, Resource::Anything)?;
            let name = match publisher_identity(&view, caller) {
                Some(principal) if !name.is_empty() => owned_producer_name(&name, principal),
                _ => name,
            };
            let command = registry_command::Command::OpenProducer(internal::OpenProducer { name });
            match self.propose(caller, command).await? {
                registry_outcome::Outcome::Producer(producer) => {
                    let compressions = COMPRESSIONS.map(i32::from).to_vec();
                    let batches_ids = view.registry.supports(weft_cluster_base::Feature::BatchedIds);
                    Ok(OpenProducerResponse {
                        producer_id: producer.id,
                        producer_epoch: producer.epoch,
                        compressions,
                        batches_ids,
                    })
                }
                _ => Err(weft_api::error(ErrorCode::Internal, "the registry returned a result that is not a producer")),
            }
        })
    }
}

/// Waits for the first frame of a client's stream. Returns `None` if the stream ends without one.
///
/// # Errors
/// The stream's error, or `INVALID_ARGUMENT` on timeout.
async fn first_frame<T, E: ProtocolError>(
    requests: &mut (impl Stream<Item = Result<T, E>> + Unpin),
) -> Result<Option<T>, E> {
    let first = tokio::time::timeout(FIRST_FRAME_TIMEOUT, requests.next()).await.map_err(|_| {
        let message =
            format!("no `open` frame arrived within {FIRST_FRAME_TIMEOUT:?}; send it as the first frame of the stream");
        E::from_api_error(weft_api::error(ErrorCode::InvalidArgument, message))
    })?;
    first.transpose()
}

/// Puts the topic's name into an `UNKNOWN_TOPIC` error. A shard leader knows only the ID of a deleted topic, and
/// clients only its name.
pub fn with_topic_name(error: Error, topic: &str) -> Error {
    match error.code() {
        ErrorCode::UnknownTopic => Error { message: format!("topic {topic} was deleted"), ..error },
        _ => error,
    }
}
