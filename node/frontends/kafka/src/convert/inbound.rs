//! Packs the records of a Kafka batch into one batch of events.

use bytes::Bytes;
use weft_api::checks;
use weft_batch::{
    BareEvent, BatchError, Compression, EXACT_TIME, HEADERS_BYTES_MAX, HEADERS_MAX, Limits, Packer, Producer, TOMBSTONE,
};
use weft_cluster_events::rejections::{bad_batch, invalid, keyless};
use weft_kafka_wire::records::{Record, RecordBatch, RecordHeader, RecordsError};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, Event};

use super::headers::{raw_headers, read_headers};

/// Marks a `time_ms` of 0 as a time, so that it is not replaced when the event is packed again as a dead letter.
const UNIX_EPOCH: &str = "1970-01-01T00:00:00Z";
/// Headers beyond this multiple of the limits are rejected before they are copied. Attributes and dead-letter headers do not
/// count towards the limits, so the exact check needs the event.
const HEADER_LIMITS_FACTOR: usize = 4;
/// The most that a record without headers grows as an encoded event, unless it is a tombstone.
const GROWTH_BYTES: usize = 8;

/// How a batch is packed.
#[derive(Clone, Copy)]
pub(crate) struct PackOptions<'a> {
    pub(crate) topic: &'a TopicRecord,
    pub(crate) producer: Option<Producer>,
    pub(crate) compression: Compression,
    /// Limits the decompressed records, and the packed batch before compression.
    pub(crate) bytes_max: usize,
}

/// The reason that a batch cannot be packed.
#[derive(Debug, PartialEq)]
pub(crate) enum PackError {
    /// The batch exceeds [`PackOptions::bytes_max`].
    TooLarge,
    Malformed(RecordsError),
    /// The error's `event_index` names the record at fault, if there is one.
    Rejected(Error),
}

impl From<RecordsError> for PackError {
    fn from(error: RecordsError) -> PackError {
        match error {
            RecordsError::TooLarge(_) => PackError::TooLarge,
            error => PackError::Malformed(error),
        }
    }
}

/// Converts all records of a batch, or fails at the first invalid one.
pub(crate) fn pack_records(batch: &RecordBatch<'_>, options: PackOptions<'_>) -> Result<Bytes, PackError> {
    let PackOptions { topic, producer, compression, bytes_max } = options;
    let block = batch.decompress(bytes_max)?;
    let event_bytes = topic.event_bytes_max as usize;
    let mut packer = Packer::new(Limits { batch_bytes: bytes_max, event_bytes, compression, ..Limits::default() });
    // The count is only a claim so far.
    let count = (batch.count as usize).min(bytes_max / weft_batch::ENVELOPE_BYTES);
    packer.reserve(count, bytes_max.min(block.len_bytes() + count * GROWTH_BYTES));

    let requires_key = topic.retention.is_some_and(|retention| retention.compacted());
    for (record, index) in block.records().zip(0..) {
        let record = record?;
        let rejected = |error: Error| PackError::Rejected(Error { event_index: Some(index), ..error });
        if requires_key && record.key.is_none_or(<[u8]>::is_empty) {
            return Err(rejected(keyless(&topic.name)));
        }
        // If the fast path fails, the general one reports why.
        if bare_event(&record).is_some_and(|event| packer.push_bare(event).is_ok()) {
            continue;
        }
        let event = to_event(record, topic).map_err(rejected)?;
        packer.push(&event, 0).map_err(|error| match error {
            BatchError::Full => PackError::TooLarge,
            error => rejected(bad_batch(error)),
        })?;
    }
    packer.finish(None, producer).map_err(|error| PackError::Rejected(bad_batch(error)))
}

/// Returns the record's event, if it needs no flag, attribute or header.
fn bare_event<'a>(record: &Record<'a>) -> Option<BareEvent<'a>> {
    let event = BareEvent { key: record.key.unwrap_or_default(), data: record.value?, time_ms: record.timestamp };
    let has_empty_key = record.key.is_some() && event.key.is_empty();
    (record.headers.len() == 0 && !has_empty_key && (event.time_ms > 0 || event.time_ms == -1)).then_some(event)
}

/// Returns the record's event, checked against the limits.
fn to_event(record: Record<'_>, topic: &TopicRecord) -> Result<Event, Error> {
    let count = record.headers.len();
    let bytes = record.headers.len_bytes();
    if count > HEADER_LIMITS_FACTOR * HEADERS_MAX || bytes > HEADER_LIMITS_FACTOR * HEADERS_BYTES_MAX {
        return Err(invalid(format!(
            "the record has {count} headers with {bytes} bytes; at most {HEADERS_MAX} headers with {HEADERS_BYTES_MAX} \
             bytes in total are allowed"
        )));
    }

    let key = record.key.unwrap_or_default();
    let is_tombstone = !key.is_empty() && record.value.is_none();
    let mut event = Event {
        key: Bytes::copy_from_slice(key),
        data: Bytes::copy_from_slice(record.value.unwrap_or_default()),
        r#type: if is_tombstone { TOMBSTONE.to_owned() } else { String::new() },
        time_ms: record.timestamp,
        empty_key: record.key.is_some() && key.is_empty(),
        null_data: record.value.is_none(),
        ..Event::default()
    };
    if event.time_ms == 0 {
        event.headers.insert(EXACT_TIME.to_owned(), UNIX_EPOCH.to_owned());
    }
    let headers: Vec<RecordHeader<'_>> = record.headers.collect();
    if !headers.is_empty() {
        // On a deduplicating topic, an event with an ID needs a batch of its own, but a Kafka batch cannot be split.
        read_headers(&headers, topic.dedup_window_ms == 0, &mut event);
    }
    let check = |event: &Event| checks::event(event, topic.event_bytes_max);
    if check(&event).is_ok() {
        return Ok(event);
    }

    // The header map and the raw headers share the limits, and only the raw headers are needed to restore the record.
    event.raw_headers = raw_headers(&headers);
    let is_epoch = event.time_ms == 0;
    event.headers.retain(|name, _| is_epoch && name == EXACT_TIME);
    if check(&event).is_err() {
        event.headers.clear();
        check(&event)?;
    }
    Ok(event)
}
