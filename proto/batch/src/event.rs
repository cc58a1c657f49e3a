//! The limits of one event.

use prost::Message;
use weft_proto::v1::Event;

use crate::{
    ATTRIBUTE_BYTES_MAX, BatchError, CORRELATION_ID, EVENT_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX,
    HEADERS_MAX, KEY_BYTES_MAX, RAW_HEADERS_MAX, REPLY_TO, parked,
};

/// Checks an event against the limits of docs/reference/client-protocol.md and returns the bytes of its encoded record
/// (up to `TIME_BYTES_MAX` more are added where the packer fills in the time).
///
/// # Errors
/// `Attribute` or `EventTooLarge` if a limit is exceeded, and `HeaderName` if a header name is empty.
pub fn check_event(event: &Event) -> Result<usize, BatchError> {
    at_most("id bytes", event.id.len(), ATTRIBUTE_BYTES_MAX)?;
    at_most("source bytes", event.source.len(), ATTRIBUTE_BYTES_MAX)?;
    at_most("type bytes", event.r#type.len(), ATTRIBUTE_BYTES_MAX)?;
    at_most("subject bytes", event.subject.len(), ATTRIBUTE_BYTES_MAX)?;
    at_most("datacontenttype bytes", event.datacontenttype.len(), ATTRIBUTE_BYTES_MAX)?;
    let mut headers = 0;
    let mut headers_bytes = 0;
    for (name, value) in counted_headers(event) {
        if name.is_empty() {
            return Err(BatchError::HeaderName);
        }
        at_most("header name bytes", name.len(), HEADER_NAME_BYTES_MAX)?;
        headers += 1;
        headers_bytes += name.len() + value.len();
    }
    if has_extended_fields(event) {
        check_extended_fields(event)?;
    }
    at_most("headers", headers, HEADERS_MAX)?;
    at_most("header bytes", headers_bytes, HEADERS_BYTES_MAX)?;
    let bytes = event.encoded_len();
    if bytes > EVENT_BYTES_MAX && !is_copy_of_largest(event, EVENT_BYTES_MAX) {
        return Err(BatchError::EventTooLarge { bytes, max: EVENT_BYTES_MAX });
    }
    Ok(bytes)
}

/// Whether an event uses `empty_key`, `null_data` or `raw_headers`, which nodes below feature level 3 drop when they decode it.
pub fn has_extended_fields(event: &Event) -> bool {
    event.empty_key || event.null_data || !event.raw_headers.is_empty()
}

/// Whether an event needs feature level 4. Below it, a key has at most [`KEY_BYTES_MAX`], and `raw_headers` share the limits of
/// `headers`.
pub fn has_large_fields(event: &Event) -> bool {
    if event.key.len() > KEY_BYTES_MAX {
        return true;
    }
    let raw = &event.raw_headers;
    let sizes = || {
        let counted = counted_headers(event).map(|(name, value)| name.len() + value.len());
        counted.chain(raw.iter().map(|raw| raw.name.len() + raw.value().len()))
    };
    !raw.is_empty()
        && (sizes().count() > HEADERS_MAX
            || sizes().sum::<usize>() > HEADERS_BYTES_MAX
            || raw.iter().any(|raw| raw.name.len() > HEADER_NAME_BYTES_MAX))
}

fn check_extended_fields(event: &Event) -> Result<(), BatchError> {
    if event.empty_key {
        at_most("empty_key is set: key bytes", event.key.len(), 0)?;
    }
    if event.null_data {
        at_most("null_data is set: data bytes", event.data.len(), 0)?;
    }
    at_most("raw headers", event.raw_headers.len(), RAW_HEADERS_MAX)
}

/// Returns the entries of `headers` that count towards the limits: all but those that Weft adds to dead letters, requests and replies.
pub fn counted_headers(event: &Event) -> impl Iterator<Item = (&String, &String)> {
    let is_exempt = |name: &str, value: &str| match name {
        REPLY_TO | CORRELATION_ID => value.len() <= ATTRIBUTE_BYTES_MAX,
        _ => parked::is_header(name, value),
    };
    event.headers.iter().filter(move |(name, value)| !is_exempt(name, value))
}

/// Whether an event that exceeds `event_bytes_max` is accepted as the dead-letter copy of a legal one. This applies only to the highest
/// possible limit, because a dead-letter topic with a lower one has it raised.
pub fn is_copy_of_largest(event: &Event, event_bytes_max: usize) -> bool {
    let original_bytes = || {
        let mut original = event.clone();
        original.headers.retain(|name, value| !parked::is_header(name, value));
        original.encoded_len()
    };
    event_bytes_max >= EVENT_BYTES_MAX
        && event.headers.contains_key(parked::TOPIC)
        && original_bytes() <= EVENT_BYTES_MAX + crate::TIME_BYTES_MAX
}

fn at_most(what: &'static str, have: usize, max: usize) -> Result<(), BatchError> {
    if have > max { Err(BatchError::Attribute { what, have, max }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::RawHeader;

    use super::*;
    use crate::{RecordScan, scan_record};

    fn with_raw_headers(count: usize, name_bytes: usize, value_bytes: usize) -> Event {
        let header = RawHeader { name: "n".repeat(name_bytes), value: Some(vec![0xff; value_bytes].into()) };
        let headers = [("a".to_owned(), "b".to_owned())].into();
        Event { headers, raw_headers: vec![header; count], ..Event::default() }
    }

    #[test]
    fn large_fields_are_legal_and_never_pass_the_scan_unseen() {
        for (event, is_small) in [
            (Event { key: vec![1; KEY_BYTES_MAX].into(), ..Event::default() }, true),
            (Event { key: vec![1; KEY_BYTES_MAX + 1].into(), ..Event::default() }, false),
            (with_raw_headers(RAW_HEADERS_MAX, 0, 0), false),
            (with_raw_headers(HEADERS_MAX - 1, 0, 0), true),
            (with_raw_headers(HEADERS_MAX, 0, 0), false),
            (with_raw_headers(1, HEADER_NAME_BYTES_MAX, 0), true),
            (with_raw_headers(1, HEADER_NAME_BYTES_MAX + 1, 0), false),
            (with_raw_headers(1, 1, HEADERS_BYTES_MAX - 3), true),
            (with_raw_headers(1, 1, HEADERS_BYTES_MAX - 2), false),
        ] {
            assert!(check_event(&event).is_ok());
            assert_eq!(has_large_fields(&event), !is_small);
            assert_eq!(scan_record(&event.encode_to_vec()) == RecordScan::Valid, is_small);
        }
        assert!(check_event(&with_raw_headers(RAW_HEADERS_MAX + 1, 0, 0)).is_err());
        assert_eq!(scan_record(&with_raw_headers(10_000, 0, 0).encode_to_vec()), RecordScan::TooManyHeaders);
    }

    #[test]
    fn flags_require_an_empty_field() {
        let flagged = Event { empty_key: true, null_data: true, ..Event::default() };
        assert!(check_event(&flagged).is_ok());
        for event in [Event { key: "k".into(), ..flagged.clone() }, Event { data: "d".into(), ..flagged }] {
            assert!(check_event(&event).is_err());
            assert_eq!(scan_record(&event.encode_to_vec()), RecordScan::Suspect);
        }
    }
}
