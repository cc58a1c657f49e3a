//! One partition of a Fetch request: its position, and the records collected for it.

use bytes::BytesMut;
use weft_batch::Batch;
use weft_cluster_base::kafka_offsets::KafkaNumbering;
use weft_cluster_events::key_index::is_retention_batch;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::fetch::{FetchPartition, PartitionData};
use weft_kafka_wire::records::{append_commit_marker, append_empty_batch, set_base_offset, set_leader_epoch};
use weft_proto::internal::v1::{PartitionQuery, PartitionRead};

use super::conversions::{self, BatchForm};
use super::space::ResponseSpace;
use super::topics::{ResolvedTopic, UNAVAILABLE};
use crate::codecs::TopicCompression;
use crate::context::RequestContext;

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
    /// The client is to fetch from the broker with this ID.
    Redirected(u32),
    /// Waiting would not help.
    Failed(ErrorCode),
}

pub(super) struct PartitionFetch {
    index: i32,
    /// The next offset to read, and the bytes that the partition's limit still allows.
    pub(super) query: PartitionQuery,
    /// The first value of `query`.
    requested: PartitionQuery,
    pub(super) status: PartitionStatus,
    /// Whether the request has promptly continued the connection's last response.
    pub(super) is_sequential: bool,
    start_offset: u64,
    end_offset: u64,
    stable_offset: u64,
    records: BytesMut,
    /// The records up to `query.offset`, while they do not count for the response yet.
    prepared: BytesMut,
    uses_append_time: bool,
    compression: TopicCompression,
    /// The broker in the client's rack, if it should serve the partition.
    preferred_broker: Option<u32>,
    /// Translates the offsets above, which are Weft's, for the response.
    numbering: KafkaNumbering,
}

impl PartitionFetch {
    pub(super) fn new(topic: Result<&ResolvedTopic, ErrorCode>, request: &FetchPartition) -> PartitionFetch {
        let partition = topic.and_then(|topic| topic.partition(request.partition, request.current_leader_epoch));
        let partition = partition.and_then(|(query, numbering)| match has_diverged(request, &numbering) {
            true => Err(ErrorCode::FENCED_LEADER_EPOCH),
            false => Ok((query, numbering)),
        });
        let status =
            partition.as_ref().map_or_else(|code| PartitionStatus::Failed(*code), |_| PartitionStatus::Unavailable);
        let (query, numbering) = partition.unwrap_or_default();
        let query = PartitionQuery {
            // A negative offset is out of range, which only the leader may report.
            offset: numbering.record_at(u64::try_from(request.fetch_offset).unwrap_or(u64::MAX)),
            bytes_max: u64::try_from(request.partition_max_bytes).unwrap_or(0),
            ..query
        };
        PartitionFetch {
            index: request.partition,
            query,
            requested: query,
            status,
            is_sequential: false,
            numbering,
            start_offset: 0,
            end_offset: 0,
            stable_offset: 0,
            records: BytesMut::new(),
            prepared: BytesMut::new(),
            uses_append_time: topic.is_ok_and(|topic| topic.uses_append_time),
            compression: topic.map(|topic| topic.compression).unwrap_or_default(),
            preferred_broker: None,
        }
    }

    /// Returns the topic's ID and the partition's index.
    pub(super) fn id(&self) -> (u32, u32) {
        (self.query.topic, self.query.partition)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.records.len() as u64
    }

    /// Returns its share of the next read, which has a batch even if the records are prepared.
    pub(super) fn read_bytes_max(&self) -> u64 {
        if self.prepared.is_empty() { self.query.bytes_max } else { self.requested.bytes_max }
    }

    pub(super) fn read_committed(&mut self) {
        self.query.is_committed_only = true;
        self.requested.is_committed_only = true;
    }

    /// Returns the same request from where this one has ended.
    pub(super) fn successor(&self) -> PartitionFetch {
        let query = PartitionQuery { offset: self.query.offset, ..self.requested };
        let numbering = self.numbering.clone();
        let status = PartitionStatus::Unavailable;
        PartitionFetch {
            query,
            requested: query,
            status,
            records: BytesMut::new(),
            prepared: BytesMut::new(),
            numbering,
            ..*self
        }
    }

    /// Keeps the records of `prepared` for their turn, if that was the same request. The next read gets only the current offsets.
    pub(super) fn adopt(&mut self, prepared: PartitionFetch, space: &mut ResponseSpace) {
        let is_same = self.query == prepared.requested
            && self.numbering == prepared.numbering
            && (self.uses_append_time, self.compression) == (prepared.uses_append_time, prepared.compression);
        if is_same && (1..=self.query.bytes_max).contains(&prepared.bytes()) && space.reserve_records(prepared.bytes())
        {
            self.query = PartitionQuery { bytes_max: 0, ..prepared.query };
            self.prepared = prepared.records;
        }
    }

    /// Sends the client to another broker, once a read has shown that its offset is in range. Clients return to the leader after an
    /// out-of-range error, and would otherwise be sent back for ever.
    pub(super) fn prefer(&mut self, broker: u32) {
        self.preferred_broker = Some(broker);
        self.query.bytes_max = 0;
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
    pub(super) async fn collect(
        &mut self,
        context: &RequestContext,
        read: PartitionRead,
        stored_bytes: u64,
        space: &mut ResponseSpace,
    ) {
        // The collected records have been deleted since they were read.
        if read.start_offset > self.requested.offset {
            return self.deny(ErrorCode::OFFSET_OUT_OF_RANGE);
        }
        if read.is_out_of_range {
            return self.fail(ErrorCode::OFFSET_OUT_OF_RANGE);
        }
        self.start_offset = read.start_offset;
        self.end_offset = read.end_offset;
        self.stable_offset = read.stable_offset.unwrap_or(read.end_offset);
        if let Some(broker) = self.preferred_broker {
            self.status = PartitionStatus::Redirected(broker);
            return;
        }
        if !self.prepared.is_empty() {
            let records = std::mem::take(&mut self.prepared);
            if !space.fits(records.len() as u64, self.requested.bytes_max) {
                self.query = self.requested;
                self.status = PartitionStatus::Limited;
                return;
            }
            space.add(records.len() as u64);
            self.records = records;
        }
        let readable_end = if self.query.is_committed_only { self.stable_offset } else { self.end_offset };
        self.status = match self.convert(context, read, stored_bytes, space).await {
            Ok(()) if self.query.offset < readable_end => PartitionStatus::Limited,
            Ok(()) => PartitionStatus::AtEnd,
            Err(status) => status,
        };
    }

    async fn convert(
        &mut self,
        context: &RequestContext,
        read: PartitionRead,
        stored_bytes: u64,
        space: &mut ResponseSpace,
    ) -> Result<(), PartitionStatus> {
        let batches: Result<Vec<_>, _> = read.batches.into_iter().map(Batch::parse).collect();
        let batches = batches.map_err(|error| self.unreadable(&error))?;
        let codecs = context.codecs.in_version(context.version);
        let compression = self.compression;
        let uncompressed = batches.iter().filter(|batch| compression.fetched(batch, codecs).is_none());
        let mut expected_bytes: usize = uncompressed.map(Batch::plain_len).sum();
        let mut turn_bytes = 0;

        for batch in batches {
            // Kafka's retention writes no tombstones, and a sink would delete its own copies of those keys.
            if batch.header().producer.is_none() && is_retention_batch(&batch) {
                continue;
            }
            // The stored size is a close estimate, and avoids converting a batch only to discard it.
            if !space.fits(batch.plain_len() as u64, self.query.bytes_max) {
                return Err(PartitionStatus::Limited);
            }
            let form = BatchForm {
                from_offset: self.query.offset.max(batch.header().base_offset),
                codec: compression.fetched(&batch, codecs),
                // A batch with several times is from another protocol, or older than the setting. Marking it would change them.
                has_append_time: self.uses_append_time && batch.header().min_time_ms == batch.header().max_time_ms,
            };
            if !space.reserve_conversion(&batch, form.codec.is_some(), stored_bytes) {
                return Err(PartitionStatus::OutOfMemory);
            }
            self.records.reserve(std::mem::take(&mut expected_bytes));
            let before = self.records.len();
            if let Err(error) = conversions::append(&context.frontend, &batch, form, &mut self.records).await {
                self.records.truncate(before);
                return Err(self.unreadable(&error));
            }
            let base_offset = self.numbering.to_kafka(form.from_offset);
            set_base_offset(&mut self.records[before..], base_offset.cast_signed());
            self.accept(before, batch.header().end_offset(), space)?;
            turn_bytes += batch.plain_len();
            if turn_bytes >= YIELD_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
        }

        let position = self.numbering.to_kafka(self.query.offset);
        let next = self.numbering.to_kafka(read.next_offset);
        let before = self.records.len();
        if position >= next {
            self.query.offset = self.query.offset.max(read.next_offset);
            Ok(())
        } else if read.stable_offset.is_some() {
            // The last records were aborted. Some clients report a position past them only after a marker.
            append_commit_marker((next - 1).cast_signed(), &mut self.records);
            self.accept(before, read.next_offset, space)
        } else {
            // The last events were compacted or skipped. As in Kafka, an empty batch moves the client past them.
            let last_offset_delta = i32::try_from(next - 1 - position).unwrap_or(i32::MAX - 1);
            append_empty_batch(position.cast_signed(), last_offset_delta, &mut self.records);
            self.accept(
                before,
                self.numbering.end_below(position + u64::from(last_offset_delta.unsigned_abs()) + 1),
                space,
            )
        }
    }

    /// Keeps the batch that was appended at `position` if it is within the limits, and advances to `next_offset`.
    fn accept(&mut self, position: usize, next_offset: u64, space: &mut ResponseSpace) -> Result<(), PartitionStatus> {
        let bytes = (self.records.len() - position) as u64;
        if !space.fits(bytes, self.query.bytes_max) {
            self.records.truncate(position);
            return Err(PartitionStatus::Limited);
        }
        let last_offset = self.numbering.to_kafka(next_offset).saturating_sub(1);
        set_leader_epoch(&mut self.records[position..], self.numbering.epoch_at(last_offset));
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

    /// `has_records` is whether any partition of the response has records.
    pub(super) fn into_response(self, has_records: bool) -> PartitionData {
        // kafkajs discards a whole response that has an error, so a lasting one would stop the other partitions.
        let defers_error = has_records && self.status == PartitionStatus::Failed(ErrorCode::KAFKA_STORAGE_ERROR);
        let error_code = match self.status {
            // The client meets the error with its next request, if it persists.
            _ if !self.records.is_empty() || defers_error => ErrorCode::NONE,
            PartitionStatus::AtEnd | PartitionStatus::Limited | PartitionStatus::Redirected(_) => ErrorCode::NONE,
            PartitionStatus::Unavailable | PartitionStatus::OutOfMemory => UNAVAILABLE,
            PartitionStatus::Failed(code) => code,
        };
        let has_offsets = error_code == ErrorCode::NONE && (!defers_error || !self.records.is_empty());
        let offset = |offset: u64| if has_offsets { self.numbering.to_kafka(offset).cast_signed() } else { -1 };
        PartitionData {
            partition_index: self.index,
            error_code,
            high_watermark: offset(self.end_offset),
            // No aborted transactions are listed, because a `read_committed` response does not have their records.
            last_stable_offset: offset(self.stable_offset),
            log_start_offset: offset(self.start_offset),
            preferred_read_replica: match self.status {
                PartitionStatus::Redirected(broker) => broker.cast_signed(),
                _ => -1,
            },
            records: Some(self.records.freeze()),
            ..PartitionData::default()
        }
    }
}

/// Whether the client's last record is from a lost history. Fencing makes it validate its position.
fn has_diverged(request: &FetchPartition, numbering: &KafkaNumbering) -> bool {
    let (_, end) = numbering.end_of_epoch(request.last_fetched_epoch);
    request.last_fetched_epoch >= 0 && end.is_some_and(|end| request.fetch_offset > end.cast_signed())
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::TopicRecord;
    use weft_proto::v1::OffsetHistory;

    use super::*;

    #[test]
    fn rejects_other_epochs_and_positions_from_a_lost_history() {
        let histories = vec![OffsetHistory { floor: 5_000_000, ends: vec![20] }];
        let topic = ResolvedTopic::from(&TopicRecord { partitions: 1, histories, ..TopicRecord::default() });
        for (current_leader_epoch, last_fetched_epoch, fetch_offset, expected) in [
            (-1, -1, 19, Ok(19)),
            (5, 0, 20, Ok(5_000_000)),
            (5, 5, 21, Ok(5_000_001)),
            (5, 0, 21, Err(ErrorCode::FENCED_LEADER_EPOCH)),
            (0, -1, 3, Err(ErrorCode::FENCED_LEADER_EPOCH)),
            (6, -1, 3, Err(ErrorCode::UNKNOWN_LEADER_EPOCH)),
        ] {
            let request =
                FetchPartition { current_leader_epoch, last_fetched_epoch, fetch_offset, ..Default::default() };
            let fetch = PartitionFetch::new(Ok(&topic), &request);
            let found =
                if let PartitionStatus::Failed(code) = fetch.status { Err(code) } else { Ok(fetch.query.offset) };
            assert_eq!(found, expected, "{request:?}");
        }
    }
}
