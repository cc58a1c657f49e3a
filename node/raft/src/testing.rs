//! Hooks for tests in other crates.

use tokio::sync::RwLockReadGuard;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::RaftReplica;

/// Simulates a proposal that is in flight until the guard is dropped.
pub async fn propose_slowly(group: &RaftReplica) -> RwLockReadGuard<'_, ()> {
    group.inner.gate.read().await
}

/// Whether a leadership transfer is blocking new proposals.
pub fn is_gate_closed(group: &RaftReplica) -> bool {
    group.inner.gate.try_read().is_err()
}

/// Simulates a proposal that never finishes.
pub async fn propose_forever(group: &RaftReplica) {
    group.through_gate(std::pin::pin!(std::future::pending())).await
}

/// Marks the replica as paused on a full disk.
pub fn fill_disk(group: &RaftReplica) {
    group.inner.machine.paused().send_replace(true);
}

/// Simulates a peer request that is in progress until the token is dropped. Returns `None` if the replica is stopping.
pub fn serve_slowly(group: &RaftReplica) -> Option<TaskTrackerToken> {
    group.begin_request()
}

/// The replica sends no heartbeats from now on.
pub fn without_heartbeats(group: &RaftReplica) {
    group.inner.raft.runtime_config().heartbeat(false);
}

/// Whether the replica's core task responds.
pub async fn answers(group: &RaftReplica) -> bool {
    group.inner.raft.is_initialized().await.is_ok()
}

/// Stops the replica's core task, as an internal failure would.
pub async fn fail(group: &RaftReplica) {
    // An error means that the task has already stopped.
    let _ = group.inner.raft.shutdown().await;
}
