//! Scrubs this node's replicas of shrinking shards, one at a time. `weft_cluster_control::shrinking` decides.

use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::ids::{RaftGroup, ShardId};
use weft_cluster_control::shrinking::{has_surplus, replicas_to_verify};
use weft_host::instants::interval;

use super::Context;

const ROUND_EVERY: Duration = Duration::from_millis(500);
/// An operator is waiting, so this is faster than the periodic scrub. It leaves most of a disk's bandwidth to clients.
const BYTES_PER_SECOND: u64 = 64 << 20;

/// Runs for as long as the node does.
pub(super) async fn run(context: Arc<Context>) {
    let mut every = interval(ROUND_EVERY);
    loop {
        every.tick().await;
        let state = context.registry.state();
        // A later change of the factor needs a new verification.
        context.verified.lock().retain(|shard, _| state.shard(*shard).is_some_and(|row| has_surplus(&state, row)));

        let mut pending = Vec::new();
        for row in state.shards() {
            let own = replicas_to_verify(&state, row).find(|replica| replica.node == context.me.0);
            pending.extend(own.map(|replica| (ShardId(row.shard), replica.replica_id)));
        }
        pending.retain(|(shard, replica)| context.verified.lock().get(shard) != Some(replica));

        for (shard, replica) in pending {
            let group = RaftGroup::of(shard);
            context.decisions.record_for_group(group, "verifies its replica before the surplus ones are removed");
            if context.storage.scrub_replica(group, BYTES_PER_SECOND).await {
                context.verified.lock().insert(shard, replica);
            }
        }
    }
}
