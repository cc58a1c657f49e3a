//! Deletes keys whose values expire. The leader appends a tombstone on the condition that the key still has that value, so a deletion
//! is an ordinary event for replicas, watchers, compaction and backups.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use weft_batch::{Batch, BatchError, Header};
use weft_cluster_base::ids::{Millis, Offset, PartitionId};
use weft_cluster_base::retention::Segment;
use weft_cluster_events::key_index::{
    ExpiryCause, KeyDigest, StoredKey, is_retention_batch, pack_tombstones, stored_keys, unexpired_locks,
};
use weft_cluster_events::rejections::bad_batch;
use weft_proto::v1::{Error, ErrorCode};

use super::{KeyPosition, held_back, unreadable};
use crate::append_group::AppendGroup;
use crate::conditions::tombstone_append;
use crate::queue::Work;
use crate::replica::ShardReplica;

/// Maximum number of tombstones in one batch.
pub(super) const TOMBSTONES_MAX: usize = 1_000;
/// Maximum bytes of keys in one batch of tombstones, which a single key may exceed.
pub(super) const KEY_BYTES_MAX: usize = 1 << 20;
/// Bytes of batches that are read at a time.
pub(super) const READ_BYTES_MAX: usize = 256 << 10;

impl ShardReplica {
    /// Returns the log time that the shard's next entry would get.
    pub(super) fn now(&self) -> Millis {
        let applied = self.state().shard.log_time();
        self.log_time(applied)
    }

    /// Returns the offset of a key's value if it has expired.
    pub(crate) fn expired_offset(&self, position: &KeyPosition) -> Option<Offset> {
        match position.expires {
            Some(at) if at <= self.now() => position.latest,
            _ => None,
        }
    }

    /// Returns those of `keys` whose latest event is still the given one. Fails if an open transaction could change that.
    pub(crate) async fn unchanged_keys(
        self: &Arc<Self>,
        partition: PartitionId,
        keys: &[StoredKey],
    ) -> Result<Vec<StoredKey>, Error> {
        let mut bounds = self.bounds(partition)?;
        let mut unchanged = Vec::new();
        for stored in keys {
            let position = self.indexed(partition, KeyDigest::of(&stored.key), &mut bounds).await?;
            if position.latest != Some(stored.offset) {
                continue;
            }
            if position.is_undecided {
                return Err(held_back(partition));
            }
            unchanged.push(stored.clone());
        }
        Ok(unchanged)
    }

    /// Packs the tombstones of keys that fit one batch.
    pub(crate) fn pack_tombstones(
        &self,
        partition: PartitionId,
        keys: &[StoredKey],
        cause: ExpiryCause,
    ) -> Result<Bytes, Error> {
        let event_bytes_max = self.state().shard.partition(partition).map_or(0, |it| it.event_bytes_max());
        pack_tombstones(partition, keys, cause, self.now(), event_bytes_max).map_err(bad_batch)
    }

    /// Commits tombstones for those of the keys that have not changed by then.
    pub(super) async fn delete_keys(
        &self,
        partition: PartitionId,
        mut keys: Vec<StoredKey>,
        cause: ExpiryCause,
    ) -> Result<(), Error> {
        while !keys.is_empty() {
            let mut bytes = 0;
            let fitting = keys.iter().take(TOMBSTONES_MAX).take_while(|stored| {
                bytes += stored.key.len();
                bytes <= KEY_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let rest = keys.split_off(count);
            self.commit_tombstones(partition, std::mem::replace(&mut keys, rest), cause).await?;
        }
        Ok(())
    }

    async fn commit_tombstones(
        &self,
        partition: PartitionId,
        keys: Vec<StoredKey>,
        cause: ExpiryCause,
    ) -> Result<(), Error> {
        self.acting()?;
        let packed = self.pack_tombstones(partition, &keys, cause)?;
        let mut group = AppendGroup::with_capacity(1);
        let mut append = tombstone_append(partition, packed, keys, cause);
        append.reply = Some(group.push_pending());
        // Dropping the slot would remove the batch from the queue.
        let _slot = self.queue.enter(Work::Append(append));
        match group.into_single().await {
            Err(error) if error.code() != ErrorCode::ConditionFailed => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads the keys of the first values at `offsets`. Also returns the offset up to which it has read.
    pub(super) async fn read_keys(
        self: &Arc<Self>,
        partition: PartitionId,
        offsets: Range<Offset>,
    ) -> io::Result<(Vec<StoredKey>, Offset)> {
        self.read_selected_keys(partition, offsets, stored_keys).await
    }

    async fn read_selected_keys(
        self: &Arc<Self>,
        partition: PartitionId,
        offsets: Range<Offset>,
        select: impl Fn(&Batch, &Range<Offset>) -> Result<Vec<StoredKey>, BatchError> + Send + 'static,
    ) -> io::Result<(Vec<StoredKey>, Offset)> {
        let batches = self.read(partition, offsets.start.0, READ_BYTES_MAX).await?;
        let decode = move || -> Result<(Vec<StoredKey>, Offset), BatchError> {
            let mut keys = Vec::new();
            let mut end = offsets.end;
            for batch in batches {
                let batch = Batch::parse(batch)?;
                end = Offset(batch.header().end_offset());
                keys.extend(select(&batch, &offsets)?);
                if end >= offsets.end {
                    break;
                }
            }
            Ok((keys, end))
        };
        self.shared.host.run_blocking(decode).await.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

pub(super) fn damaged(partition: PartitionId, error: BatchError) -> Error {
    unreadable(partition, &io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the offset of the first value below `end` that is a held lock. The partition's start must not pass it, because its holder
/// relies on it until it expires. The next renewal supersedes it.
pub(crate) async fn first_held_lock(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    end: Offset,
) -> Result<Option<Offset>, Error> {
    if !has_expiring_keys(replica, id) {
        return Ok(None);
    }

    let now = replica.now();
    let mut next = Offset(replica.start(id));
    while next < end {
        let select = move |batch: &Batch, offsets: &Range<Offset>| unexpired_locks(batch, offsets, now);
        let read = replica.read_selected_keys(id, next..end, select).await;
        let (locks, read_to) = read.map_err(|error| unreadable(id, &error))?;
        // Without an answer from the index, each value counts as held until it expires.
        let held = replica.unchanged_keys(id, &locks).await.unwrap_or(locks);
        if let Some(first) = held.first() {
            return Ok(Some(first.offset));
        }
        next = read_to;
    }
    Ok(None)
}

fn has_expiring_keys(replica: &ShardReplica, id: PartitionId) -> bool {
    replica.state().shard.partition(id).is_some_and(|it| it.retention().compacted())
}

/// Commits a tombstone for each key of a compacted partition whose value is below `start`. Call it before the partition's start advances
/// to that offset.
///
/// Writes nothing if the disk is full or the partition has too many keys for an index, because space must still be freed.
///
/// # Errors
///
/// Some tombstones may be missing, so the start must not advance yet.
pub(crate) async fn delete_keys_below(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    start: Offset,
) -> Result<(), Error> {
    if !has_expiring_keys(replica, id) {
        return Ok(());
    }
    let deleted = async {
        let mut next = Offset(replica.start(id));
        while next < start && !replica.shared.storage.full() {
            let (keys, end) = replica.read_keys(id, next..start).await.map_err(|error| unreadable(id, &error))?;
            for chunk in keys.chunks(TOMBSTONES_MAX) {
                let live = replica.unchanged_keys(id, chunk).await?;
                replica.delete_keys(id, live, ExpiryCause::Retention).await?;
            }
            next = end;
        }
        Ok::<(), Error>(())
    };
    match deleted.await {
        Err(error) if error.code() == ErrorCode::TooLarge => {
            tracing::warn!(partition = %id, reason = error.message, "retention deletes keys without tombstones");
            Ok(())
        }
        other => other,
    }
}

/// The sizes of the batches of tombstones that retention has written to a partition.
///
/// They do not count towards the partition's size limit. Otherwise each deletion would cause the next, until no key is left.
#[derive(Default)]
pub(crate) struct RetentionTombstones {
    scanned: u64,
    /// By base offset.
    bytes: BTreeMap<u64, u64>,
}

impl RetentionTombstones {
    /// Subtracts the tombstones from the sizes of the partition's segments.
    pub(crate) async fn discount(
        &mut self,
        replica: &Arc<ShardReplica>,
        id: PartitionId,
        segments: &mut [Segment],
    ) -> io::Result<()> {
        let kept_from = replica.state().shard.partition(id).map(|it| it.start().max(it.compaction().tombstones_below));
        let kept_from = kept_from.unwrap_or_default().0;
        self.bytes = self.bytes.split_off(&kept_from);
        self.scanned = self.scanned.max(kept_from);
        let end = replica.end(id);
        while self.scanned < end {
            let batches = match replica.read_key_file(id, self.scanned, end).await? {
                Some(batches) => batches,
                None => replica.read(id, self.scanned, READ_BYTES_MAX).await?,
            };
            let Some(last) = batches.last() else { break };
            self.scanned = Header::read(last).map_err(io::Error::other)?.end_offset();
            let tombstones =
                batches.into_iter().filter_map(|batch| Batch::parse(batch).ok()).filter(is_retention_batch);
            self.bytes.extend(tombstones.map(|batch| (batch.header().base_offset, u64::from(batch.header().len))));
            tokio::task::yield_now().await;
        }

        let mut first = 0;
        for segment in segments {
            let end = segment.end.0.max(first);
            segment.bytes = segment.bytes.saturating_sub(self.bytes.range(first..end).map(|(_, bytes)| bytes).sum());
            first = end;
        }
        Ok(())
    }
}
