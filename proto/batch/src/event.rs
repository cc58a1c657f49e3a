//! The limits of one event.

use prost::Message;
use weft_proto::v1::Event;

use crate::{
    ATTRIBUTE_BYTES_MAX, BatchError, CORRELATION_ID, EVENT_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX,
    HEADERS_MAX, KEY_BYTES_MAX, REPLY_TO, parked,
};

/// Checks an event against the limits of docs/reference/client-protocol.md and returns the bytes of its encoded record
/// (up to `TIME_BYTES_MAX` more are added where the packer fills in the time).
///
/// # Errors
/// `Attribute` or `EventTooLarge`, with what is over its limit.
pub fn check_event(event: &Event) -> Result<usize, BatchError> {
    at_most("key bytes", event.key.len(), KEY_BYTES_MAX)?;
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
    at_most("headers", headers, HEADERS_MAX)?;
    at_most("header bytes", headers_bytes, HEADERS_BYTES_MAX)?;
    let bytes = event.encoded_len();
    if bytes > EVENT_BYTES_MAX && !is_copy_of_largest(event, EVENT_BYTES_MAX) {
        return Err(BatchError::EventTooLarge { bytes, max: EVENT_BYTES_MAX });
    }
    Ok(bytes)
}

/// Returns the headers that count towards the limits: all but those that Weft adds to dead letters, requests and replies.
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
