//! [CloudEvents 1.0](https://github.com/cloudevents/spec) over HTTP, to and from [`Event`].
//!
//! To publish, [`read`] parses a request into events. To deliver, [`write_json`] writes a document
//! (structured mode, or an element of a batch), and [`write_headers`] writes the headers of a request whose body is the data (binary
//! mode).
//!
//! `Event` has no fields for `dataschema` and extensions, so they are stored as event headers and delivered under their
//! own names. Event headers whose names are not valid extension names are delivered in [`HEADERS`].

mod attributes;
mod binary;
mod json;
pub mod outputs;
#[cfg(test)]
mod tests;
mod time;

use bytes::Bytes;
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use weft_proto::v1::Event;

pub use attributes::{DELIVER_AT, HEADERS, KEY_BASE64, OPAQUE_DATA, TTL, is_extension, time_attribute};
pub use binary::write_headers;
pub use json::write_json;

use crate::{excerpt, media};

/// The content type of structured mode.
pub const JSON: &str = "application/cloudevents+json";
/// The content type of batched mode.
pub const JSON_BATCH: &str = "application/cloudevents-batch+json";
/// Maximum number of events in one batch.
pub const EVENTS_MAX: usize = 1_000;

/// An event with its position in the log.
///
/// The position is written as the extensions `weftpartition`, `weftoffset`, `weftepoch` and `weftattempt`. They are
/// strings because CloudEvents integers have only 32 bits. [`read`] ignores them, so a delivered event can be
/// republished as is.
#[derive(Clone, Copy, Debug)]
pub struct DeliveredEvent<'a> {
    pub namespace: &'a str,
    pub topic: &'a str,
    pub partition: u32,
    pub offset: u64,
    pub epoch: u64,
    /// The delivery attempt in a consumer group, from 1. `None` for an observer.
    pub attempt: Option<u32>,
    /// A missing `id` or `source` is derived from the position, and a missing `type` defaults to `weft.event`.
    pub event: &'a Event,
}

/// Why a request holds no events that can be published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudEventError {
    /// An unsupported CloudEvents format (HTTP 415).
    #[error("the content type is {0}: send {JSON}, {JSON_BATCH}, or the data with its own type and `ce-` headers")]
    MediaType(String),
    /// The batch has more than [`EVENTS_MAX`] events (HTTP 413).
    #[error("the batch holds more than {EVENTS_MAX} events: send it in parts")]
    TooMany,
    /// The body is not the JSON document that its content type specifies.
    #[error("the body is not {expected}: {wrong}")]
    Document { expected: &'static str, wrong: String },
    /// An attribute is invalid. `event` is the 1-based position in the batch, or `None` for a single event.
    #[error("{}`{attribute}` {wrong}", event.map(|event| format!("event {event}: ")).unwrap_or_default())]
    Attribute { event: Option<usize>, attribute: String, wrong: String },
}

/// Parses the events of an HTTP request from its headers and complete body.
///
/// The content type selects structured or batched mode, and any `ce-` header selects binary mode. Otherwise the body is
/// the data of one event whose only attribute is the content type. An empty batch yields no events.
///
/// JSON data is preserved byte for byte as a slice of `body`, so retaining one event retains the whole body.
///
/// The caller must enforce the event limits. Parsing uses at most a small multiple of the request's size in memory.
///
/// # Errors
/// The error names the invalid event and attribute, and the remedy.
pub fn read(headers: &HeaderMap, body: Bytes) -> Result<Vec<Event>, CloudEventError> {
    let content_type = headers.get(CONTENT_TYPE).map(|value| String::from_utf8_lossy(value.as_bytes()));
    let content_type = content_type.unwrap_or_default();
    let essence = media::essence(&content_type).to_ascii_lowercase();
    match essence.as_str() {
        JSON => Ok(vec![json::read(&body)?]),
        JSON_BATCH => json::read_batch(&body),
        other if other.starts_with("application/cloudevents") => Err(CloudEventError::MediaType(excerpt(other))),
        _ => Ok(vec![binary::read(headers, &content_type, body)?]),
    }
}
