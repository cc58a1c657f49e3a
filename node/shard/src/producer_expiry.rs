//! Expires idle producer sessions. One task per shard proposes the expiry while this node leads it, so that all replicas delete the
//! same sessions.

use std::sync::Arc;
use std::time::Duration;

use weft_cluster_events::shard::ProducerExpiryClock;
use weft_proto::internal::v1::ExpireProducers;

use super::replica::ShardReplica;
use super::retention;

/// The longest time between two checks. A session lasts at least this long, whatever the wall clocks do.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3_600);

/// Checks for idle sessions until the replica stops. Followers keep the clock too, so that leader changes do not postpone the expiry.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let config = &replica.shared.config;
    let mut clock = ProducerExpiryClock::default();
    loop {
        // Not an interval, whose ticks can follow each other closely after a stall.
        tokio::time::sleep(config.producer_expiry.min(CHECK_INTERVAL_MAX)).await;
        let applied = replica.state().shard.log_time();
        let Some(before) = clock.idle_before(replica.log_time(applied), applied, config.producer_expiry) else {
            continue;
        };
        let expiry = ExpireProducers { before_ms: before.0, kept: config.producers_kept };
        let is_due = replica.acting().is_ok() && replica.state().shard.has_idle_producers(expiry);
        if is_due && let Err(error) = retention::commit(&replica, Vec::new(), Some(expiry)).await {
            tracing::debug!(shard = %replica.shard, reason = error.message, "cannot expire producer sessions; retrying at the next check");
        }
    }
}
