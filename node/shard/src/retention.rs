//! Retention: one task per shard periodically deletes expired events while this node leads it. The task also sets how far partitions
//! are compacted; see `compaction`.
//!
//! It only says what is there: `weft_cluster_base::retention` decides, and the owner has that committed, so that all replicas do the same.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::sync::oneshot;
use weft_batch::Header;
use weft_cluster_base::ids::{Millis, Offset, PartitionId};
use weft_cluster_base::retention::{self, Segment, compaction};
use weft_cluster_events::rejections;
use weft_host::instants::interval;
use weft_proto::internal::v1::TrimPartition;
use weft_proto::v1::{Error, Retention};

use super::kafka_groups;
use super::queue::{Trim, Work};
use super::replica::ShardReplica;

/// When the last event of a segment was stored, by the offset after it.
type Ages = BTreeMap<(PartitionId, Offset), Millis>;

/// Looks at all partitions whose topics let events go, until the replica is gone.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let mut ages = Ages::new();
    let mut looks = interval(replica.shared.config.retention_interval);
    loop {
        looks.tick().await;
        if replica.acting().is_err() {
            ages.clear();
            continue;
        }
        kafka_groups::resume(&replica);
        let trims = look(&replica, &mut ages).await;
        if !trims.is_empty()
            && let Err(error) = commit(&replica, trims).await
        {
            tracing::debug!(shard = %replica.shard, reason = error.message, "what may go stays until the next look");
        }
    }
}

/// Which partitions may begin later.
async fn look(replica: &Arc<ShardReplica>, ages: &mut Ages) -> Vec<TrimPartition> {
    let (limited, log_time) = {
        let state = replica.state();
        let limited = state.shard.limited().map(|(id, partition)| (id, *partition.retention()));
        (limited.collect::<Vec<_>>(), state.shard.log_time())
    };
    if limited.is_empty() {
        return Vec::new();
    }
    let now = replica.log_time(log_time);
    let mut trims = Vec::new();
    let mut known = Ages::new();
    for (id, retention) in limited {
        let mut segments = replica.segments.held(id);
        if let Err(error) = date(replica, id, &retention, now, &mut segments, (&*ages, &mut known)).await {
            // Its shard is fenced, or read again from another replica.
            tracing::warn!(partition = %id, %error, "cannot read event timestamps; retention skips this partition");
            continue;
        }
        let compacted = replica.state().shard.partition(id).map(|partition| partition.compaction().below);
        let below = compaction::due(&retention, now, compacted.unwrap_or_default(), &segments).unwrap_or_default();
        let Some(held) = replica.state().shard.held(id, segments) else { continue };
        let start = retention::start(&retention, now, &held);
        if start > held.start || below > Offset(0) {
            trims.push(TrimPartition {
                topic: id.topic.0,
                partition: id.index,
                start: start.0,
                compacted_below: below.0,
            });
        }
    }
    *ages = known;
    trims
}

/// Notes how old segments are, from the oldest to the first that is too young to go.
async fn date(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    retention: &Retention,
    now: Millis,
    segments: &mut [Segment],
    (before, known): (&Ages, &mut Ages),
) -> io::Result<()> {
    if retention.age_ms() == 0 && !retention.compacted() {
        return Ok(());
    }
    for segment in segments {
        let newest = match before.get(&(id, segment.end)) {
            Some(newest) => *newest,
            None => match replica.read(id, segment.end.0.saturating_sub(1), 1).await?.first() {
                Some(last) => Millis(Header::read(last).map_err(io::Error::other)?.log_time_ms),
                // It is not published yet.
                None => return Ok(()),
            },
        };
        known.insert((id, segment.end), newest);
        segment.newest = Some(newest);
        if !retention::is_old(retention, now, newest) && !compaction::may_take(retention, now, newest) {
            return Ok(());
        }
    }
    Ok(())
}

/// Has partitions begin later; what came of it, the shard's state says.
///
/// # Errors
/// `NOT_OWNER`; `OUTCOME_UNKNOWN`.
async fn commit(replica: &ShardReplica, trims: Vec<TrimPartition>) -> Result<(), Error> {
    let (reply, outcome) = oneshot::channel();
    // Held while it waits for room: dropped, it would give its place up.
    let _place = replica.queue.enter(Work::Trim(Trim { trims, reply, permit: None }));
    outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard leader is shutting down")))
}
