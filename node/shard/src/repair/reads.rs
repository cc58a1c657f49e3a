//! Serves the readers of a damaged segment from any intact copy, and names the offsets that have none.

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::rejections;
use weft_cluster_membership::range_repair::{MissingCause, MissingRange};
use weft_proto::v1::{Error, LostEvents};

use super::search::RangeSearch;
use crate::replica::ShardReplica;

/// Events that no replica supplied to a reader.
#[derive(Debug)]
struct UnreadableEvents {
    partition: PartitionId,
    missing: MissingRange,
}

impl fmt::Display for UnreadableEvents {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MissingRange { offsets, cause } = &self.missing;
        let problem =
            if *cause == MissingCause::Lost { "no replica has an intact copy" } else { "they are not repaired yet" };
        write!(
            formatter,
            "offsets {} to {} of partition {} are damaged, and {problem}; see `weft cluster status`",
            offsets.start,
            offsets.end - 1,
            self.partition.index
        )
    }
}

impl std::error::Error for UnreadableEvents {}

impl ShardReplica {
    /// Like `Segments::read`, but takes the batches of a damaged segment from any replica that has them.
    pub(crate) async fn read_stored(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        match self.segments.read(partition, from, bytes_max).await {
            // Boxed, so that the futures of ordinary reads stay small.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Box::pin(self.read_any_copy(partition, from.0, bytes_max)).await
            }
            read => read,
        }
    }

    /// Returns the first batch from `from` on that any replica supplies. Its log time is an upper bound for the damaged events before it.
    pub(crate) async fn next_intact_batch(
        self: &Arc<Self>,
        partition: PartitionId,
        mut from: u64,
    ) -> io::Result<Option<Bytes>> {
        loop {
            match self.read(partition, from, 1).await {
                Err(ref error) if let Some(missing) = missing_range(error) => from = missing.offsets.end,
                read => return Ok(read?.into_iter().next()),
            }
        }
    }

    async fn read_any_copy(&self, partition: PartitionId, mut from: u64, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let search = RangeSearch::compatible(self, partition, bytes_max);
        let end = self.segments.list(partition).last().map_or(0, |segment| segment.end.0);
        while from < end {
            match search.find(from..end).await {
                Ok(piece) if piece.batches.is_empty() => from = piece.next,
                Ok(piece) => return Ok(piece.batches),
                Err(missing) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, UnreadableEvents { partition, missing }));
                }
            }
        }
        Ok(Vec::new())
    }
}

/// Returns the offsets that no replica supplied, if a read failed for that reason.
pub(crate) fn missing_range(error: &io::Error) -> Option<&MissingRange> {
    error.get_ref()?.downcast_ref::<UnreadableEvents>().map(|events| &events.missing)
}

/// Returns the error for the offsets or tickets from `first` to `last`, of which no replica has an intact copy.
pub(crate) fn lost_events(partition: PartitionId, first: u64, last: u64, message: String) -> Error {
    let lost = LostEvents { partition: partition.index, first, last, ..LostEvents::default() };
    Error { lost: Some(lost.into()), ..rejections::lost(message) }
}

/// Returns the error for a client if a read failed because its events are lost.
pub(crate) fn loss_of(error: &io::Error) -> Option<Error> {
    let UnreadableEvents { partition, missing } = error.get_ref()?.downcast_ref::<UnreadableEvents>()?;
    let MissingRange { offsets, cause } = missing;
    (*cause == MissingCause::Lost).then(|| lost_events(*partition, offsets.start, offsets.end - 1, error.to_string()))
}

/// Converts the failure of a read to the error for its client.
pub(crate) fn unreadable(partition: PartitionId, error: &io::Error) -> Error {
    match missing_range(error) {
        Some(_) => loss_of(error).unwrap_or_else(|| rejections::corrupt(error.to_string())),
        None => {
            tracing::error!(%partition, %error, "cannot read a segment");
            rejections::corrupt(format!("cannot read partition {partition} on this node; see its log"))
        }
    }
}
