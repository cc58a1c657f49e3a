//! Forwards packed batches to their shard leader and deliveries back from it, following the leader through failovers.

mod attempt;
mod backup;
mod buffered;
mod compact;
mod config;
mod deliver;
mod fanout;
mod frames;
mod handled;
mod kafka_groups;
mod keys;
mod mailbox;
mod metrics;
mod moved_ids;
mod observers;
mod peer_requests;
mod pending;
mod publish;
mod read;
mod read_query;
mod retention_holds;
mod ring;

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use weft_cluster_registry::view::ClusterView;
use weft_host::{Host, Tasks};
use weft_link::Links;
use weft_shard::ShardManager;
use weft_telemetry::Tracer;

pub(crate) use attempt::AppendOptions;
pub(crate) use compact::check_standard_table;
pub use config::ForwardConfig;
pub use deliver::{ConsumerOptions, DeliverySpec, DeliveryStreams, allowance_cost, end_of};
pub use metrics::ForwardMetrics;
pub use publish::BatchPublisher;
pub use read_query::ReadSource;
pub use weft_shard::{READ_BYTES_MAX, TransactionClient};

use fanout::SharedFeeds;
use frames::FrameQueue;
use kafka_groups::CoordinatorWindows;

/// Routes requests to shard leaders. Cheap to clone.
#[derive(Clone)]
pub struct Forwarder {
    inner: Arc<Inner>,
}

struct Inner {
    shards: ShardManager,
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    config: ForwardConfig,
    metrics: ForwardMetrics,
    host: Arc<dyn Host>,
    tasks: Tasks,
    /// Limits the queries for HANDLED results that are in flight to other nodes.
    handled_queries: Semaphore,
    shared_feeds: SharedFeeds,
    follower_observers: deliver::FollowerObservers,
    frames: FrameQueue,
    coordinator_windows: CoordinatorWindows,
}

impl Forwarder {
    /// Describes the background work that keeps failing on any node.
    pub fn stalls(&self) -> Vec<String> {
        self.inner.shards.stalls().problems()
    }

    /// Returns the tracker to which this node's background work reports its failures.
    pub fn stall_tracker(&self) -> &weft_shard::StallTracker {
        self.inner.shards.stalls()
    }

    /// Creates a forwarder that looks up shard leaders in `view`.
    pub fn new(
        shards: ShardManager,
        links: Links,
        view: watch::Receiver<Arc<ClusterView>>,
        config: ForwardConfig,
        host: Arc<dyn Host>,
        tasks: Tasks,
    ) -> Forwarder {
        let metrics = ForwardMetrics::default();
        let shared_feeds = SharedFeeds::default();
        let handled_queries = Semaphore::new(handled::QUERIES_MAX);
        let frames = FrameQueue::start(links.clone(), view.clone(), metrics.frames.clone(), &tasks);
        let coordinator_windows = CoordinatorWindows::default();
        let inner = Inner {
            shards,
            links,
            view,
            config,
            metrics,
            host,
            tasks,
            handled_queries,
            shared_feeds,
            follower_observers: Default::default(),
            frames,
            coordinator_windows,
        };
        let forwarder = Forwarder { inner: Arc::new(inner) };
        let queries = forwarder.inner.shards.hold_queries();
        forwarder.inner.tasks.spawn("retention holds", forwarder.clone().serve_hold_queries(queries));
        forwarder
    }

    /// Returns the handle for the operations of Kafka transactions.
    pub fn transactions(&self) -> TransactionClient {
        self.inner.shards.transactions()
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &ForwardMetrics {
        &self.inner.metrics
    }

    /// Returns the tracer for event spans.
    pub fn tracer(&self) -> &Tracer {
        self.inner.shards.tracer()
    }

    /// Returns this node's current view of the cluster.
    pub fn view(&self) -> Arc<ClusterView> {
        self.inner.view.borrow().clone()
    }

    /// Returns a random number from 0 to 1, for retry jitter.
    fn jitter(&self) -> f64 {
        let mut byte = [0; 1];
        self.inner.host.entropy(&mut byte);
        f64::from(byte[0]) / 255.0
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
