//! Finds a key's value among the events beyond the stable offset, so that an open Kafka transaction affects only its own keys.

use std::io;
use std::sync::Arc;

use weft_batch::{Batch, BatchError};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::key_index::{KeyDigest, KeyIndex, UnstableChanges, UnstableWrite, WritingTransaction};
use weft_proto::v1::{Error, ErrorCode};

use super::expiry::READ_BYTES_MAX;
use super::{KeyPosition, PartitionBounds};
use crate::replica::ShardReplica;

impl ShardReplica {
    /// Looks up the latest committed event of a key, in an index that covers at least `bounds`, which it may advance.
    /// Cancel-safe: a load continues in its own task.
    pub(super) async fn indexed(
        self: &Arc<Self>,
        partition: PartitionId,
        key: KeyDigest,
        bounds: &mut PartitionBounds,
    ) -> Result<KeyPosition, Error> {
        loop {
            let look_up = |index: &KeyIndex| {
                let latest = index.latest(key, bounds.retained.start);
                let expires = latest.and_then(|offset| index.expiry(offset));
                let stable = KeyPosition { latest, expires, end: index.end(), is_undecided: false };
                (stable, index.unstable_writes(key).collect::<Vec<_>>(), index.unreadable_for(key))
            };
            let (stable, writes, unreadable) = self.with_index(partition, bounds, look_up).await?;
            let stable_end = stable.end;
            if let Some(position) = self.resolve(partition, stable, &writes) {
                match unreadable {
                    // A committed write beyond the stable offset supersedes the damaged events.
                    Some(offsets) if position.end <= stable_end => self.recheck_damage(partition, &offsets).await?,
                    _ => return Ok(position),
                }
            }
            *bounds = self.bounds(partition)?;
        }
    }

    /// Applies the newest committed one of a key's unstable writes. Returns `None` if the stable offset has passed a write of a
    /// transaction, because its abort may then be forgotten.
    fn resolve(&self, id: PartitionId, mut position: KeyPosition, writes: &[UnstableWrite]) -> Option<KeyPosition> {
        for write in writes {
            if let Some(WritingTransaction { producer_id, .. }) = write.transaction {
                let state = self.state();
                let partition = state.shard.partition(id).filter(|it| it.stable_offset() <= write.offset)?;
                let is_open =
                    partition.transactions().is_some_and(|it| it.open_at(producer_id, write.offset).is_some());
                position.is_undecided |= is_open;
                if is_open || partition.transactions().is_some_and(|it| it.aborted().covers(producer_id, write.offset))
                {
                    continue;
                }
            }
            let latest = (!write.is_tombstone).then_some(write.offset);
            return Some(KeyPosition { latest, expires: write.expires, end: Offset(write.offset.0 + 1), ..position });
        }
        Some(position)
    }

    /// Reads the next events beyond the stable offset. Returns `None` if that has passed `from`.
    pub(super) async fn read_unstable(&self, id: PartitionId, from: Offset) -> io::Result<Option<UnstableChanges>> {
        let damaged = |error: BatchError| io::Error::new(io::ErrorKind::InvalidData, error);
        let _permit = self.shared.keys.reads.acquire().await;
        let stored = self.read_stored(id, from, READ_BYTES_MAX).await?;
        self.check_gaps(id, from.0, &stored)?;
        let batches: Vec<Batch> = stored.into_iter().map(Batch::parse).collect::<Result<_, _>>().map_err(damaged)?;
        let end = batches.last().map(|batch| Offset(batch.header().end_offset()));

        let Some(batches) = self.with_transactions(id, from, batches) else { return Ok(None) };
        let Some(end) = end else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the events from {from} on are missing")));
        };
        let decode = move || -> Result<UnstableChanges, BatchError> {
            let mut changes = UnstableChanges::ending_at(end);
            for (batch, transaction) in batches {
                changes.add(&batch, transaction)?;
            }
            Ok(changes)
        };
        self.shared.host.run_blocking(decode).await.map(Some).map_err(damaged)
    }

    /// Drops the aborted batches, and pairs the others with their open transactions.
    fn with_transactions(
        &self,
        id: PartitionId,
        from: Offset,
        batches: Vec<Batch>,
    ) -> Option<Vec<(Batch, Option<WritingTransaction>)>> {
        let state = self.state();
        let transactions = state.shard.partition(id).filter(|it| it.stable_offset() <= from)?.transactions()?;
        let kept = batches.into_iter().filter(|batch| !transactions.aborted().contains(batch.header()));
        let paired = kept.map(|batch| {
            let header = batch.header();
            let open = header.producer.and_then(|it| transactions.open_at(it.id, Offset(header.base_offset)));
            (batch, open)
        });
        Some(paired.collect())
    }
}

/// The error for a key whose value depends on an open transaction. Forwarders retry it.
pub(crate) fn held_back(partition: PartitionId) -> Error {
    let message = format!(
        "an open Kafka transaction has written the key in partition {}; try again, and see `weft transaction list`",
        partition.index
    );
    error(ErrorCode::NotReady, message)
}
