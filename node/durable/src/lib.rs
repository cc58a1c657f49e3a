//! Durable calls: idempotency keys and queued calls, for services that contain no Weft code.
//!
//! The crate joins the mesh, which makes calls, with the broker, which stores them. Each key has one record in a compacted topic of
//! its service (`store`). A node claims the key, makes the call, and replaces its claim with the response (`claim`). `keyed` does so
//! for a client that waits. `queue` stores a request in a second topic instead, and `worker` makes its call later.
//! `weft_cluster_routing::durable` decides every change of a record.
//!
//! # Tasks
//!
//! Each call runs in its own task, so that it ends and is recorded even if its client leaves. Shutdown waits for these tasks. The node
//! that leads a queue's first partition runs its only consumer.
//!
//! # Invariants
//!
//! - A response is returned only after it is committed, unless it means that the call did not run.
//! - A call whose key cannot be read or claimed is rejected, and never made unprotected.
//! - No call starts during a planned switch, which waits for the running ones before it stops writes.
//! - A queued request is acked only after its call's final record is committed, which keeps the calls of one key in order.

mod attempt;
mod call_id;
mod claim;
mod delivery;
mod failed;
mod fingerprint;
mod headers;
mod identity;
mod keyed;
mod lookup;
mod metrics;
mod pacing;
mod plan;
mod queue;
mod report;
mod request;
mod store;
mod submission;
mod waiting;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_auth::{AuditLog, Authenticator};
use weft_broker::forward::Forwarder;
use weft_broker::sessions::SessionManager;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::limits::{CALL_REQUESTS_BYTES_MAX, CALL_RESPONSES_BYTES_MAX};
use weft_cluster_registry::view::ClusterView;
use weft_common::Backoff;
use weft_host::{Host, Tasks};
use weft_mesh::{CallProxy, Http1Pool, Http2Pool, ThriftPool};
use weft_net::budget::MemoryBudget;
use weft_proto::v1::WriteMode;
use weft_registry::RegistryHandle;

pub use call_id::CALL_ID_PREFIX;
pub use headers::{AsyncPreference, IDEMPOTENCY_KEY, PREFER, REPLAYED, may_be_durable};
pub use keyed::send_response;
pub use metrics::DurableMetrics;
pub use plan::CallPlan;
pub use report::CallReport;

/// The dependencies of [`DurableCalls::start`].
pub struct DurableParts {
    /// The I/O abstraction.
    pub host: Arc<dyn Host>,
    /// Runs calls and queue consumers.
    pub tasks: Tasks,
    /// Provides the services and their policies.
    pub registry: RegistryHandle,
    /// Stores keys and queued requests.
    pub sessions: SessionManager,
    /// Reports blocked queues.
    pub forward: Forwarder,
    /// Verifies the tokens of services that identify callers by a claim.
    pub access: Authenticator,
    /// Records redrives.
    pub audit: AuditLog,
    /// Calls gRPC services.
    pub grpc: CallProxy<Http2Pool>,
    /// Calls HTTP services.
    pub http: CallProxy<Http1Pool>,
    /// Calls Thrift services.
    pub thrift: CallProxy<ThriftPool>,
    /// This node's identity, under which it uses the topics.
    pub caller: Caller,
    /// Cancelled when the node begins to shut down. It then starts no more queued calls.
    pub draining: CancellationToken,
}

/// Serves keyed and queued calls for all frontends of a node. Cheap to clone.
#[derive(Clone)]
pub struct DurableCalls(Arc<DurableState>);

struct DurableState {
    parts: DurableParts,
    view: watch::Receiver<Arc<ClusterView>>,
    metrics: DurableMetrics,
    requests: MemoryBudget,
    responses: MemoryBudget,
    large_responses: Semaphore,
    large_writes: Semaphore,
    /// Each claim holds a receiver, so that shutdown can wait for it.
    open: watch::Sender<()>,
}

/// Whether a planned switch has restricted writes, so that the response of a new call might not be stored.
fn is_switching(view: &ClusterView) -> bool {
    view.registry.write_mode().mode() >= WriteMode::Draining || view.registry.redirect().is_some()
}

impl DurableCalls {
    /// Starts to work on the queues that this node leads.
    pub fn start(parts: DurableParts) -> DurableCalls {
        let metrics = DurableMetrics::default();
        let budget = |bytes_max, limit| MemoryBudget::new(bytes_max, metrics.bytes.clone()).named(limit);
        let durable = DurableCalls(Arc::new(DurableState {
            view: parts.registry.view(),
            requests: budget(CALL_REQUESTS_BYTES_MAX, request::REQUESTS_LIMIT),
            responses: budget(CALL_RESPONSES_BYTES_MAX, attempt::RESPONSES_LIMIT),
            large_responses: Semaphore::new(attempt::LARGE_RESPONSES_MAX),
            large_writes: Semaphore::new(claim::LARGE_WRITES_MAX),
            open: watch::Sender::new(()),
            parts,
            metrics,
        }));
        durable.0.parts.tasks.spawn("call queues", durable.clone().follow_queues());
        durable
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &DurableMetrics {
        &self.0.metrics
    }

    /// Waits until the calls that this node has claimed are recorded. Returns how many are left at `deadline`.
    pub async fn finished(&self, deadline: Instant) -> u32 {
        let _ = timeout_at(deadline, self.0.open.closed()).await;
        u32::try_from(self.0.open.receiver_count()).unwrap_or(u32::MAX)
    }

    fn view(&self) -> Arc<ClusterView> {
        self.0.view.borrow().clone()
    }

    /// Sleeps before the next of `tries` tries, and counts it.
    async fn pause(&self, backoff: Backoff, tries: &mut u32) {
        sleep(self.next_pause(backoff, tries)).await;
    }

    fn next_pause(&self, backoff: Backoff, tries: &mut u32) -> Duration {
        let roll = f64::from(self.0.parts.host.random_id() as u8) / 255.0;
        *tries = tries.saturating_add(1);
        backoff.pause(*tries - 1, roll)
    }
}
