//! The data of events in the format that a consumer wants. The log keeps what the producer sent; doors convert on the way out.
//!
//! A door reads what a client accepts once, with [`Accept::parse`], and gives each event's data to [`convert`]. What cannot be
//! converted comes back as it was, and [`Converted::kept`] says why: tell the client so.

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

use self::accept::Wanted;
use crate::{media, shown};

/// The largest result of a conversion. Data that would become larger stays as it was.
pub const CONVERTED_BYTES_MAX: usize = 16 << 20;
/// Numbers, strings, lists and the like in one event's data.
pub const VALUES_MAX: usize = 1 << 18;
/// Lists and maps within each other.
pub const DEPTH_MAX: usize = 100;
/// Characters of the reason why data is kept. It travels as a header, and parsers quote what they cannot read.
const WHY_CHARACTERS_MAX: usize = 300;

/// The formats that are converted into each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    MessagePack,
    Cbor,
    Xml,
    /// Known only with the descriptor of its message. Goes by way of the JSON that the protobuf specification defines.
    Protobuf,
}

impl Format {
    /// The format of a media type without parameters. Types like `application/atom+xml` count as what they are written in.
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

/// What a consumer gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Converted {
    pub data: Bytes,
    /// What `data` is now; empty if nobody ever said.
    pub content_type: String,
    /// Why the data is not in the format that was asked for, but as it was: one line. `None`: all is well.
    pub kept: Option<String>,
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

/// The data of an event for a consumer that accepts `accept`.
///
/// `content_type`: the event's `datacontenttype`. Data without one counts as JSON if it is JSON.
/// `message`: what protobuf data is, if a schema says so.
pub fn convert(data: &Bytes, content_type: &str, accept: &Accept, message: Option<&MessageDescriptor>) -> Converted {
    let known = if content_type.is_empty() && json::is(data) { "application/json" } else { content_type };
    let (converted, kept) = match accept.wanted(known) {
        Wanted::AsItWas => (None, None),
        Wanted::Nothing => {
            (None, Some(format!("it is {}, which cannot be converted to an accepted type", named(known))))
        }
        Wanted::Format(to, media_type) => match into(data, known, to, message) {
            Ok(data) => (Some((data, media_type.to_owned())), None),
            Err(Unconvertible(why)) => {
                (None, Some(format!("{} cannot be converted to {media_type}: {why}", named(known))))
            }
        },
    };
    let (data, content_type) = converted.unwrap_or_else(|| (data.clone(), content_type.to_owned()));
    Converted { data, content_type, kept: kept.as_deref().map(cut) }
}

/// The beginning of a reason, on one line.
fn cut(why: &str) -> String {
    let begun = why.chars().take(WHY_CHARACTERS_MAX).map(|it| if it.is_control() { ' ' } else { it });
    begun.chain(why.chars().nth(WHY_CHARACTERS_MAX).map(|_| '…')).collect()
}

fn named(content_type: &str) -> String {
    if content_type.is_empty() { "data without a content type".to_owned() } else { shown(media::essence(content_type)) }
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

/// Memory for what is written, up to [`CONVERTED_BYTES_MAX`].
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
