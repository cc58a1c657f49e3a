//! Builds key indexes on first use, and brings them up to date before each later use.
//!
//! An index is read from the committed events in the segments, or from their key files, so
//! publishes, timers, restores and retention do not maintain it.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use weft_batch::{Batch, BatchError, Header};
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::key_index::{KEY_BYTES, KeyChanges, KeyIndex};
use weft_proto::v1::{Error, ErrorCode};

use super::damage::changes_past;
use super::expiry::READ_BYTES_MAX;
use super::table::{Extension, IndexLoad, IndexSlot, IndexTable, LoadResult, RetainedEvents};
use super::{PartitionBounds, unreadable};
use crate::repair::missing_range;
use crate::replica::ShardReplica;
use crate::stable::StableRead;

/// Reads for loads and lookups that a node runs at once. Each holds up to one batch of the maximum size.
const READS_MAX: usize = 16;
/// How long a shard leader holds back proposals for a load.
pub(crate) const LOAD_WAIT_MAX: Duration = Duration::from_millis(250);
/// An index that is more events behind is loaded before a conditional publish is queued.
const LAG_EVENTS_MAX: u64 = 10_000;
/// For this long after a load, `LAG_EVENTS_MAX` does not apply. Otherwise heavy writes would starve conditional publishes.
const RECENT_LOAD: Duration = Duration::from_secs(1);

/// The key indexes of the node.
pub(crate) struct KeyIndexes {
    table: Mutex<IndexTable>,
    bytes: Gauge,
    pub(super) reads: Semaphore,
}

impl KeyIndexes {
    pub(crate) fn new(bytes_max: usize, bytes: Gauge) -> KeyIndexes {
        KeyIndexes { table: Mutex::new(IndexTable::new(bytes_max)), bytes, reads: Semaphore::new(READS_MAX) }
    }

    /// Returns the number of keys in a partition's index.
    pub(crate) fn count(&self, partition: PartitionId) -> usize {
        self.with(|table| table.touch(partition).0.index.key_count())
    }

    /// Drops a partition's index.
    pub(crate) fn forget(&self, partition: PartitionId) {
        self.with(|table| table.remove(partition));
    }

    /// Drops a partition's index if it could not read these offsets.
    pub(super) fn forget_if_lacking(&self, partition: PartitionId, offsets: &Range<Offset>) {
        self.with(|table| {
            if table.touch(partition).0.index.unreadable().as_ref() == Some(offsets) {
                table.remove(partition);
            }
        });
    }

    /// Stops tracking the expiry of values that no longer exist.
    pub(super) fn forget_expiries(&self, partition: PartitionId, offsets: &[Offset]) {
        self.with(|table| table.forget_expiries(partition, offsets));
    }

    fn with<T>(&self, work: impl FnOnce(&mut IndexTable) -> T) -> T {
        let mut table = self.table.lock();
        let result = work(&mut table);
        self.bytes.set(i64::try_from(table.bytes()).unwrap_or(i64::MAX));
        let evicted = table.take_evicted();
        drop(table);
        drop(evicted);
        result
    }
}

/// The error for a request that arrives while a partition's index is built. Forwarders retry it.
pub(crate) fn still_loading(partition: PartitionId) -> Error {
    error(ErrorCode::NotReady, format!("the key index of partition {} is loading; try again", partition.index))
}

impl ShardReplica {
    /// Calls `read` with an index that covers at least `bounds`, under the lock of all indexes. Cancel-safe.
    pub(super) async fn with_index<T>(
        self: &Arc<Self>,
        partition: PartitionId,
        bounds: &PartitionBounds,
        read: impl Fn(&KeyIndex) -> T,
    ) -> Result<T, Error> {
        loop {
            let mut result = None;
            let position = self.shared.keys.with(|table| {
                let (slot, id) = table.touch(partition);
                if slot.is_oversized(bounds.retained, bounds.end) {
                    return Some(Err(self.oversized(partition)));
                }
                if slot.index.end() >= bounds.end && slot.index.unstable_end() >= bounds.unstable_end {
                    return Some(Ok(read(&slot.index)));
                }
                result = Some(self.load_of(partition, slot, id));
                None
            });
            if let Some(position) = position {
                return position;
            }
            let mut result = result.expect("an index that is behind has a load");
            let ended = result.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
            ended.unwrap_or_else(|| Err(still_loading(partition)))?;
        }
    }

    /// Returns whether a partition's index needs a long load, and starts it if so.
    pub(crate) fn is_index_cold(self: &Arc<Self>, partition: PartitionId) -> bool {
        let Ok(bounds) = self.bounds(partition) else { return false };
        self.shared.keys.with(|table| {
            let (slot, id) = table.touch(partition);
            if slot.is_oversized(bounds.retained, bounds.end) {
                return false;
            }
            let lag = bounds.end.0.saturating_sub(slot.index.end().max(bounds.retained.start).0);
            let lag = lag + bounds.unstable_end.0.saturating_sub(slot.index.unstable_end().max(bounds.end).0);
            if lag > LAG_EVENTS_MAX && slot.loaded.is_none_or(|loaded| loaded.elapsed() > RECENT_LOAD) {
                self.load_of(partition, slot, id);
                return true;
            }
            slot.load.as_ref().is_some_and(|load| load.started.elapsed() >= LOAD_WAIT_MAX)
        })
    }

    /// Returns the slot's running load, or starts one with the given ID.
    fn load_of(self: &Arc<Self>, partition: PartitionId, slot: &mut IndexSlot, id: u64) -> LoadResult {
        if let Some(load) = &slot.load {
            return load.result.clone();
        }
        let (sender, result) = watch::channel(None);
        slot.load = Some(IndexLoad { id, started: Instant::now(), result: result.clone() });
        let replica = self.clone();
        self.spawn("key index load", async move {
            let loaded = replica.gone.run_until_cancelled(replica.load(partition, id)).await;
            let loaded = loaded.unwrap_or_else(|| Err(still_loading(partition)));
            replica.shared.keys.with(|table| {
                if let Some(slot) = table.loading(partition, id) {
                    slot.load = None;
                    slot.loaded = loaded.is_ok().then(Instant::now);
                }
            });
            sender.send_replace(Some(loaded));
        });
        result
    }

    /// Extends an index to the end that its partition has now.
    async fn load(self: &Arc<Self>, partition: PartitionId, id: u64) -> Result<(), Error> {
        let keys = &self.shared.keys;
        let bounds = self.bounds(partition)?;
        let mut is_from_start = false;
        loop {
            let next = keys
                .with(|table| table.loading(partition, id).map(|slot| (slot.index.end(), slot.index.unstable_end())));
            let (next, next_unstable) = next.ok_or_else(|| still_loading(partition))?;
            let has_stable = next >= bounds.end;
            if has_stable && next_unstable >= bounds.unstable_end {
                return Ok(());
            }
            is_from_start |= next == Offset(0);

            let changes = if has_stable {
                let read = self.read_unstable(partition, next_unstable).await;
                read.map(|unstable| unstable.map(|it| KeyChanges::starting_at(next).with_unstable(it)))
            } else {
                self.read_changes(partition, next.max(bounds.retained.start)).await.map(Some)
            };
            // If the stable offset has advanced, the next load continues with its new value.
            let Some(changes) = changes.map_err(|error| unreadable(partition, &error))? else { return Ok(()) };
            match keys.with(|table| table.extend(partition, id, changes)) {
                Extension::Applied => {}
                Extension::Displaced => return Err(still_loading(partition)),
                // The cleared index may have held keys that retention has deleted since, so a new one can fit.
                Extension::Oversized if !is_from_start => {}
                Extension::Oversized => {
                    return Err(self.mark_oversized(partition, id, bounds.retained, has_stable.then_some(bounds.end)));
                }
            }
        }
    }

    /// Reads the next events from `from` on.
    async fn read_changes(&self, partition: PartitionId, from: Offset) -> io::Result<KeyChanges> {
        let _permit = self.shared.keys.reads.acquire().await;
        let purges = self.purges.load(Ordering::Acquire);
        let stable = self.state().shard.partition(partition).map_or(from, |it| it.stable_offset());
        let mut batches = match self.segments.read_keys(partition, from, READ_BYTES_MAX).await {
            Some(batches) => batches,
            None => match self.read_stored(partition, from, READ_BYTES_MAX).await {
                Err(ref error) if let Some(missing) = missing_range(error) => {
                    return Ok(changes_past(missing, stable.max(from)));
                }
                read => read?,
            },
        };
        if batches.is_empty() {
            let state = self.state();
            let current = state.shard.partition(partition);
            let is_deleted = |to: &Offset| *to > from || current.is_some_and(|current| current.end() == from);
            let deleted_to = current.map(|current| current.contiguous_from().max(from)).filter(is_deleted);
            let missing =
                || io::Error::new(io::ErrorKind::InvalidData, format!("the events from {from} on are missing"));
            return deleted_to.map(KeyChanges::starting_at).ok_or_else(missing);
        }
        self.check_gaps(partition, from.0, &batches)?;
        let end_of = |batch: &Bytes| Header::read(batch).map_or(stable, |header| Offset(header.end_offset()));
        batches.retain(|batch| end_of(batch) <= stable);
        let end = batches.last().map_or(stable, end_of);
        let Some(read) = self.classify(partition, batches, purges)? else { return Ok(KeyChanges::starting_at(from)) };
        let changes = self.shared.host.run_blocking(move || changes_of(from..end, &read)).await;
        changes.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    fn mark_oversized(
        &self,
        partition: PartitionId,
        id: u64,
        retained: RetainedEvents,
        stable: Option<Offset>,
    ) -> Error {
        self.shared.keys.with(|table| {
            if let Some(slot) = table.loading(partition, id) {
                slot.oversized = Some(retained);
                slot.oversized_beyond = stable;
            }
        });
        self.shared.metrics.key_index_oversized.inc();
        tracing::warn!(%partition, "the key index of a partition exceeds shards.key_index_bytes_max");
        self.oversized(partition)
    }

    fn oversized(&self, partition: PartitionId) -> Error {
        let max = self.shared.config.key_index_bytes_max;
        let message = format!(
            "partition {} has more keys than fit in shards.key_index_bytes_max ({max}, at {KEY_BYTES} bytes per key); raise \
             the limit, or use a topic with more partitions",
            partition.index
        );
        weft_host::capacity::reached("shards.key_index_bytes_max", &message);
        over(ErrorCode::TooLarge, "shards.key_index_bytes_max", max.as_u64(), message)
    }
}

fn changes_of(offsets: Range<Offset>, read: &StableRead) -> Result<KeyChanges, BatchError> {
    let mut changes = KeyChanges::starting_at(offsets.start);
    for batch in &read.batches {
        let batch = Batch::parse(batch.clone())?;
        if !read.is_aborted(batch.header().base_offset) {
            changes.add(&batch)?;
        }
    }
    changes.skip_to(offsets.end);
    Ok(changes)
}
