//! Converts event data to the format that a consumer requests. The log stores the producer's bytes, and frontends
//! convert on delivery.
//!
//! A frontend parses the client's preferences once with [`Accept::parse`], and passes each event's data to [`convert`].
//! Data that cannot be converted is returned unchanged with a reason in [`Converted::unconverted_reason`], which the
//! frontend should report to the client.

mod accept;
mod cbor;
mod json;
mod msgpack;
mod number;
mod protobuf;
#[cfg(test)]
mod tests;
mod value;
mod xml;

use std::io;

use bytes::Bytes;
pub use prost_reflect::MessageDescriptor;

pub use accept::{Accept, BadAccept};

use self::accept::Negotiated;
use crate::{excerpt, media};

/// Maximum size of a conversion's result. Data that would exceed it is not converted.
pub const CONVERTED_BYTES_MAX: usize = 16 << 20;
/// Maximum number of values (numbers, strings, lists and so on) in one event's data.
pub const VALUES_MAX: usize = 1 << 18;
/// Maximum nesting depth of lists and maps.
pub const DEPTH_MAX: usize = 100;
/// Maximum length of the reason for a failed conversion. It is sent in a header, and parser errors can quote long
/// input.
const REASON_CHARACTERS_MAX: usize = 300;

/// The formats that are converted into each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    MessagePack,
    Cbor,
    Xml,
    /// Requires the message's descriptor. Converted through protobuf's canonical JSON mapping.
    Protobuf,
}

impl Format {
    /// Returns the format of a media type without parameters. A suffix counts, so `application/atom+xml` is XML.
    fn of(essence: &str) -> Option<Format> {
        let essence = essence.to_ascii_lowercase();
        let (_, subtype) = essence.split_once('/')?;
        match subtype.rsplit('+').next()? {
            "json" => Some(Format::Json),
            "msgpack" | "x-msgpack" | "vnd.msgpack" => Some(Format::MessagePack),
            "cbor" => Some(Format::Cbor),
            "xml" => Some(Format::Xml),
            "protobuf" | "x-protobuf" | "vnd.google.protobuf" => Some(Format::Protobuf),
            _ => None,
        }
    }
}

/// The result of [`convert`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Converted {
    pub data: Bytes,
    /// The content type of `data`, or empty if it is unspecified.
    pub content_type: String,
    /// If the data could not be converted and is unchanged, a one-line reason.
    pub unconverted_reason: Option<String>,
}

/// Why data cannot be converted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
struct Unconvertible(String);

impl Unconvertible {
    fn new(why: impl ToString) -> Unconvertible {
        Unconvertible(why.to_string())
    }
}

/// Converts an event's data to the best format in `accept`.
///
/// `content_type` is the event's `datacontenttype`. If it is empty, data that parses as JSON is treated as JSON.
/// `message` is the protobuf message type, if the topic's schema specifies one.
pub fn convert(data: &Bytes, content_type: &str, accept: &Accept, message: Option<&MessageDescriptor>) -> Converted {
    let known = if content_type.is_empty() && json::is(data) { "application/json" } else { content_type };
    let (converted, kept) = match accept.negotiate(known) {
        Negotiated::Unchanged => (None, None),
        Negotiated::NotAcceptable => {
            (None, Some(format!("it is {}, which cannot be converted to an accepted type", named(known))))
        }
        Negotiated::Format(to, media_type) => match into(data, known, to, message) {
            Ok(data) => (Some((data, media_type.to_owned())), None),
            Err(Unconvertible(why)) => {
                (None, Some(format!("{} cannot be converted to {media_type}: {why}", named(known))))
            }
        },
    };
    let (data, content_type) = converted.unwrap_or_else(|| (data.clone(), content_type.to_owned()));
    Converted { data, content_type, unconverted_reason: kept.as_deref().map(truncate_reason) }
}

/// Truncates a reason and puts it on one line.
fn truncate_reason(why: &str) -> String {
    let begun = why.chars().take(REASON_CHARACTERS_MAX).map(|it| if it.is_control() { ' ' } else { it });
    begun.chain(why.chars().nth(REASON_CHARACTERS_MAX).map(|_| '…')).collect()
}

fn named(content_type: &str) -> String {
    if content_type.is_empty() {
        "data without a content type".to_owned()
    } else {
        excerpt(media::essence(content_type))
    }
}

fn into(
    data: &[u8],
    content_type: &str,
    to: Format,
    message: Option<&MessageDescriptor>,
) -> Result<Bytes, Unconvertible> {
    let from = Format::of(media::essence(content_type))
        .ok_or_else(|| Unconvertible::new("its format does not support conversion"))?;
    let value = match from {
        Format::Json => json::read(data)?,
        Format::MessagePack => msgpack::read(data)?,
        Format::Cbor => cbor::read(data)?,
        Format::Xml => xml::read(data)?,
        Format::Protobuf => json::read(&protobuf::read(data, message)?)?,
    };
    value.check_keys(matches!(to, Format::MessagePack | Format::Cbor))?;
    let mut output = Output(Vec::with_capacity(data.len()));
    match to {
        Format::Json => json::write(&value, &mut output)?,
        Format::MessagePack => msgpack::write(&value, &mut output)?,
        Format::Cbor => cbor::write(&value, &mut output)?,
        Format::Xml => xml::write(&value, &mut output)?,
        Format::Protobuf => {
            let mut json = Output(Vec::new());
            json::write(&value, &mut json)?;
            output.0 = protobuf::write(&json.0, message)?;
        }
    }
    Ok(output.0.into())
}

/// An output buffer that fails beyond [`CONVERTED_BYTES_MAX`].
struct Output(Vec<u8>);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > CONVERTED_BYTES_MAX {
            return Err(io::Error::other(format!("it would have more than {CONVERTED_BYTES_MAX} bytes")));
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
