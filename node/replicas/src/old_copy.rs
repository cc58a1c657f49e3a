//! Stops a node whose data directory is an old copy, and keeps it from starting again.

use std::time::Duration;

use weft_cluster_registry::registry::start_of;

use super::Context;

/// How long a rejected node tries to read the registry. Within that time, the registry's leader also closes its link with an old copy.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the error with which the node `name` exits if its data directory is an old copy.
pub fn old_copy_error(name: &str, reason: &str) -> String {
    format!(
        "NODE_REFUSED: the data directory of `{name}` is an old copy ({reason}) and lacks writes that the node has acknowledged. Start \
         `{name}` with an empty data directory; its replicas are rebuilt from other nodes under new IDs"
    )
}

/// Returns whether the registry knows a later start of this node. It has other reasons to reject a node, and some of them can be
/// corrected without emptying the directory.
pub(super) async fn has_later_start(context: &Context) -> bool {
    let state = context.registry.read(READ_TIMEOUT).await.unwrap_or_else(|_| context.registry.state());
    state.node(context.me).is_some_and(|known| start_of(&context.record).is_old(start_of(known)))
}

/// Marks the data directory, because the next start may reach only peers that cannot recognize the old copy. Returns
/// the error to exit with.
pub(super) async fn reject(context: &Context, reason: String) -> String {
    let error = old_copy_error(&context.record.name, &reason);
    context.storage.reject(reason).await;
    error
}
