//! One partition of a Fetch request: its position, and the records collected for it.

use bytes::BytesMut;
use weft_batch::Batch;
use weft_cluster_events::key_index::is_retention_batch;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::fetch::{FetchPartition, PartitionData};
use weft_kafka_wire::records::{append_commit_marker, append_empty_batch, mark_append_time};
use weft_proto::internal::v1::{PartitionQuery, PartitionRead};

use super::space::ResponseSpace;
use super::topics::{ResolvedTopic, UNAVAILABLE};
use crate::convert::append_record_batch;

/// Bytes to convert before other connections on the same thread get a turn.
const YIELD_BYTES: usize = 256 << 10;

/// The result of the latest read of a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PartitionStatus {
    /// Everything up to the end has been collected.
    AtEnd,
    /// More events exist than the response can take.
    Limited,
    /// The partition has no leader at the moment, or has not been read.
    Unavailable,
    /// The memory budget cannot take the next batch.
    OutOfMemory,
    /// Waiting would not help.
    Failed(ErrorCode),
}

pub(super) struct PartitionFetch {
    index: i32,
    /// The next offset to read, and the bytes that the partition's limit still allows.
    pub(super) query: PartitionQuery,
    pub(super) status: PartitionStatus,
    start_offset: u64,
    end_offset: u64,
    stable_offset: u64,
    records: BytesMut,
    uses_append_time: bool,
}

impl PartitionFetch {
    pub(super) fn new(topic: Result<ResolvedTopic, ErrorCode>, request: &FetchPartition) -> PartitionFetch {
        let query = topic.and_then(|topic| topic.query(request.partition));
        PartitionFetch {
            index: request.partition,
            query: PartitionQuery {
                // A negative offset is out of range, which only the leader may report.
                offset: u64::try_from(request.fetch_offset).unwrap_or(u64::MAX),
                bytes_max: u64::try_from(request.partition_max_bytes).unwrap_or(0),
                ..query.unwrap_or_default()
            },
            status: query.map_or_else(PartitionStatus::Failed, |_| PartitionStatus::Unavailable),
            start_offset: 0,
            end_offset: 0,
            stable_offset: 0,
            records: BytesMut::new(),
            uses_append_time: topic.is_ok_and(|topic| topic.uses_append_time),
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.status, PartitionStatus::Failed(_))
    }

    pub(super) fn fail(&mut self, code: ErrorCode) {
        self.status = if code == UNAVAILABLE { PartitionStatus::Unavailable } else { PartitionStatus::Failed(code) };
    }

    /// Discards the collected records, because the client may not have them.
    pub(super) fn deny(&mut self, code: ErrorCode) {
        self.records = BytesMut::new();
        self.status = PartitionStatus::Failed(code);
    }

    /// Converts as much of a read as the limits allow. `stored_bytes` is the size of all reads that are held meanwhile.
    pub(super) async fn collect(&mut self, read: PartitionRead, stored_bytes: u64, space: &mut ResponseSpace) {
        if read.is_out_of_range {
            return self.fail(ErrorCode::OFFSET_OUT_OF_RANGE);
        }
        self.start_offset = read.start_offset;
        self.end_offset = read.end_offset;
        self.stable_offset = read.stable_offset.unwrap_or(read.end_offset);
        let readable_end = if self.query.is_committed_only { self.stable_offset } else { self.end_offset };
        self.status = match self.convert(read, stored_bytes, space).await {
            Ok(()) if self.query.offset < readable_end => PartitionStatus::Limited,
            Ok(()) => PartitionStatus::AtEnd,
            Err(status) => status,
        };
    }

    async fn convert(
        &mut self,
        read: PartitionRead,
        stored_bytes: u64,
        space: &mut ResponseSpace,
    ) -> Result<(), PartitionStatus> {
        let batches: Result<Vec<_>, _> = read.batches.into_iter().map(Batch::parse).collect();
        let batches = batches.map_err(|error| self.unreadable(&error))?;
        let mut expected_bytes: usize = batches.iter().map(Batch::plain_len).sum();
        let mut yielded_at = self.records.len();

        for batch in batches {
            // Kafka's retention writes no tombstones, and a sink would delete its own copies of those keys.
            if batch.header().producer.is_none() && is_retention_batch(&batch) {
                continue;
            }
            // The stored size is a close estimate, and avoids converting a batch only to discard it.
            if !space.fits(batch.plain_len() as u64, self.query.bytes_max) {
                return Err(PartitionStatus::Limited);
            }
            if !space.reserve_conversion(&batch, stored_bytes) {
                return Err(PartitionStatus::OutOfMemory);
            }
            self.records.reserve(std::mem::take(&mut expected_bytes));
            let before = self.records.len();
            if let Err(error) = append_record_batch(&batch, self.query.offset, &mut self.records) {
                self.records.truncate(before);
                return Err(self.unreadable(&error));
            }
            // A batch with several times is from another protocol, or older than the setting. Marking it would change them.
            if self.uses_append_time && batch.header().min_time_ms == batch.header().max_time_ms {
                mark_append_time(&mut self.records[before..]);
            }
            self.accept(before, batch.header().end_offset(), space)?;
            if self.records.len() - yielded_at >= YIELD_BYTES {
                yielded_at = self.records.len();
                tokio::task::yield_now().await;
            }
        }

        // The last records were aborted. Some clients report a position past them only after a marker.
        if self.query.offset < read.next_offset && read.stable_offset.is_some() {
            let before = self.records.len();
            append_commit_marker((read.next_offset - 1).cast_signed(), &mut self.records);
            self.accept(before, read.next_offset, space)?;
        }
        // The last events were compacted or skipped. As in Kafka, an empty batch moves the client past them.
        if self.query.offset < read.next_offset {
            let last_offset_delta = i32::try_from(read.next_offset - 1 - self.query.offset).unwrap_or(i32::MAX - 1);
            let before = self.records.len();
            append_empty_batch(self.query.offset.cast_signed(), last_offset_delta, &mut self.records);
            self.accept(before, self.query.offset + u64::from(last_offset_delta.unsigned_abs()) + 1, space)?;
        }
        Ok(())
    }

    /// Keeps the batch that was appended at `position` if it is within the limits, and advances to `next_offset`.
    fn accept(&mut self, position: usize, next_offset: u64, space: &mut ResponseSpace) -> Result<(), PartitionStatus> {
        let bytes = (self.records.len() - position) as u64;
        if !space.fits(bytes, self.query.bytes_max) {
            self.records.truncate(position);
            return Err(PartitionStatus::Limited);
        }
        space.add(bytes);
        self.query.bytes_max = self.query.bytes_max.saturating_sub(bytes);
        self.query.offset = next_offset;
        Ok(())
    }

    fn unreadable(&self, error: &dyn std::error::Error) -> PartitionStatus {
        let PartitionQuery { topic, partition, offset, .. } = self.query;
        tracing::warn!(topic, partition, offset, %error, "cannot convert a stored batch for a Kafka client");
        PartitionStatus::Failed(ErrorCode::KAFKA_STORAGE_ERROR)
    }

    pub(super) fn into_response(self) -> PartitionData {
        let error_code = match self.status {
            // The client meets the error with its next request, if it persists.
            _ if !self.records.is_empty() => ErrorCode::NONE,
            PartitionStatus::AtEnd | PartitionStatus::Limited => ErrorCode::NONE,
            PartitionStatus::Unavailable | PartitionStatus::OutOfMemory => UNAVAILABLE,
            PartitionStatus::Failed(code) => code,
        };
        let offset = |offset: u64| if error_code == ErrorCode::NONE { offset.cast_signed() } else { -1 };
        PartitionData {
            partition_index: self.index,
            error_code,
            high_watermark: offset(self.end_offset),
            // No aborted transactions are listed, because a `read_committed` response does not have their records.
            last_stable_offset: offset(self.stable_offset),
            log_start_offset: offset(self.start_offset),
            records: Some(self.records.freeze()),
            ..PartitionData::default()
        }
    }
}
