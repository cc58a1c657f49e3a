//! Read points. A quorum confirms that this node still leads the shard, and all entries committed before the request are applied.
//! Without this, a deposed leader in a network partition could report an end offset that precedes acknowledged events.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;
use weft_cluster_base::ids::Epoch;
use weft_cluster_events::rejections;
use weft_proto::v1::Error;

use super::replica::ShardReplica;

/// How long to wait for a majority. It is shorter than the requesters' timeout for a node, so that one shard without a
/// majority does not withhold the node's results for the others.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// The read points of one shard. Requests that arrive during a ReadIndex round share the next round.
#[derive(Default)]
pub(super) struct ReadPoints {
    /// The number of requests so far. Each request takes the next number.
    requests: AtomicU64,
    /// Locked by the request that runs a round.
    last: Mutex<Round>,
}

/// The last round that ended.
#[derive(Default)]
struct Round {
    /// The requests up to this number arrived before the round began, so its result is valid for them.
    covers: u64,
    confirmed: bool,
}

impl ShardReplica {
    /// Confirms leadership with a majority and returns the epoch. On return, all entries committed before the call are
    /// applied.
    ///
    /// # Errors
    /// `NOT_OWNER` if this node is not the acting leader, or if no majority confirms it within `CONFIRM_TIMEOUT`.
    pub(super) async fn confirm(&self) -> Result<Epoch, Error> {
        self.acting()?;
        let confirmed = timeout(CONFIRM_TIMEOUT, self.read_point()).await;
        if !confirmed.unwrap_or(false) {
            self.shared.metrics.unconfirmed.inc();
            return Err(rejections::elsewhere(None));
        }
        Ok(self.acting()?.epoch)
    }

    async fn read_point(&self) -> bool {
        let Some(group) = self.group() else { return false };
        let me = self.read_points.requests.fetch_add(1, Ordering::AcqRel) + 1;
        let mut last = self.read_points.last.lock().await;
        if last.covers >= me {
            return last.confirmed;
        }
        let covers = self.read_points.requests.load(Ordering::Acquire);
        assert!(covers >= me, "a round must cover all earlier requests");
        assert!(covers > last.covers, "a round covers more than the one before");
        let confirmed = group.read_index().await.is_ok();
        *last = Round { covers, confirmed };
        confirmed
    }
}
