//! The service mesh: load balancing, retries and connection pools for gRPC, Thrift and HTTP calls.
//!
//! The client's node selects an instance and retries the call if that is safe (P8). It reaches the instance over a pooled
//! connection if it is the home node or has a direct path. Otherwise it uses the link to the home node, which never forwards the call
//! again. gRPC and HTTP bodies are opaque and are streamed with backpressure. Thrift messages are buffered whole and
//! translated if necessary.
//!
//! [`CallRouter`] holds the state that all protocols share. Frontends call a [`CallProxy`] for their [`Protocol`],
//! which is implemented by [`Http2Pool`], [`Http1Pool`] and [`ThriftPool`].
//!
//! # Layers
//!
//! Each directory imports only from those before it: `call`, `stats`, `pool`, `checks`, `balance`, `forward`, `proxy`, `protocols`.
//! The files at the top hold the state, settings and metrics that all of them share.
//!
//! # Tasks
//!
//! A call is a future on the frontend's task, and dropping it cancels the call. Calls to owned services, mirrored calls
//! and each HTTP/2 connection to an instance have their own tasks. Periodic tasks sweep the load-balancing pools and
//! drain the statistics.
//!
//! # Invariants
//!
//! - Every error states accurately whether the call may have reached the instance. Retry decisions depend on that.
//! - A call that may have run is retried only if it is idempotent.
//! - Data that has been received but not yet read is bounded by each call's window and by `calls.unread_bytes_max`.

mod balance;
mod call;
mod checks;
mod config;
mod forward;
mod metrics;
mod pool;
mod protocols;
mod proxy;
mod stats;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use weft_auth::AuditLog;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_cluster_routing::shared_limits::SharedLimits;
use weft_common::rng;
use weft_host::instants::interval;
use weft_host::{FairShares, Host, Tasks};
use weft_link::Links;
use weft_net::budget::MemoryBudget;
use weft_net::endpoint::Dialer;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Error, ErrorCode};
use weft_telemetry::decisions::DecisionLog;
use weft_telemetry::{GaugeGuard, Telemetry, Tracer};

use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

pub use call::CallSpec;
pub use call::body::{BodyPart, BodySink, BodySource, CallClient};
pub use call::failure::CallError;
pub use call::in_place::pin_in_place;
pub use call::protocol::{Fields, Head, Protocol};
pub use call::run_limits::RunLimits;
pub use call::trusted::{Fence, TrustedHeaders, is_trusted_header};
pub use checks::commit_index::CommitIndexSource;
pub use checks::network_rules::NetworkRules;
pub use config::{CallsConfig, DirectCalls};
pub use forward::ownership::{HeldSlots, MethodKindQuery, OwnershipMetrics};
pub use metrics::MeshMetrics;
pub use protocols::http1::bodies::{HttpBodySource, HttpResponseSink, PendingResponse, start_response};
#[cfg(any(test, feature = "testing"))]
pub use protocols::http1::testing as http1_testing;
pub use protocols::http1::trusted::{remove_origin_headers, remove_trusted_headers};
pub use protocols::http1::{Http1Pool, HttpRequest, TIMEOUT as HTTP_TIMEOUT, strip_hop_by_hop};
pub use protocols::http2::pool::Http2Pool;
pub use protocols::http2::unary::UnaryError;
pub use protocols::tcp::{TcpCaller, TcpConnection, TcpPath};
pub use protocols::thrift::{SessionCall, ThriftClientInfo, ThriftPool, ThriftRequest, ThriftResponse, ThriftSession};
pub use proxy::buffered::BufferedResponse;
pub use proxy::pushback::parse_retry_after;
#[cfg(any(test, feature = "testing"))]
pub use stats::ServiceLabel;
pub use stats::{CallStats, TapSession};

use balance::balancer::BalancerPools;
use balance::sampling::IntervalSampler;
use checks::commit_index::CommitIndexFetcher;
use forward::remote::Continuations;
use stats::StatsParts;

/// Interval between sweeps for idle connections and changed instances. It is short enough to notice an unhealthy
/// instance before it recovers.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// The dependencies of [`CallRouter::new`].
pub struct MeshParts {
    /// The I/O abstraction.
    pub host: Arc<dyn Host>,
    /// Spawns the mesh's tasks.
    pub tasks: Tasks,
    /// Connections to other nodes.
    pub links: Links,
    /// Opens connections to instances.
    pub dialer: Dialer,
    /// The current members, services and instances.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// Fetches the registry's commit index.
    pub newest: CommitIndexSource,
    /// The `[calls]` settings.
    pub config: CallsConfig,
    /// Maximum size of a Thrift message in bytes (`thrift.message_bytes_max`).
    pub thrift_bytes_max: u64,
    /// The label limit and the tracer.
    pub telemetry: Telemetry,
    /// Called when a connection to a local instance cannot be opened or fails. Must not block.
    pub failed: OnFailed,
    /// Records a sample of calls for `weft why`.
    pub decisions: DecisionLog,
    /// Records denied calls.
    pub audit: AuditLog,
    /// This node's shares of the rate limits and namespace quotas.
    pub limits: Arc<SharedLimits>,
    /// Limits which callers reach which instances, in addition to roles.
    pub network_rules: Option<Arc<dyn NetworkRules>>,
}

/// A callback that reports an unreachable instance and the reason.
pub type OnFailed = Arc<dyn Fn(InstanceId, &str) + Send + Sync>;

/// Proxies calls of one protocol. Cheap to clone.
pub struct CallProxy<P: Protocol> {
    router: Arc<CallRouter>,
    /// The connection pools of the instances whose home is this node.
    pools: Arc<Mutex<BTreeMap<InstanceId, Arc<P>>>>,
    direct: Arc<balance::direct::DirectState<P>>,
}

/// The load-balancing state and limits that all protocols share.
pub struct CallRouter {
    me: NodeId,
    audit: AuditLog,
    limits: Arc<SharedLimits>,
    network_rules: Option<Arc<dyn NetworkRules>>,
    shared: Arc<PoolContext>,
    tracer: Tracer,
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    commit_index: CommitIndexFetcher,
    balancer_pools: BalancerPools,
    stats: CallStats,
    continuations: Continuations,
    slots: Arc<HeldSlots>,
    method_kinds: forward::ownership::MethodKinds,
    decisions: DecisionLog,
    /// Samples failed calls for the decision log.
    failures: IntervalSampler,
    rng: AtomicU64,
    /// The number of calls that wait for the registry or for an instance.
    waiting: AtomicUsize,
    /// Whether forwarded calls are rejected, because this node is about to close its links.
    is_stopping: AtomicBool,
    /// The TCP connections that this node relays, by workload.
    tcp_shares: FairShares,
    /// Limits the mirrored calls in flight.
    mirror_permits: Arc<Semaphore>,
    host: Arc<dyn Host>,
    started: Instant,
}

/// The dependencies and limits that all connection pools share.
#[derive(Clone)]
pub struct PoolContext {
    /// Whether the pools' limits are loans. A call that exceeds one is rejected at once, so that it waits at the home node.
    is_borrower: bool,
    dialer: Dialer,
    tasks: Tasks,
    config: CallsConfig,
    /// `thrift.message_bytes_max`.
    thrift_bytes_max: u64,
    metrics: MeshMetrics,
    /// The memory budget for call data that its receiver has not read (`calls.unread_bytes_max`).
    unread: MemoryBudget,
    /// Limits the connections to instances (`calls.connections_total_max`).
    connection_permits: Arc<Semaphore>,
    failed: OnFailed,
    view: watch::Receiver<Arc<ClusterView>>,
}

impl CallRouter {
    /// Creates a router without statistics.
    pub fn new(parts: MeshParts) -> Arc<CallRouter> {
        let stats = CallStats::start(StatsParts {
            host: parts.host.clone(),
            tasks: parts.tasks.clone(),
            links: parts.links.clone(),
            view: parts.view.clone(),
            decisions: parts.decisions.clone(),
            label_sets_max: parts.telemetry.label_sets_max,
            learns_routes: parts.config.learn_routes,
            ledger: parts.audit.ledger().clone(),
        });
        let MeshParts {
            host,
            tasks,
            links,
            dialer,
            view,
            newest,
            config,
            thrift_bytes_max,
            telemetry,
            failed,
            decisions,
            audit,
            limits,
            network_rules,
        } = parts;
        let metrics = MeshMetrics::new(telemetry.label_sets_max);
        let rng = AtomicU64::new(host.random_id());
        let balancer_pools = BalancerPools::new(config.clone(), metrics.clone(), stats.clone());
        let unread = MemoryBudget::new(config.unread_bytes_max.as_u64(), metrics.unread_bytes.clone())
            .named("calls.unread_bytes_max");
        let connection_permits = Arc::new(Semaphore::new(config.connections_total_max as usize));
        let shared = Arc::new(PoolContext {
            is_borrower: false,
            dialer,
            tasks: tasks.clone(),
            config,
            thrift_bytes_max,
            metrics,
            unread,
            connection_permits,
            failed,
            view: view.clone(),
        });
        Arc::new(CallRouter {
            me: links.me().id,
            slots: HeldSlots::new(links.me().id, links.me().start),
            method_kinds: forward::ownership::MethodKinds::default(),
            audit,
            limits,
            network_rules,
            shared,
            tracer: telemetry.tracer,
            links,
            view,
            commit_index: CommitIndexFetcher::new(newest),
            balancer_pools,
            stats,
            continuations: Continuations::default(),
            decisions,
            failures: IntervalSampler::default(),
            rng,
            waiting: AtomicUsize::new(0),
            is_stopping: AtomicBool::new(false),
            tcp_shares: FairShares::default(),
            mirror_permits: Arc::new(Semaphore::new(proxy::mirror::MIRRORS_MAX)),
            host: host.clone(),
            started: Instant::now(),
        })
    }

    /// Counts a call as waiting until the guard is dropped. Returns `None` if `calls.waiting_max` calls are already
    /// waiting.
    fn enter_wait_queue(&self) -> Option<WaitingCall<'_>> {
        self.enter_wait_queue_leaving(0)
    }

    /// Like `enter_wait_queue`, but only if `spare` more calls could wait after this one.
    fn enter_wait_queue_leaving(&self, spare: usize) -> Option<WaitingCall<'_>> {
        let counted = GaugeGuard::new(&self.shared.metrics.waiting);
        let line = WaitingCall { waiting: &self.waiting, _counted: counted };
        (self.waiting.fetch_add(1, Ordering::Relaxed) + spare < self.shared.config.waiting_max).then_some(line)
    }

    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn random(&self) -> u64 {
        rng::mix(self.rng.fetch_add(rng::STEP, Ordering::Relaxed))
    }
}

impl<P: Protocol> Clone for CallProxy<P> {
    fn clone(&self) -> Self {
        CallProxy { router: self.router.clone(), pools: self.pools.clone(), direct: self.direct.clone() }
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Creates a proxy, and starts the task that closes its idle connections.
    pub fn start(router: Arc<CallRouter>) -> CallProxy<P> {
        let tasks = router.shared.tasks.clone();
        let direct = Arc::new(balance::direct::DirectState::new(&router.shared));
        let calls = CallProxy { router, pools: Arc::default(), direct };
        if let Some(protocol) = P::DIRECT {
            tasks.spawn("calls loans", calls.clone().renew_loans(protocol));
        }
        tasks.spawn("calls sweep", calls.clone().sweep());
        calls
    }

    /// Returns the current view. Holding it blocks the next one.
    pub fn view(&self) -> watch::Ref<'_, Arc<ClusterView>> {
        self.router.view.borrow()
    }

    /// Repeats a lookup after catching up with the registry, in case a service was just registered through another node.
    ///
    /// # Errors
    /// `NOT_READY` if nothing matches and the registry's leader does not respond. `OVERLOADED` if too many calls are waiting.
    pub async fn find_newest<T>(&self, find: impl Fn(&ClusterView) -> Option<T>) -> Result<Option<T>, Error> {
        let is_newest = self.router.catch_up(None).await?;
        match find(&self.view()) {
            None if !is_newest => {
                let message =
                    "this node knows no service that matches the request, and the registry's leader is not responding";
                Err(weft_api::error(ErrorCode::NotReady, message))
            }
            found => Ok(found),
        }
    }

    /// Returns the call statistics, which all protocols share.
    pub fn stats(&self) -> &CallStats {
        &self.router.stats
    }

    /// Returns the slots of owned services that this node holds, in all protocols.
    pub fn held_slots(&self) -> &Arc<HeldSlots> {
        &self.router.slots
    }

    /// Returns an unpredictable number.
    pub fn random_id(&self) -> u64 {
        self.router.host.random_id()
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &MeshMetrics {
        &self.router.shared.metrics
    }

    /// Returns the number of single-frame calls whose response may still arrive on its own stream.
    #[cfg(any(test, feature = "testing"))]
    pub fn continuing(&self) -> usize {
        self.router.continuations.count()
    }

    /// Returns the field path to a call's key in its arguments, if the service defines one, and whether that key
    /// must be used, as for an owned service. See `Service::key_fields`.
    pub fn key_fields(&self, call: &CallSpec<'_>) -> Option<(Vec<i16>, bool)> {
        let view = self.router.view.borrow();
        let service = route::service(&view, call.namespace, call.service).ok()?;
        Some((service.key_fields(call.service, call.method)?, service.is_owned()))
    }

    /// Returns the deadline of a call that starts now without one of its own, if its method or service has a timeout.
    pub fn default_deadline(&self, namespace: &str, target: &CallTarget<'_>) -> Option<Instant> {
        let view = self.router.view.borrow();
        let service = route::service(&view, namespace, target.service).ok()?;
        let timeout_ms = service.call_policy(target).timeout_ms().unwrap_or(service.record().timeout_ms);
        (timeout_ms > 0).then(|| Instant::now() + Duration::from_millis(timeout_ms.into()))
    }

    /// Closes idle connections and drops the state of removed services and instances, until the node stops.
    async fn sweep(self) {
        let mut sweeps = interval(SWEEP_EVERY);
        loop {
            sweeps.tick().await;
            let view = self.router.view.borrow().clone();
            self.router.balancer_pools.sweep(&view, self.router.now_us());
            self.sweep_direct(&view);
            let mut pools = self.pools.lock();
            pools.retain(|id, pool| {
                view.registry.instance(*id).is_some_and(|it| NodeId(it.home) == view.me || pool.has_detected_state())
            });
            for (id, pool) in pools.iter() {
                pool.sweep(
                    view.registry
                        .instance(*id)
                        .is_none_or(|instance| weft_cluster_routing::route::is_in_service(instance)),
                );
            }
        }
    }

    /// Returns the pool of a local instance. Creates a new one if there is none or the instance's settings have
    /// changed.
    fn pool(&self, instance: &InstanceRecord) -> Arc<P> {
        let id = InstanceId(instance.id);
        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get(&id).filter(|pool| pool.matches_record(instance)) {
            return pool.clone();
        }
        let pool = P::new(instance, self.router.shared.clone());
        pools.insert(id, pool.clone());
        pool
    }
}

/// Counts a call towards `calls.waiting_max` until it is dropped.
struct WaitingCall<'a> {
    waiting: &'a AtomicUsize,
    _counted: GaugeGuard<&'a Gauge>,
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
