//! Retention: one task per shard periodically deletes expired events while this node leads it. The task also sets how far partitions
//! are compacted; see `compaction`.
//!
//! `weft_cluster_base::retention` decides from the segments' sizes and ages. The owner task commits the decision, so that
//! all replicas delete the same events.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::sync::oneshot;
use weft_batch::Header;
use weft_cluster_base::ids::{Millis, Offset, PartitionId};
use weft_cluster_base::retention::{self, RetentionInput, Segment, compaction};
use weft_cluster_events::rejections;
use weft_host::instants::interval;
use weft_proto::internal::v1::{ExpireProducers, TrimPartition};
use weft_proto::v1::{Error, Retention};

use super::acked_limits::AckedLimits;
use super::kafka_groups;
use super::keys::expiry::{RetentionTombstones, delete_keys_below, first_held_lock};
use super::queue::{Trim, Work};
use super::replica::ShardReplica;

/// Caches the log time of each segment's last event, by the segment's end offset.
type Ages = BTreeMap<(PartitionId, Offset), Millis>;

/// Periodically applies retention to all partitions that have a limit, until the replica stops.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let mut ages = Ages::new();
    let mut tombstones = BTreeMap::new();
    let mut acked_limits = AckedLimits::default();
    let mut checks = interval(replica.shared.config.retention_interval);
    loop {
        checks.tick().await;
        if replica.acting().is_err() {
            ages.clear();
            tombstones.clear();
            acked_limits = AckedLimits::default();
            continue;
        }
        kafka_groups::resume(&replica);
        let trims = due_trims(&replica, &mut ages, &mut tombstones, &mut acked_limits).await;
        // An idle shard needs an entry to rewind its log time.
        let applied = replica.state().shard.log_time();
        if (!trims.is_empty() || replica.log_time(applied) < applied)
            && let Err(error) = commit(&replica, trims, None).await
        {
            tracing::debug!(shard = %replica.shard, reason = error.message, "cannot commit retention; retrying at the next interval");
        }
    }
}

/// Returns the partitions whose start offset or compaction target can advance. The keys that they would lose are deleted first.
async fn due_trims(
    replica: &Arc<ShardReplica>,
    ages: &mut Ages,
    tombstones: &mut BTreeMap<PartitionId, RetentionTombstones>,
    acked_limits: &mut AckedLimits,
) -> Vec<TrimPartition> {
    let (limited, log_time) = {
        let state = replica.state();
        let limited = state.shard.partitions_with_retention().map(|(id, partition)| (id, *partition.retention()));
        (limited.collect::<Vec<_>>(), state.shard.log_time())
    };
    tombstones.retain(|id, _| limited.binary_search_by_key(id, |(id, _)| *id).is_ok());
    if limited.is_empty() {
        return Vec::new();
    }
    let now = replica.retention_time(log_time);
    let acked = limited.iter().filter(|(_, retention)| retention.acked()).map(|(id, _)| *id).collect();
    let limits = acked_limits.find(replica, acked, now).await;

    let mut trims = Vec::new();
    let mut known = Ages::new();
    for (id, retention) in limited.into_iter().filter(|(_, retention)| !replica.is_retention_held(retention)) {
        let mut segments = replica.segments.list(id);
        if let Err(error) = fill_in_ages(replica, id, &retention, now, &mut segments, (&*ages, &mut known)).await {
            // The storage records a damaged segment, and `repair` replaces it.
            tracing::warn!(partition = %id, %error, "cannot read event timestamps; retention skips this partition");
            continue;
        }
        // Neither age nor compaction applies to a segment with undecided events.
        let stable = Offset(replica.stable_end(id));
        segments.iter_mut().filter(|segment| segment.end > stable).for_each(|segment| segment.newest = None);
        let compacted = replica.state().shard.partition(id).map(|partition| partition.compaction().below);
        let below = compaction::due(&retention, now, compacted.unwrap_or_default(), &segments).unwrap_or_default();
        let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        if retention.compacted()
            && (1..bytes).contains(&retention.partition_bytes())
            && let Err(error) = tombstones.entry(id).or_default().discount(replica, id, &mut segments).await
        {
            tracing::warn!(partition = %id, %error, "cannot read tombstones; retention skips this partition");
            continue;
        }
        let Some(mut held) = replica.state().shard.retention_input(id, segments) else { continue };
        // `None` is the smaller value, so a partition without a limit deletes nothing by acks.
        held.acked_below = held.acked_below.min(limits.get(&id).copied());
        let mut start = retention::start(&retention, now, &held);
        if !replica.state().shard.is_writable(id) {
            start = held.start;
        }
        if start > held.start && retention.compacted() {
            let subject = format!("deletions of old keys in partition {id}");
            match delete_old_keys(replica, id, &retention, now, &mut held).await {
                Ok(deleted_below) => {
                    replica.shared.stalls.recovered(&subject);
                    start = deleted_below;
                }
                Err(error) => {
                    replica.shared.stalls.failed(&subject, &error.message);
                    start = held.start;
                }
            }
        }
        if start > held.start || below > Offset(0) {
            trims.push(TrimPartition {
                topic: id.topic.0,
                partition: id.index,
                start: start.0,
                compacted_below: below.0,
                ..TrimPartition::default()
            });
        }
    }
    *ages = known;
    trims
}

/// Deletes the keys that a compacted partition is about to lose, and returns its new start. Keeps the segment of a held lock.
async fn delete_old_keys(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    limits: &Retention,
    now: Millis,
    held: &mut RetentionInput,
) -> Result<Offset, Error> {
    let lock = first_held_lock(replica, id, retention::start(limits, now, held)).await?;
    held.needed = lock.or(held.needed);
    let start = retention::start(limits, now, held);
    delete_keys_below(replica, id, start).await?;
    Ok(start)
}

/// Fills in the segments' ages, from the oldest up to the first that is too young to delete or compact.
async fn fill_in_ages(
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
            None if let Some(newest) = replica.segments.last_log_time(id, segment.end).await => newest,
            // Another replica can supply the last batch of a damaged segment.
            None => match replica.next_intact_batch(id, segment.end.0.saturating_sub(1)).await? {
                Some(last) => Millis(Header::read(&last).map_err(io::Error::other)?.log_time_ms),
                // The segment's last batch is not yet visible to readers.
                None => return Ok(()),
            },
        };
        known.insert((id, segment.end), newest);
        segment.newest = Some(newest);
        if !retention::is_old(retention, now, newest) && !compaction::may_compact(retention, now, newest) {
            return Ok(());
        }
    }
    Ok(())
}

/// Commits new start offsets and compaction targets, and the expiry of producer sessions. Their effects must be read from the shard's state.
///
/// # Errors
/// `NOT_OWNER`; `OUTCOME_UNKNOWN`.
pub(super) async fn commit(
    replica: &ShardReplica,
    trims: Vec<TrimPartition>,
    expire_producers: Option<ExpireProducers>,
) -> Result<(), Error> {
    let (reply, outcome) = oneshot::channel();
    // Dropping the slot would remove the command from the queue.
    let _slot = replica.queue.enter(Work::Trim(Trim { trims, expire_producers, reply, permit: None }));
    outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard leader is shutting down")))
}
