//! Handlers (push subscriptions). If a group is bound to a service or a webhook, each shard leader consumes on its behalf and
//! calls it.

mod call;
mod concurrency;
mod config;
mod health;
mod metrics;
mod outputs;
mod pacing;
mod pauses;
mod pending;
mod push;
mod suspects;
mod thrift;
mod timeouts;
mod token;
mod validation;
mod webhook;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weft_api::error;
use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, NodeId, PartitionId, ShardId, TopicId};
use weft_cluster_events::rejections;
use weft_cluster_registry::access::{self, GroupRequest, GroupUse, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::observed_access::AccessLedger;
use weft_host::{BoxFuture, Host, Tasks};
use weft_link::Links;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{
    FinishEvent, GroupRecord, HandlerRecord, HandlerStat, HandlerStats, HandlerStatsAnswer, RoutedOutput,
};
use weft_proto::v1::{
    Error, ErrorCode, FinishEventRequest, HandleResponse, OffsetRange, Permission, ReplyEvent, Verdict,
};

pub use call::{HandlerInvoker, mesh_invoker};
pub use config::HandlersConfig;
pub use metrics::HandlerMetrics;
pub use outputs::OutputRouter;
pub use webhook::{WebhookClient, roots};

use concurrency::ConcurrencyLimiter;
use health::{HandlerHealth, worse};
use outputs::{OutputRejection, RoutedResponse};
use pauses::WebhookPauses;
use push::{FinishRequest, PushTask};
use token::DeliveryToken;
use validation::WebhookValidations;

/// Total bytes of events that may be in handler calls or queued for them. Each group on each shard gets an equal share,
/// clamped to the two limits below.
const BYTES_MAX: i64 = 128 << 20;
const GROUP_BYTES_MIN: i64 = 64 << 10;
const GROUP_BYTES_MAX: i64 = 2 << 20;
/// Capacity of the queue of `FinishEvent` requests, per group and shard.
const FINISHES_MAX: usize = 256;
/// Timeout for a `FinishEvent` request.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
const FINISH_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for querying another node for its handlers' status.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a handler's result to the requester.
pub type ReplySender = Arc<dyn Fn(Caller, ReplyEvent) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>;

/// Runs the validation handshake with the webhook at a URL. The error describes why it failed.
pub type WebhookValidator = Arc<dyn Fn(String) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The dependencies of [`HandlerDispatcher::start`].
pub struct HandlerParts {
    /// The I/O abstraction.
    pub host: Arc<dyn Host>,
    /// Delivers the groups' events.
    pub forward: Forwarder,
    /// Calls handlers.
    pub invoke: HandlerInvoker,
    /// Validates webhooks before they receive events.
    pub validator: WebhookValidator,
    /// Sends replies to requesters.
    pub reply: ReplySender,
    /// Routes the outputs in handlers' responses.
    pub route: OutputRouter,
    /// The `[handlers]` settings.
    pub config: HandlersConfig,
}

struct DispatcherState {
    host: Arc<dyn Host>,
    forward: Forwarder,
    stopping: CancellationToken,
    interrupt_at: Arc<OnceLock<Instant>>,
    view: watch::Receiver<Arc<ClusterView>>,
    invoke: HandlerInvoker,
    validations: WebhookValidations,
    pauses: Arc<WebhookPauses>,
    limiter: ConcurrencyLimiter,
    reply: ReplySender,
    route: OutputRouter,
    /// This node's identity as the consumer.
    caller: Caller,
    /// The number of groups that this node pushes, counted once per shard.
    groups: AtomicUsize,
    metrics: HandlerMetrics,
}

impl DispatcherState {
    /// Returns the byte allowance of one group on one shard.
    fn allowance_bytes(&self) -> i64 {
        let groups = self.groups.load(Ordering::Relaxed).max(1) as i64;
        (BYTES_MAX / groups).clamp(GROUP_BYTES_MIN, GROUP_BYTES_MAX)
    }

    /// Returns a random number from 0 to 1, for retry jitter.
    fn jitter(&self) -> f64 {
        let mut byte = [0; 1];
        self.host.entropy(&mut byte);
        f64::from(byte[0]) / 255.0
    }
}

/// Describes one push task: a group and its handler, on one shard.
#[derive(Clone, Debug, PartialEq)]
struct PushSpec {
    topic: TopicId,
    /// The topic's first partition on the shard. The leader delivers from all of them, including those that are added later.
    first_partition: u32,
    group: GroupId,
    handler: HandlerRecord,
    namespace: String,
    topic_name: String,
    group_name: String,
}

struct RunningPush {
    spec: Arc<PushSpec>,
    stop: CancellationToken,
    finishes: mpsc::Sender<FinishRequest>,
    health: Arc<HandlerHealth>,
}

type Table = BTreeMap<(GroupId, ShardId), RunningPush>;

/// Runs the handlers of consumer groups on the shards that this node leads. Cheap to clone.
#[derive(Clone)]
pub struct HandlerDispatcher {
    /// For requests to other shard leaders.
    links: Links,
    /// Provides the shard leaders and the groups' handlers.
    view: watch::Receiver<Arc<ClusterView>>,
    running: Arc<Mutex<Table>>,
    /// Set by `start`.
    route: Arc<OnceLock<OutputRouter>>,
    /// Cancelled when the node stops.
    stopping: CancellationToken,
    /// When a stopping node gives up its running calls. Set before `stopping` is cancelled.
    interrupt_at: Arc<OnceLock<Instant>>,
    pushes: TaskTracker,
}

impl HandlerDispatcher {
    /// Creates a dispatcher, which is idle until [`HandlerDispatcher::start`].
    pub fn new(links: Links, view: watch::Receiver<Arc<ClusterView>>) -> HandlerDispatcher {
        HandlerDispatcher {
            links,
            view,
            running: Arc::default(),
            route: Arc::default(),
            stopping: CancellationToken::new(),
            interrupt_at: Arc::default(),
            pushes: TaskTracker::new(),
        }
    }

    /// Starts no further calls, because the node is stopping. Calls that still run shortly before `deadline` fail, which leaves
    /// time to tell their groups.
    pub fn stop(&self, deadline: Instant) {
        let margin = deadline.saturating_duration_since(Instant::now()) / 20;
        self.interrupt_at.get_or_init(|| deadline - margin);
        self.stopping.cancel();
        self.pushes.close();
    }

    /// After `stop`, waits until the running calls have ended and their results are committed, or until `deadline`. Returns the number
    /// of groups that still have calls.
    pub async fn finished(&self, deadline: Instant) -> u32 {
        let _ = tokio::time::timeout_at(deadline, self.pushes.wait()).await;
        u32::try_from(self.pushes.len()).unwrap_or(u32::MAX)
    }

    /// Starts pushing events until the node stops, and returns the metrics.
    pub fn start(&self, parts: HandlerParts, tasks: &Tasks) -> HandlerMetrics {
        let HandlerParts { host, forward, invoke, validator, reply, route, config } = parts;
        self.route.get_or_init(|| route.clone());
        let caller = Caller::node(&self.links.me().name);
        let metrics = HandlerMetrics::default();
        let shared = Arc::new(DispatcherState {
            host,
            forward,
            stopping: self.stopping.clone(),
            interrupt_at: self.interrupt_at.clone(),
            view: self.view.clone(),
            invoke,
            validations: WebhookValidations::new(validator),
            pauses: Arc::new(WebhookPauses::new(metrics.pauses.clone())),
            limiter: ConcurrencyLimiter::new(&config),
            reply,
            route,
            caller,
            groups: AtomicUsize::default(),
            metrics: metrics.clone(),
        });
        tasks.spawn("handlers", self.clone().follow(shared, tasks.clone()));
        metrics
    }

    /// Starts and stops push tasks as the view changes.
    async fn follow(self, shared: Arc<DispatcherState>, tasks: Tasks) {
        let mut view = shared.view.clone();
        loop {
            let now = view.borrow_and_update().clone();
            let mut wanted = wanted(&now);
            self.running.lock().retain(|key, running| {
                let stays = wanted.get(key).is_some_and(|spec| *spec == *running.spec) && !running.finishes.is_closed();
                if stays {
                    wanted.remove(key);
                } else {
                    running.stop.cancel();
                }
                stays
            });
            shared.groups.store(self.running.lock().len() + wanted.len(), Ordering::Relaxed);
            for (key, spec) in wanted {
                let (finishes, finishes_out) = mpsc::channel(FINISHES_MAX);
                let spec = Arc::new(spec);
                let stop = self.stopping.child_token();
                let health = Arc::new(HandlerHealth::new(spec.clone()));
                let push = PushTask {
                    shared: shared.clone(),
                    spec: spec.clone(),
                    health: health.clone(),
                    finishes: finishes_out,
                    stop: stop.clone(),
                    lost_calls: suspects::LostCalls::default(),
                };
                self.running.lock().insert(key, RunningPush { spec, stop, finishes, health });
                tasks.spawn("push to a handler", self.pushes.track_future(push.run()));
            }
            if !matches!(self.stopping.run_until_cancelled(view.changed()).await, Some(Ok(()))) {
                return self.running.lock().clear();
            }
        }
    }

    /// Returns the status of the handlers that this node pushes to.
    pub fn local_stats(&self) -> Vec<HandlerStat> {
        self.running.lock().iter().map(|((group, _), running)| running.health.stat(group.0)).collect()
    }

    /// Returns the worst status of each group's handler across the nodes that respond within 2 seconds.
    pub async fn stats(&self) -> BTreeMap<GroupId, HandlerStat> {
        let links = &self.links;
        let view = self.view.borrow().clone();
        // A node that does not take part in gossip leads no shards, so it pushes nothing.
        let pushes = |node: &NodeId| *node != view.me && view.usable(*node) && !view.registry.is_outside_gossip(*node);
        let others = view.members.keys().filter(|node| pushes(node));
        let requests = others.map(|node| async move {
            match links.control_request(*node, Request::HandlerStats(HandlerStats {}), STATS_TIMEOUT).await {
                Ok(Some(Response::HandlerStats(HandlerStatsAnswer { stats }))) => Some(stats),
                _ => None,
            }
        });
        let remote = join_all(requests).await.into_iter().flatten().flatten();
        let mut all = BTreeMap::new();
        for stat in self.local_stats().into_iter().chain(remote) {
            let group = GroupId(stat.group);
            let known = all.remove(&group).unwrap_or_default();
            all.insert(group, worse(known, stat));
        }
        all
    }

    /// Reports the result of an accepted event to the shard leader that delivered it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for an invalid token or verdict. `STALE_EPOCH` or `FAILED_PRECONDITION` if the event is no longer
    /// assigned to the handler. `NO_OWNER` if no leader responds before the timeout. `OUTCOME_UNKNOWN` if the commit is not
    /// confirmed. The errors of a publish for outputs, which `caller` publishes.
    pub async fn finish(
        &self,
        caller: &Caller,
        request: FinishEventRequest,
        ledger: &AccessLedger,
    ) -> Result<(), Error> {
        let DeliveryToken { partition, group, .. } = DeliveryToken::parse(&request.token)?;
        let response = check(&request)?;
        let namespace = {
            let view = self.view.borrow();
            let topic = view.registry.topic_by_id(partition.topic);
            let on = topic.map_or(Resource::Cluster, |topic| Resource::Topic(&topic.namespace, &topic.name));
            access::check(&view, caller, Permission::Subscribe, on)?;
            if let Some((topic, group)) = topic.zip(view.registry.group_by_id(group)) {
                access::check_group(&view, caller, GroupRequest::of(topic, group, GroupUse::Join))?;
            }
            ledger.record(&view, caller, Permission::Subscribe, on);
            topic.map(|topic| topic.namespace.clone()).unwrap_or_default()
        };
        let route = self.route.get().ok_or_else(|| error(ErrorCode::NotReady, "this node is starting"))?;
        match RoutedResponse::of(response, route, || caller.clone(), &namespace).await {
            Ok(RoutedResponse { response, outputs, .. }) => {
                let request = FinishEventRequest { response: Some(response), ..request };
                self.finish_at_leader(caller, request, outputs).await
            }
            Err(error) if OutputRejection::of(&error) == OutputRejection::Transient => {
                // Restart the ack deadline, so that a quota does not use up the event's deliveries while the caller retries.
                let accepted = HandleResponse { verdict: Verdict::Accepted.into(), ..HandleResponse::default() };
                let request = FinishEventRequest { response: Some(accepted), ..request };
                self.finish_at_leader(caller, request, Vec::new()).await.and(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    async fn finish_at_leader(
        &self,
        caller: &Caller,
        request: FinishEventRequest,
        outputs: Vec<RoutedOutput>,
    ) -> Result<(), Error> {
        let partition = DeliveryToken::parse(&request.token)?.partition;
        let until = Instant::now() + FINISH_TIMEOUT;
        loop {
            let (me, owner) = {
                let view = self.view.borrow();
                (view.me, view.owner_of(partition).map(|owner| owner.node))
            };
            let outcome = match owner {
                Some(owner) if owner == me => self.finish_here(caller, request.clone(), outputs.clone()).await,
                Some(owner) => self.finish_at(owner, caller, request.clone(), outputs.clone()).await,
                None => Err(rejections::no_owner(partition)),
            };
            match outcome {
                Err(error)
                    if matches!(error.code(), ErrorCode::NotOwner | ErrorCode::NoOwner)
                        && Instant::now() + FINISH_PAUSE < until =>
                {
                    tokio::time::sleep(FINISH_PAUSE).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Applies [`HandlerDispatcher::finish`] on the shard leader, after the outputs have been routed.
    ///
    /// # Errors
    /// As for `finish`, and `NOT_OWNER` if this node does not lead the shard.
    pub fn finish_here<'a>(
        &'a self,
        caller: &'a Caller,
        request: FinishEventRequest,
        outputs: Vec<RoutedOutput>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let DeliveryToken { partition, group, offset, epoch, dispatch } = DeliveryToken::parse(&request.token)?;
            let response = check(&request)?;
            tracing::trace!(%caller, %partition, offset, "settling an accepted event");
            let shard = self.view.borrow().shard_of(partition).ok_or_else(|| rejections::elsewhere(None))?;
            let finishes = self.running.lock().get(&(group, shard)).map(|running| running.finishes.clone());
            let finishes = finishes.ok_or_else(|| rejections::elsewhere(None))?;
            let (reply, outcome) = oneshot::channel();
            let range =
                OffsetRange { partition: partition.index, epoch: epoch.0, first: offset, last: offset, dispatch };
            let finish = FinishRequest { range, response, outputs, reply };
            finishes.send(finish).await.map_err(|_| rejections::elsewhere(None))?;
            let lost = || error(ErrorCode::OutcomeUnknown, "the shard leader was lost before the commit was confirmed");
            match tokio::time::timeout(FINISH_TIMEOUT, outcome).await {
                Ok(Ok(outcome)) => outcome,
                _ => Err(lost()),
            }
        })
    }

    async fn finish_at(
        &self,
        owner: NodeId,
        caller: &Caller,
        request: FinishEventRequest,
        outputs: Vec<RoutedOutput>,
    ) -> Result<(), Error> {
        let finish = FinishEvent { request: Some(request), caller: caller.to_wire(), outputs };
        match self.links.control_request(owner, Request::FinishEvent(finish), FINISH_TIMEOUT).await {
            Ok(Some(Response::Done(_))) => Ok(()),
            Ok(Some(Response::Error(error))) => Err(error),
            _ => Err(error(
                ErrorCode::OutcomeUnknown,
                "the shard leader did not respond; the result may or may not be committed",
            )),
        }
    }
}

/// Validates a `FinishEvent` request and returns the handler response in it.
fn check(request: &FinishEventRequest) -> Result<HandleResponse, Error> {
    let response = request.response.clone().unwrap_or_default();
    let invalid = |message: String| Err(error(ErrorCode::InvalidArgument, message));
    if response.verdict() == Verdict::Unspecified {
        return invalid(format!("verdict is {}; use 1 (handled) to 5 (publish)", response.verdict));
    }
    if response.result.is_some() {
        return invalid(
            "result cannot be set when finishing an accepted event; send the reply with Events.Reply".into(),
        );
    }
    Ok(response)
}

/// Returns the push tasks that this node should run according to `view`.
fn wanted(view: &ClusterView) -> BTreeMap<(GroupId, ShardId), PushSpec> {
    let mut wanted = BTreeMap::<_, PushSpec>::new();
    for (GroupRecord { id, topic, name, .. }, handler) in view.registry.handled_groups() {
        let group = GroupId(*id);
        let topic = TopicId(*topic);
        let Some(record) = view.registry.topic_by_id(topic) else { continue };
        for index in 0..record.partitions {
            let partition = PartitionId { topic, index };
            let here = view
                .shard_of(partition)
                .filter(|shard| view.owner_of_shard(*shard).is_some_and(|owner| owner.node == view.me));
            let Some(shard) = here else { continue };
            wanted.entry((group, shard)).or_insert_with(|| PushSpec {
                topic,
                first_partition: index,
                group,
                handler: handler.clone(),
                namespace: record.namespace.clone(),
                topic_name: record.name.clone(),
                group_name: name.clone(),
            });
        }
    }
    wanted
}

#[cfg(test)]
mod tests;
