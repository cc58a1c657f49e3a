//! Reports transfers of state that keep failing as stalls, which reach the log, a metric and the cluster status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::ids::{NodeId, RaftGroup};

use super::Context;

/// The time between two reports of a failing snapshot. A stall expires unless it is repeated, and one attempt can take minutes.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Reports this node's failing snapshot transfers, until it shuts down.
pub(super) async fn report_snapshots(context: Arc<Context>) {
    let Some(stalls) = context.machines.stalls() else { return };
    let mut failing = context.groups.failing_snapshots();
    let mut reported = BTreeSet::new();
    loop {
        let current = failing.borrow_and_update().clone();
        let mut subjects = BTreeSet::new();
        for ((group, node), reason) in current {
            let subject = subject(&context, group, node);
            stalls.failed(&subject, &reason);
            subjects.insert(subject);
        }
        reported.difference(&subjects).for_each(|subject| stalls.recovered(subject));
        reported = subjects;
        if !reported.is_empty() {
            tokio::time::sleep(REPORT_INTERVAL).await;
        } else if failing.changed().await.is_err() {
            return;
        }
    }
}

/// Reports one failure to transfer the registry to `node`, which holds no replica of it. That node retries within seconds.
pub(super) fn registry_failed(context: &Context, node: NodeId, reason: &str) {
    context.groups.metrics().transfer_failures.inc();
    if let Some(stalls) = context.machines.stalls() {
        stalls.failed(&subject(context, RaftGroup::REGISTRY, node), reason);
    }
}

fn subject(context: &Context, group: RaftGroup, node: NodeId) -> String {
    let name = if node == context.me { context.record.name.clone() } else { context.name_of(node) };
    match group.shard() {
        Some(shard) => format!("snapshots of shard {} for node {name}", shard.0),
        None => format!("snapshots of the registry for node {name}"),
    }
}
