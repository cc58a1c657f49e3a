//! Packs the records of a Kafka batch into one batch of events.

use bytes::Bytes;
use weft_batch::{BatchError, Compression, Envelope, Limits, Packer, Producer};
use weft_cluster_events::rejections::{bad_batch, keyless};
use weft_kafka_mapping::events::{bare_event, to_event};
use weft_kafka_wire::records::{RecordBatch, RecordsError};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::Error;

/// The most that a record without headers grows as an encoded event, unless it is a tombstone.
const GROWTH_BYTES: usize = 8;

/// How a batch is packed.
#[derive(Clone, Copy)]
pub(crate) struct PackOptions<'a> {
    pub(crate) topic: &'a TopicRecord,
    pub(crate) producer: Option<Producer>,
    /// Replaces the records' timestamps.
    pub(crate) append_time_ms: Option<i64>,
    pub(crate) compression: Compression,
    /// Whether `ce_id` becomes the event's ID.
    pub(crate) takes_ids: bool,
    /// Limits the decompressed records, and the packed batch before compression.
    pub(crate) bytes_max: usize,
}

/// The reason that a batch cannot be packed.
#[derive(Debug, PartialEq)]
pub(crate) enum PackError {
    /// The batch exceeds [`PackOptions::bytes_max`].
    TooLarge,
    Malformed(RecordsError),
    Rejected {
        /// In order. Each error's `event_index` names the record at fault.
        errors: Vec<Error>,
        /// The batch with an empty event for each invalid record, so that the others can still be validated.
        others: Bytes,
    },
    /// The producer's sequence numbers are out of range.
    Unpackable(Error),
}

impl From<RecordsError> for PackError {
    fn from(error: RecordsError) -> PackError {
        match error {
            RecordsError::TooLarge(_) => PackError::TooLarge,
            error => PackError::Malformed(error),
        }
    }
}

/// Converts all records of a batch, or reports all that are invalid.
pub(crate) fn pack_records(batch: &RecordBatch<'_>, options: PackOptions<'_>) -> Result<Bytes, PackError> {
    let PackOptions { topic, producer, append_time_ms, compression, takes_ids, bytes_max } = options;
    let block = batch.decompress(bytes_max)?;
    let event_bytes = topic.event_bytes_max as usize;
    let mut packer = Packer::new(Limits { batch_bytes: bytes_max, event_bytes, compression, ..Limits::default() });
    // The count is only a claim so far.
    let count = (batch.count as usize).min(bytes_max / weft_batch::ENVELOPE_BYTES);
    packer.reserve(count, bytes_max.min(block.len_bytes() + count * GROWTH_BYTES));

    let requires_key = topic.retention.is_some_and(|retention| retention.compacted());
    let mut errors = Vec::new();
    for (record, index) in block.records().zip(0..) {
        let mut record = record?;
        record.timestamp = append_time_ms.unwrap_or(record.timestamp);
        let event = if requires_key && record.key.is_none() {
            Err(keyless(&topic.name))
        } else if bare_event(&record).is_some_and(|event| packer.push_bare(event).is_ok()) {
            continue;
        } else {
            // If the fast path fails, the general one reports why.
            to_event(record, topic, takes_ids)
        };
        let error = match event.map(|event| packer.push(&event, 0)) {
            Ok(Ok(())) => continue,
            Ok(Err(BatchError::Full)) => return Err(PackError::TooLarge),
            Ok(Err(error)) => bad_batch(error),
            Err(error) => error,
        };
        errors.push(Error { event_index: Some(index), ..error });
        packer.push_record(Envelope::default(), &[], 0).map_err(|_| PackError::TooLarge)?;
    }
    let packed = packer.finish(None, producer).map_err(|error| PackError::Unpackable(bad_batch(error)))?;
    if errors.is_empty() { Ok(packed) } else { Err(PackError::Rejected { errors, others: packed }) }
}
