//! Converts a Kafka record to an event.

use bytes::Bytes;
use weft_api::checks;
use weft_batch::{BareEvent, EXACT_TIME, KEY_BYTES_MAX, RAW_HEADERS_MAX, TOMBSTONE};
use weft_kafka_wire::records::Record;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, Event};

use crate::headers::read_headers;
use crate::raw_headers::to_entries;

/// Marks a `time_ms` of 0 as a time, so that it is not replaced when the event is packed again as a dead letter.
const UNIX_EPOCH: &str = "1970-01-01T00:00:00Z";

/// Returns the record's event, if it needs no flag, attribute or header.
#[inline]
pub fn bare_event<'a>(record: &Record<'a>) -> Option<BareEvent<'a>> {
    let event = BareEvent { key: record.key.unwrap_or_default(), data: record.value?, time_ms: record.timestamp };
    let has_ordinary_key = record.key.is_none_or(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
    (record.headers.len() == 0 && has_ordinary_key && (event.time_ms > 0 || event.time_ms == -1)).then_some(event)
}

/// Returns the record's event, checked against the limits.
///
/// Headers are stored in the most convenient form that fits. The last one adds only a few bytes, so a record is limited by its own
/// size. Without `takes_id`, `ce_id` remains an ordinary header.
pub fn to_event(record: Record<'_>, topic: &TopicRecord, takes_id: bool) -> Result<Event, Error> {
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
    let check = |event: &Event| checks::event(event, topic.event_bytes_max);
    if record.headers.len() == 0 {
        return check(&base).map(|()| base);
    }

    let mut event = base.clone();
    read_headers(&record.headers, takes_id, &mut event);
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
