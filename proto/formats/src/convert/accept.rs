//! Content negotiation with the HTTP `Accept` header (RFC 9110, section 12.5.1).

use super::Format;
use crate::{excerpt, media};

/// Maximum number of media types read from one header. The rest are ignored.
const RANGES_MAX: usize = 32;

/// The media types that a client accepts, most preferred first. An empty list accepts anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accept(Vec<String>);

/// A malformed `Accept` value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid accept value: write application/json, or application/cbor;q=0.9, application/json;q=0.5")]
pub struct BadAccept(String);

/// The result of content negotiation for one event.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Negotiated<'a> {
    Unchanged,
    /// Convert to this format, and label the result with the client's media type.
    Format(Format, &'a str),
    /// The client accepts neither the event's type nor any supported output format.
    NotAcceptable,
}

impl Accept {
    /// Parses an `Accept` header, or the `accept` of a subscription. Types with `q=0` are dropped.
    ///
    /// # Errors
    /// Returns the first entry that is not a media type, or whose `q` is not a number from 0 to 1.
    pub fn parse(text: &str) -> Result<Accept, BadAccept> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty()).take(RANGES_MAX);
        let mut ranges: Vec<(u16, String)> = parts.map(range).collect::<Result<_, _>>()?;
        ranges.retain(|(quality, _)| *quality > 0);
        // The sort is stable, so types of equal quality keep their order.
        ranges.sort_by_key(|(quality, _)| std::cmp::Reverse(*quality));
        Ok(Accept(ranges.into_iter().map(|(_, range)| range).collect()))
    }

    /// Returns the first type without a wildcard that is not a supported output format.
    pub fn first_unsupported(&self) -> Option<&str> {
        self.0.iter().map(String::as_str).find(|range| !range.ends_with('*') && output_format(range).is_none())
    }

    /// Chooses the most preferred outcome for data of `content_type`.
    pub(super) fn negotiate(&self, content_type: &str) -> Negotiated<'_> {
        if self.0.is_empty() {
            return Negotiated::Unchanged;
        }
        let essence = media::essence(content_type).to_ascii_lowercase();
        let own = Format::of(&essence);
        let wanted = self.0.iter().find_map(|range| match range.strip_suffix('*') {
            Some("*/") => Some(Negotiated::Unchanged),
            Some(kind) => essence.starts_with(kind).then_some(Negotiated::Unchanged),
            None if *range == essence => Some(Negotiated::Unchanged),
            None => output_format(range).map(|to| match own == Some(to) {
                true => Negotiated::Unchanged,
                false => Negotiated::Format(to, range),
            }),
        });
        wanted.unwrap_or(Negotiated::NotAcceptable)
    }
}

/// Returns the output format for a media type. Types with a `+` suffix are never produced.
fn output_format(range: &str) -> Option<Format> {
    Format::of(range).filter(|_| !range.contains('+'))
}

/// Parses one entry into its quality, in thousandths, and its media type.
fn range(part: &str) -> Result<(u16, String), BadAccept> {
    let bad = || BadAccept(excerpt(part));
    let essence = media::essence(part).to_ascii_lowercase();
    let (kind, subtype) = essence.split_once('/').ok_or_else(bad)?;
    let is_token = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'*');
    if !(is_token(kind) || kind == "*" && subtype == "*") || !(is_token(subtype) || subtype == "*") {
        return Err(bad());
    }
    let quality = part.split(';').skip(1).find_map(|parameter| parameter.trim().strip_prefix("q="));
    let quality = quality.map_or(Ok(1.0), str::parse::<f32>).ok().filter(|quality| (0.0..=1.0).contains(quality));
    Ok(((quality.ok_or_else(bad)? * 1_000.0).round() as u16, essence))
}
