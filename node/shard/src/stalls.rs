//! Makes background work that keeps failing visible: in the log, in a metric, and in the cluster status of every node.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use weft_cluster_base::ids::NodeId;
use weft_cluster_events::stalls::Stalls;
use weft_cluster_registry::view::ClusterView;
use weft_host::Tasks;
use weft_link::Links;
use weft_proto::internal::v1::StallNotice;
use weft_proto::internal::v1::control_request::Request;

/// The time between two announcements while work is stalled. A healthy node sends none.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// Tracks the stalls of this node and its peers. Cheap to clone.
#[derive(Clone, Default)]
pub struct StallTracker {
    stalls: Arc<Mutex<Stalls>>,
    failure: Arc<Notify>,
}

impl StallTracker {
    /// Creates a tracker whose task runs until shutdown.
    pub(super) fn start(links: Links, view: watch::Receiver<Arc<ClusterView>>, gauge: Gauge, tasks: &Tasks) -> Self {
        let tracker = StallTracker::default();
        tasks.spawn("stall notices", tracker.clone().announce(links, view, gauge));
        tracker
    }

    /// Reports a failure that will be retried within seconds. `subject` is a plural, such as "delayed events of shard 3".
    pub fn failed(&self, subject: &str, reason: &str) {
        let has_lasted = self.stalls.lock().failed(Instant::now().into_std(), subject, reason);
        match has_lasted {
            true => tracing::warn!(reason, "{subject} are blocked; retrying"),
            false => tracing::debug!(reason, "{subject} are delayed; retrying"),
        }
        self.failure.notify_one();
    }

    /// Reports that the work has succeeded.
    pub fn recovered(&self, subject: &str) {
        self.stalls.lock().recovered(subject);
    }

    /// Records a peer's notice.
    pub fn announced(&self, peer: NodeId, notice: &StallNotice) {
        self.stalls.lock().announced(Instant::now().into_std(), peer, &notice.problems);
    }

    /// Describes the stalls of all nodes.
    pub fn problems(&self) -> Vec<String> {
        self.stalls.lock().all(Instant::now().into_std())
    }

    async fn announce(self, links: Links, view: watch::Receiver<Arc<ClusterView>>, gauge: Gauge) {
        let mut was_stalled = false;
        loop {
            if !was_stalled {
                self.failure.notified().await;
            }
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            let problems = self.stalls.lock().local(Instant::now().into_std());
            gauge.set(i64::try_from(problems.len()).unwrap_or(i64::MAX));
            if was_stalled || !problems.is_empty() {
                let peers = recipients(&view.borrow());
                let notice = Request::Stalls(StallNotice { problems: problems.clone() });
                // A lost notice is repeated, or the previous one expires.
                let sent = peers.into_iter().map(|peer| links.control_request(peer, notice.clone(), ANNOUNCE_INTERVAL));
                futures::future::join_all(sent).await;
            }
            was_stalled = !problems.is_empty();
        }
    }
}

/// Returns the live peers.
fn recipients(view: &ClusterView) -> Vec<NodeId> {
    view.registry.nodes().map(|node| NodeId(node.id)).filter(|node| *node != view.me && view.usable(*node)).collect()
}
