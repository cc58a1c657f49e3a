//! Reads that respect Kafka transactions: they stop at the stable offset, and identify aborted batches.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use weft_batch::Header;
use weft_cluster_base::ids::PartitionId;

use super::replica::ShardReplica;

/// Stored batches whose transactions, if any, are decided.
#[derive(Default)]
pub(super) struct StableRead {
    pub(super) batches: Vec<Bytes>,
    /// The base offsets of the aborted ones, in order. Readers must skip them.
    aborted: Vec<u64>,
    /// The stable offset at the time of the read, if transactions use the partition or its last events are lost. If there are no
    /// batches, all up to this offset were deleted.
    pub(super) stable_offset: Option<u64>,
}

impl StableRead {
    /// Wraps batches of which none is to be skipped.
    pub(super) fn unfiltered(batches: Vec<Bytes>) -> StableRead {
        StableRead { batches, ..StableRead::default() }
    }

    /// Whether the batch with this base offset is aborted.
    pub(super) fn is_aborted(&self, base_offset: u64) -> bool {
        self.aborted.binary_search(&base_offset).is_ok()
    }
}

impl ShardReplica {
    /// The offset up to which all events are decided and may be read.
    pub(super) fn stable_end(&self, partition: PartitionId) -> u64 {
        match self.readable_end(partition) {
            (end, false) => end,
            (end, true) => self.state().shard.partition(partition).map_or(0, |it| it.stable_offset().0.min(end)),
        }
    }

    /// Whether a mirror's promotion may have discarded events from an offset on.
    pub(super) fn has_discarded_from(&self, id: PartitionId, from: u64) -> bool {
        self.readable_end(id).1 && self.state().shard.partition(id).is_some_and(|it| from < it.discarded_below().0)
    }

    /// Like [`ShardReplica::read`], up to the stable offset.
    pub(super) async fn read_stable(
        self: &Arc<Self>,
        partition: PartitionId,
        from: u64,
        bytes_max: usize,
    ) -> io::Result<StableRead> {
        if let (end, false) = self.readable_end(partition) {
            let batches = self.read_below(partition, from, end, bytes_max).await?;
            let is_lost = batches.is_empty() && from < end && self.state().shard.ends_with_loss(partition, from, end);
            return Ok(StableRead { stable_offset: is_lost.then_some(end), ..StableRead::unfiltered(batches) });
        }
        loop {
            let purges = self.purges.load(Ordering::Acquire);
            let stable_offset = self.stable_end(partition);
            let batches = self.read_below(partition, from, stable_offset, bytes_max).await?;
            if let Some(read) = self.classify(partition, batches, purges)? {
                return Ok(StableRead { stable_offset: Some(stable_offset), ..read });
            }
        }
    }

    /// Finds the aborted batches among decided ones. Returns `None` if aborted ranges were forgotten since `purges` was loaded, because
    /// their batches would then pass for committed.
    pub(super) fn classify(&self, id: PartitionId, batches: Vec<Bytes>, purges: u64) -> io::Result<Option<StableRead>> {
        let mut read = StableRead::default();
        let state = self.state();
        if self.purges.load(Ordering::Acquire) != purges {
            return Ok(None);
        }
        let Some(partition) = state.shard.partition(id) else { return Ok(Some(read)) };
        for batch in batches {
            let header = Header::read(&batch).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            // Retention has deleted this batch during the read, and with it any record of an abort.
            if header.end_offset() <= partition.start().0 {
                continue;
            }
            if partition.transactions().is_some_and(|transactions| transactions.aborted().contains(&header)) {
                read.aborted.push(header.base_offset);
            }
            read.batches.push(batch);
        }
        Ok(Some(read))
    }
}
