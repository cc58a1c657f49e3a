//! Raises a cluster to the lowest feature level at which this version serves. `weft_cluster_registry::operate` has the rules.
//!
//! Until then only the registry runs. The shards' logs stay as they are, and this node cannot become the leader of a shard that it
//! would not serve.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_registry::operate::{migration_problem, nodes_of_earlier_releases};
use weft_cluster_registry::registry::{self, State};
use weft_proto::internal::v1::SetFeatureLevel;
use weft_proto::internal::v1::registry_command::Command;

use super::Context;

/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of the proposal.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether this node's data directory shows that its cluster has reached the serving level.
pub(super) fn is_recorded(context: &Context) -> bool {
    context.storage.identity().level >= SERVING_LEVEL_MIN
}

/// Waits until the cluster has reached the serving level, and has accepted this start.
pub(super) async fn completed(context: &Context) {
    context.registry.ready().await;
    // The sender lives as long as the registry's handle.
    let _ = context.registry.states().wait_for(|state| state.level() >= SERVING_LEVEL_MIN).await;
}

/// Takes part in the migration, if one is needed. Resolves with the reason to exit if an earlier release is still serving the cluster.
pub(super) async fn run(context: &Context) -> String {
    // Once this start is registered, the local registry has every earlier change of the level.
    context.registry.ready().await;
    let mut logged = String::new();
    loop {
        let state = context.registry.state();
        let Some(problem) = migration_problem(&state) else { return std::future::pending().await };
        // An edge node serves nothing without the others, so the migration waits for it as for a stopped node.
        let peers = context.links.peers();
        if let Some(peer) = peers.iter().find(|peer| !peer.edge && peer.level_max < context.record.level_max) {
            return format!(
                "FEATURE_LEVEL: the cluster runs at feature level {}, but a rolling upgrade needs level {SERVING_LEVEL_MIN}, and \
                 `{}` runs an earlier release. Run `weft cluster upgrade finalize` and start this node again, or stop all nodes and \
                 start them on this release",
                state.level(),
                peer.name
            );
        }

        if problem != logged {
            tracing::warn!("{problem}");
            logged.clone_from(&problem);
        }
        context.registry.set_not_ready_reason(problem);
        context.sync_starts(&state);
        raise_level(context, &state).await;
        sleep(RETRY_INTERVAL).await;
    }
}

/// Proposes the serving level if this node leads the registry and all nodes are upgraded. A higher level is left to the operator, so
/// that a rollback to the previous release stays possible.
async fn raise_level(context: &Context, state: &Arc<State>) {
    if !context.registry.acting() || nodes_of_earlier_releases(state).next().is_some() {
        return;
    }
    let command = registry::command(Command::SetFeatureLevel(SetFeatureLevel { level: SERVING_LEVEL_MIN }));
    match context.registry.propose(&context.registry.node_caller(), command, PROPOSE_TIMEOUT).await {
        Ok(_) => tracing::info!(from = state.level(), to = SERVING_LEVEL_MIN, "raised the cluster's feature level"),
        Err(error) => tracing::warn!(error = error.message, "cannot raise the cluster's feature level; retrying"),
    }
}
