//! Packs the records of a Kafka batch into one batch of events.

use bytes::Bytes;
use weft_api::checks;
use weft_batch::{
    BareEvent, BatchError, Compression, EXACT_TIME, Envelope, KEY_BYTES_MAX, Limits, Packer, Producer, RAW_HEADERS_MAX,
    TOMBSTONE, has_large_fields,
};
use weft_cluster_base::Feature;
use weft_cluster_events::rejections::{bad_batch, invalid, keyless};
use weft_kafka_wire::records::{Record, RecordBatch, RecordsError};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, Event};

use super::headers::read_headers;
use super::raw_headers::{PACKED_HEADERS, to_entries};

/// Marks a `time_ms` of 0 as a time, so that it is not replaced when the event is packed again as a dead letter.
const UNIX_EPOCH: &str = "1970-01-01T00:00:00Z";
/// The most that a record without headers grows as an encoded event, unless it is a tombstone.
const GROWTH_BYTES: usize = 8;

/// How a batch is packed.
#[derive(Clone, Copy)]
pub(crate) struct PackOptions<'a> {
    pub(crate) topic: &'a TopicRecord,
    /// The cluster's feature level.
    pub(crate) level: u32,
    pub(crate) producer: Option<Producer>,
    /// Replaces the records' timestamps.
    pub(crate) append_time_ms: Option<i64>,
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
    let PackOptions { topic, level, producer, append_time_ms, compression, bytes_max } = options;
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
        let is_keyless = record.key.is_none_or(|key| key.is_empty() && level < Feature::LargeFields.level());
        let event = if requires_key && is_keyless {
            Err(keyless(&topic.name))
        } else if bare_event(&record).is_some_and(|event| packer.push_bare(event).is_ok()) {
            continue;
        } else {
            // If the fast path fails, the general one reports why.
            to_event(record, topic, level)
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

/// Returns the record's event, if it needs no flag, attribute or header.
fn bare_event<'a>(record: &Record<'a>) -> Option<BareEvent<'a>> {
    let event = BareEvent { key: record.key.unwrap_or_default(), data: record.value?, time_ms: record.timestamp };
    let has_ordinary_key = record.key.is_none_or(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
    (record.headers.len() == 0 && has_ordinary_key && (event.time_ms > 0 || event.time_ms == -1)).then_some(event)
}

/// Returns the record's event, checked against the limits.
///
/// Headers are stored in the most convenient form that fits. The last one adds only a few bytes, so a record is limited by its own
/// size.
fn to_event(record: Record<'_>, topic: &TopicRecord, level: u32) -> Result<Event, Error> {
    let key = record.key.unwrap_or_default();
    let is_tombstone = !key.is_empty() && record.value.is_none();
    let mut base = Event {
        key: Bytes::copy_from_slice(key),
        data: Bytes::copy_from_slice(record.value.unwrap_or_default()),
        r#type: if is_tombstone { TOMBSTONE.to_owned() } else { String::new() },
        time_ms: record.timestamp,
        empty_key: record.key.is_some() && key.is_empty(),
        null_data: record.value.is_none(),
        ..Event::default()
    };
    if base.time_ms == 0 {
        base.headers.insert(EXACT_TIME.to_owned(), UNIX_EPOCH.to_owned());
    }
    let check = |event: &Event| checks::event(event, topic.event_bytes_max).and_then(|()| check_level(event, level));
    if record.headers.len() == 0 {
        return check(&base).map(|()| base);
    }

    // On a deduplicating topic, an event with an ID needs a batch of its own, but a Kafka batch cannot be split.
    let mut event = base.clone();
    read_headers(&record.headers, topic.dedup_window_ms == 0, &mut event);
    if check(&event).is_ok() {
        return Ok(event);
    }

    // Only the raw headers are needed to restore the record.
    event.raw_headers = to_entries(record.headers.clone(), RAW_HEADERS_MAX);
    for headers in [base.headers.clone(), Default::default()] {
        event.headers = headers;
        if check(&event).is_ok() {
            return Ok(event);
        }
    }
    base.raw_headers = to_entries(record.headers, 1);
    check(&base).map(|()| base)
}

/// Rejects an event that a node of an earlier release would not restore from a backup, or would convert wrongly.
fn check_level(event: &Event, level: u32) -> Result<(), Error> {
    let is_packed = || event.raw_headers.last().is_some_and(|last| last.name == PACKED_HEADERS);
    if level >= Feature::LargeFields.level() || !(has_large_fields(event) || is_packed()) {
        return Ok(());
    }
    Err(invalid(format!(
        "at feature level {level}, a record can have a key of 4 KiB, and 64 headers of 16 KiB in total with UTF-8 names of 128 \
         bytes; upgrade all nodes, then run `weft cluster upgrade finalize`"
    )))
}
