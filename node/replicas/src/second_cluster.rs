//! Stops a node from serving a cluster that it has founded only because it had lost its disk.
//!
//! With `raft.bootstrap_expect = 1`, an empty node that no peer dials cannot tell that its cluster exists. It learns that when the
//! others return. It does not exit, because each restart would accept clients' events until the next dial.

use std::convert::Infallible;

use super::Context;

/// Withdraws this node if it is alone in its cluster, and another counts it as a member.
pub(super) async fn detect(context: &Context) -> Infallible {
    loop {
        let claimant = context.links.wait_until_claimed().await;
        let state = context.registry.state();
        // A cluster that has grown, or was restored, is meant to replace the other.
        let is_intended = state.nodes().any(|node| node.id != context.me.0) || state.has_restored_history();
        if is_intended || context.config.bootstrap_expect != 1 {
            continue;
        }
        let reason = format!(
            "`{}` has founded a cluster of its own, but is a member of cluster {claimant:016x}. Restart it with \
             raft.bootstrap_expect = 0: with an empty data directory to rejoin that cluster, or with this one to keep or back up its own",
            context.record.name
        );
        tracing::error!("not serving: {reason}");
        context.registry.withdraw(reason);
        break;
    }
    std::future::pending().await
}
