//! Reads stored batches from several partitions within byte limits.

use std::io;

use weft_batch::Batch;
use weft_cluster_base::errors::error;
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{PartitionQuery, PartitionRead, ReadQuery};
use weft_proto::v1::{Error, ErrorCode};

use super::{OffsetBounds, READ_BYTES_MAX, ServedPartition, confirm_shards};
use crate::ShardManager;
use crate::stable::StableRead;

/// The space that remains in a response.
struct ResponseSpace {
    /// Counts uncompressed bytes, which bound both the response and the work of decoding it.
    bytes: u64,
    /// The first batch is included whatever its size, so that a reader always makes progress.
    is_empty: bool,
}

impl ShardManager {
    /// Reads the partitions in order, until the query's limit is reached.
    pub(super) async fn read_batches(&self, query: &ReadQuery) -> Vec<Result<PartitionRead, Error>> {
        let partitions: Vec<_> =
            query.partitions.iter().map(|it| self.served_partition(it, query.allows_follower)).collect();

        // A deposed leader can have a stale end offset, and a client discards a position that is out of range. Offsets within the
        // range need no confirmation, because applied events are committed.
        let mut out_of_range = Vec::new();
        for (partition, query) in partitions.iter().zip(&query.partitions) {
            if let Ok(partition) = partition
                && partition.bounds().is_ok_and(|bounds| !bounds.contains(query.offset))
            {
                out_of_range.push(partition);
            }
        }
        let confirmed = confirm_shards(out_of_range).await;

        let mut space = ResponseSpace { bytes: query.bytes_max.min(READ_BYTES_MAX), is_empty: true };
        let mut results = Vec::with_capacity(partitions.len());
        for (partition, query) in partitions.into_iter().zip(&query.partitions) {
            results.push(match partition {
                Ok(ref partition @ ServedPartition { follower: Some(follower), .. }) => {
                    follower.run(&partition.replica, partition.read(query, false, &mut space)).await
                }
                Ok(partition) => partition.read(query, confirmed.contains(&partition.replica.shard), &mut space).await,
                Err(error) => Err(error),
            });
        }
        results
    }
}

impl OffsetBounds {
    fn contains(&self, offset: u64) -> bool {
        (self.start..=self.next).contains(&offset)
    }
}

impl ServedPartition {
    async fn read(
        &self,
        query: &PartitionQuery,
        is_confirmed: bool,
        space: &mut ResponseSpace,
    ) -> Result<PartitionRead, Error> {
        let bounds = self.bounds()?;
        let mut read = PartitionRead {
            start_offset: bounds.start,
            end_offset: bounds.end,
            stable_offset: bounds.stable,
            next_offset: query.offset,
            ..PartitionRead::default()
        };
        if !bounds.contains(query.offset) {
            read.is_out_of_range = true;
            return if is_confirmed { Ok(read) } else { Err(rejections::elsewhere(None)) };
        }

        // The applied state is briefly ahead of the segments.
        let readable_end = self.readable_end(query);
        let mut partition_bytes = query.bytes_max;
        while read.next_offset < readable_end {
            let bytes_max = partition_bytes.min(space.bytes);
            if bytes_max == 0 && !space.is_empty {
                break;
            }
            let (batches, stable) = match self.batches_from(query, read.next_offset, readable_end, bytes_max).await {
                // The reader gets the intact batches now, and meets the damage with its next query.
                Err(cause) if cause.code() == ErrorCode::Corrupt && read.next_offset > query.offset => break,
                found => found?,
            };
            if batches.is_empty() {
                read.next_offset = readable_end;
            }
            for batch in batches {
                let bytes = batch.plain_len() as u64;
                if bytes > partition_bytes.min(space.bytes) && !space.is_empty {
                    // Charging a read that yields nothing bounds the work for many partitions with large batches.
                    if read.batches.is_empty() {
                        space.bytes = space.bytes.saturating_sub(bytes);
                    }
                    partition_bytes = 0;
                    break;
                }
                partition_bytes = partition_bytes.saturating_sub(bytes);
                *space = ResponseSpace { bytes: space.bytes.saturating_sub(bytes), is_empty: false };
                read.next_offset = batch.header().end_offset();
                // Aborted batches are charged too, which bounds the work for a long run of them.
                if !stable.is_aborted(batch.header().base_offset) {
                    read.batches.push(batch.bytes().clone());
                }
            }
            // Reading again is worthwhile only if the last read stopped early, at the end of a cache or of a file.
            if !read.batches.is_empty() && partition_bytes.min(space.bytes) < bytes_max / 2 {
                break;
            }
        }
        if query.is_committed_only && read.stable_offset.is_some() {
            read.stable_offset = Some(self.readable_end(query));
            read.end_offset = self.replica.end(self.id).max(read.next_offset);
        } else {
            read.end_offset = readable_end.max(read.next_offset);
            read.stable_offset = read.stable_offset.map(|stable| stable.min(read.end_offset));
        }
        Ok(read)
    }

    /// Reads at least one batch from `from` on, unless compaction has removed all events from there to `end`.
    /// Also returns which of them the query must skip as aborted.
    pub(super) async fn batches_from(
        &self,
        query: &PartitionQuery,
        from: u64,
        end: u64,
        bytes_max: u64,
    ) -> Result<(Vec<Batch>, StableRead), Error> {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let stored = match query.is_committed_only || self.replica.has_discarded_from(self.id, from) {
            true => self.replica.read_stable(self.id, from, bytes_max).await,
            false => self.replica.read(self.id, from, bytes_max).await.map(StableRead::unfiltered),
        };

        // Checked after the read, so that events that were deleted meanwhile are not mistaken for a gap from compaction.
        let bounds = self.bounds()?;
        if from < bounds.start {
            return Err(error(ErrorCode::NotReady, format!("retention trimmed partition {} during a read", self.id)));
        }
        let corrupt = |cause: String| self.unreadable(&io::Error::new(io::ErrorKind::InvalidData, cause));
        let mut read = stored.map_err(|cause| self.unreadable(&cause))?;
        let stored = std::mem::take(&mut read.batches);
        if stored.is_empty() && bounds.whole_from < end {
            return Err(corrupt(format!("events {from} to {} are missing", end - 1)));
        }

        // The limit counts uncompressed bytes, so it can be reached after a fraction of the batches.
        let mut batches = Vec::with_capacity(stored.len());
        let mut plain_bytes = 0;
        for bytes in stored {
            let batch = Batch::parse(bytes).map_err(|cause| corrupt(cause.to_string()))?;
            plain_bytes += batch.plain_len();
            batches.push(batch);
            if plain_bytes > bytes_max {
                break;
            }
        }
        Ok((batches, read))
    }
}
