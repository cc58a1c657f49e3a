//! Binary mode: attributes are headers, the body is the data.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use weft_batch::KEY_BYTES_MAX;
use weft_proto::v1::Event;

use super::attributes::{AttributeError, EventBuilder, KEY_BASE64, for_each_attribute};
use super::{CloudEventError, DeliveredEvent};

const PREFIX: &str = "ce-";
/// The ASCII characters to percent-encode. Non-ASCII characters are always encoded.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

pub(super) fn read(headers: &HeaderMap, content_type: &str, body: Bytes) -> Result<Event, CloudEventError> {
    let mut draft = EventBuilder::default();
    let mut named = headers.keys().filter(|name| name.as_str().starts_with(PREFIX)).peekable();
    if named.peek().is_none() {
        return Ok(Event { data: body, datacontenttype: content_type.to_owned(), ..Event::default() });
    }
    for header in named {
        let name = &header.as_str()[PREFIX.len()..];
        let values: Vec<&HeaderValue> = headers.get_all(header).iter().take(2).collect();
        let read = match values[..] {
            [value] => text(value).and_then(|text| draft.set(name, text).map_err(Some)),
            _ => Err(Some(AttributeError::new(name, "appears twice: send one header per attribute"))),
        };
        read.map_err(|wrong| {
            wrong.unwrap_or_else(|| AttributeError::new(name, "is not UTF-8, percent-encoded")).of(None)
        })?;
    }
    if !content_type.is_empty() {
        draft.set("datacontenttype", content_type.to_owned()).map_err(|wrong| wrong.of(None))?;
    }
    draft.finish(body).map_err(|wrong| wrong.of(None))
}

/// Decodes a header value, which is percent-encoded and, from older clients, quoted.
fn text(value: &HeaderValue) -> Result<String, Option<AttributeError>> {
    let bytes = value.as_bytes();
    let unquoted = match bytes.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")) {
        Some(quoted) => Cow::Owned(unescaped(quoted)),
        None => Cow::Borrowed(bytes),
    };
    percent_decode(&unquoted).decode_utf8().map(Cow::into_owned).map_err(|_| None)
}

/// Removes backslash escapes.
fn unescaped(quoted: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(quoted.len());
    let mut bytes = quoted.iter();
    while let Some(byte) = bytes.next() {
        plain.push(if *byte == b'\\' { *bytes.next().unwrap_or(byte) } else { *byte });
    }
    plain
}

/// Writes the headers of a request or response whose body is `delivered.event.data`.
///
/// A key above [`KEY_BYTES_MAX`] is omitted, because a receiver would reject the whole message for its header size.
pub fn write_headers(delivered: &DeliveredEvent, headers: &mut HeaderMap) {
    let omits_key = delivered.event.key.len() > KEY_BYTES_MAX;
    for_each_attribute(delivered, |name, value| {
        if omits_key && matches!(name, "partitionkey" | KEY_BASE64) {
            return;
        }
        let name = HeaderName::try_from(format!("{PREFIX}{name}"));
        let value = HeaderValue::try_from(utf8_percent_encode(value, ENCODED).to_string());
        if let (Ok(name), Ok(value)) = (name, value) {
            headers.insert(name, value);
        }
    });
    // A content type with control characters is not a valid HTTP header, and is omitted.
    if let Ok(value) = HeaderValue::from_str(&delivered.event.datacontenttype)
        && !value.is_empty()
    {
        headers.insert(CONTENT_TYPE, value);
    }
}
