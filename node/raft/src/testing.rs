//! What tests outside of this crate do to a replica.

use tokio::sync::RwLockReadGuard;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::RaftReplica;

/// Stands for a proposal that is under way until it drops.
pub async fn propose_slowly(group: &RaftReplica) -> RwLockReadGuard<'_, ()> {
    group.inner.gate.read().await
}

/// Whether a hand-over lets no more proposals begin.
pub fn is_gate_closed(group: &RaftReplica) -> bool {
    group.inner.gate.try_read().is_err()
}

/// A proposal that has no end.
pub async fn propose_for_good(group: &RaftReplica) {
    group.through_gate(std::pin::pin!(std::future::pending())).await
}

/// The replica's disk is full from now on, as far as the group can tell.
pub fn fill_disk(group: &RaftReplica) {
    group.inner.machine.paused().send_replace(true);
}

/// Stands for a peer's request that is being served until it drops; none once the replica stops.
pub fn serve_slowly(group: &RaftReplica) -> Option<TaskTrackerToken> {
    group.serves()
}

/// The replica sends no heartbeats from now on.
pub fn without_heartbeats(group: &RaftReplica) {
    group.inner.raft.runtime_config().heartbeat(false);
}

/// Whether the replica's core answers.
pub async fn answers(group: &RaftReplica) -> bool {
    group.inner.raft.is_initialized().await.is_ok()
}

/// Ends the replica's core, as a fault of its own would.
pub async fn fail(group: &RaftReplica) {
    // One that has ended already is what is asked for.
    let _ = group.inner.raft.shutdown().await;
}
