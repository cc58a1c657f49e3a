//! Edge nodes in the registry. Each records which node it follows, and that node reports its loss.
//! `weft_cluster_control::edge` decides. `links.me().edge` is not set while an edge node still holds replicas from an
//! earlier role; it then behaves like any other node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_cluster_base::ids::NodeId;
use weft_cluster_control::edge::MissingEdges;
use weft_cluster_registry::registry::{command, gossips, is_present};
use weft_host::instants::interval;
use weft_proto::internal::v1::registry_command::Command;

use super::{Context, bootstrap};

/// How often to check for lost edge nodes, in addition to every change of the view.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for recording a loss in the registry.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between an edge node's attempts to update its record or to find a node to follow.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An edge node that has followed no node for this long probes the seeds.
const ALONE_MAX: Duration = Duration::from_secs(2);

/// Enables on-demand links to edge nodes, or to all nodes if this is an edge node, using the addresses in the registry.
pub(super) fn locate(context: &Context) {
    let states = context.registry.states();
    let is_edge = context.links.me().edge;
    context.links.open_on_demand(Arc::new(move |node: NodeId| {
        let state = states.borrow();
        let record = state.node(node).filter(|node| is_present(node) && (is_edge || !gossips(node)))?;
        record.peer_address.parse::<SocketAddr>().ok()
    }));
}

/// The node to record as the one that this node follows.
pub(super) fn follows(context: &Context) -> Option<NodeId> {
    match context.links.me().edge {
        true => context.registry.source().borrow().0,
        false => context.record.edge.then_some(context.me),
    }
}

/// Reports lost edge nodes to the registry, for as long as this node runs.
pub(super) async fn report_lost(context: Arc<Context>) {
    let mut view = context.registry.view();
    let mut missed = MissingEdges::default();
    let mut checks = interval(CHECK_INTERVAL);
    loop {
        tokio::select! {
            biased;
            changed = view.changed() => if changed.is_err() { return },
            _ = checks.tick() => {}
        }
        let now = view.borrow_and_update().clone();
        let followers = context.registry.followers();
        for lost in missed.gone(Instant::now().into_std(), &now, &followers, context.registry.acting()) {
            let names: Vec<String> = lost.nodes.iter().map(|node| now.name_of(NodeId(*node))).collect();
            tracing::info!(names = names.join(", "), "edge nodes are down");
            let lost = command(Command::EdgesLost(lost));
            if let Err(refused) = context.registry.propose(&context.registry.node_caller(), lost, PROPOSE_TIMEOUT).await
            {
                tracing::info!(reason = refused.message, "cannot record in the registry yet that edge nodes are down");
            }
        }
    }
}

/// Keeps the `follows` field of this edge node's record up to date. While the node follows no other, it probes the
/// seeds, because the nodes that it knows may have new addresses.
pub(super) async fn maintain_record(context: &Arc<Context>) {
    let mut states = context.registry.states();
    let mut source = context.registry.source();
    loop {
        let recorded = states.borrow_and_update().node(context.me).map(|record| NodeId(record.follows));
        let (_, since) = *source.borrow_and_update();
        match (recorded, follows(context)) {
            (Some(recorded), Some(follows)) if recorded != follows => {
                if let Err(refused) = bootstrap::register_once(context).await {
                    tracing::info!(
                        reason = refused.message,
                        "cannot record in the registry yet which node this node follows"
                    );
                }
            }
            (_, None) if since.elapsed() >= ALONE_MAX => drop(bootstrap::probe(context).await),
            _ => {}
        }
        tokio::select! {
            biased;
            changed = states.changed() => if changed.is_err() { return },
            changed = source.changed() => if changed.is_err() { return },
            () = sleep(RETRY_INTERVAL) => {}
        }
    }
}
