//! Keeps leaderships away from nodes whose disks are stalled.
//!
//! This is a task of its own, because reconciliation waits for the disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::ClusterView;

use super::Context;
use super::transfer::step_down;

/// How long a node is passed over as a leader after a stall. A disk that is merely slow stalls again and again.
const STALL_MEMORY: Duration = Duration::from_secs(10);
/// The pause between two attempts to step down.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A disk is probed when the journal has written nothing for this long.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// When each node's disk was last seen stalled.
#[derive(Default)]
pub(super) struct RecentStalls(Mutex<BTreeMap<NodeId, Instant>>);

impl RecentStalls {
    /// Whether the node's disk was stalled within [`STALL_MEMORY`].
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(|at| at.elapsed() < STALL_MEMORY)
    }

    fn record(&self, nodes: &[NodeId]) {
        let mut stalls = self.0.lock();
        stalls.retain(|_, at| at.elapsed() < STALL_MEMORY);
        stalls.extend(nodes.iter().map(|node| (*node, Instant::now())));
    }
}

/// Whether a node reports that its disk is stalled.
pub(super) fn is_stalled(view: &ClusterView, node: NodeId) -> bool {
    view.report_of(node).is_some_and(|report| report.is_disk_stalled)
}

/// Runs for as long as the node does.
pub(super) async fn run(context: Arc<Context>) {
    tokio::join!(record_stalls(&context), step_down_while_stalled(&context), probe_while_idle(&context));
}

/// Without probes, an idle node with a paused disk would count towards the tolerated failures. A single node tolerates none.
async fn probe_while_idle(context: &Context) {
    let frames = &context.storage.metrics().frames;
    loop {
        let before = frames.get();
        sleep(PROBE_INTERVAL).await;
        let has_peers = context.registry.view().borrow().registry.nodes().count() > 1;
        if has_peers && frames.get() == before {
            context.storage.probe_disk().await;
        }
    }
}

async fn record_stalls(context: &Context) {
    let mut views = context.registry.view();
    let mut stalled = Vec::new();
    loop {
        // A stall lasts until the view that no longer shows it.
        context.stalls.record(&stalled);
        let view = views.borrow_and_update().clone();
        stalled = view.health.reports.keys().copied().filter(|node| is_stalled(&view, *node)).collect();
        context.stalls.record(&stalled);
        if views.changed().await.is_err() {
            return;
        }
    }
}

async fn step_down_while_stalled(context: &Context) {
    let mut views = context.registry.view();
    while views.wait_for(|view| is_stalled(view, context.me)).await.is_ok() {
        tracing::warn!("this node's disk is not completing writes; other nodes take over its shards if they can");
        while is_stalled(&views.borrow(), context.me) {
            let led = context.groups.all().into_iter().filter(|group| group.leadership().borrow().acting);
            join_all(led.map(|group| step_down(context, group))).await;
            sleep(RETRY_PAUSE).await;
        }
        tracing::info!("this node's disk is completing writes again");
    }
}
