//! What a client accepts, as HTTP's `Accept` says it (RFC 9110, section 12.5.1).

use super::Format;
use crate::{media, shown};

/// Media types looked at in one header; the others are as if they were not there.
const RANGES_MAX: usize = 32;

/// Media types that a client accepts, best first. Empty: anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accept(Vec<String>);

/// A header that says nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid accept value: write application/json, or application/cbor;q=0.9, application/json;q=0.5")]
pub struct BadAccept(String);

/// What becomes of an event's data.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Wanted<'a> {
    AsItWas,
    /// Converted, and called by the media type that the client has used.
    Format(Format, &'a str),
    /// No type that the client accepts is the event's, or one that is written here.
    Nothing,
}

impl Accept {
    /// Reads the value of `Accept`, or of an `accept` in a subscription. Types with `q=0` are left out.
    ///
    /// # Errors
    /// The first part that is no media type, or whose `q` is no number from 0 to 1.
    pub fn parse(text: &str) -> Result<Accept, BadAccept> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty()).take(RANGES_MAX);
        let mut ranges: Vec<(u16, String)> = parts.map(range).collect::<Result<_, _>>()?;
        ranges.retain(|(quality, _)| *quality > 0);
        // Stable: of two that are liked equally, the first.
        ranges.sort_by_key(|(quality, _)| std::cmp::Reverse(*quality));
        Ok(Accept(ranges.into_iter().map(|(_, range)| range).collect()))
    }

    /// The first type, without a `*`, into which nothing is converted.
    pub fn unwritten(&self) -> Option<&str> {
        self.0.iter().map(String::as_str).find(|range| !range.ends_with('*') && written(range).is_none())
    }

    /// The best that can be had of data of this content type.
    pub(super) fn wanted(&self, content_type: &str) -> Wanted<'_> {
        if self.0.is_empty() {
            return Wanted::AsItWas;
        }
        let essence = media::essence(content_type).to_ascii_lowercase();
        let own = Format::of(&essence);
        let wanted = self.0.iter().find_map(|range| match range.strip_suffix('*') {
            Some("*/") => Some(Wanted::AsItWas),
            Some(kind) => essence.starts_with(kind).then_some(Wanted::AsItWas),
            None if *range == essence => Some(Wanted::AsItWas),
            None => written(range).map(|to| match own == Some(to) {
                true => Wanted::AsItWas,
                false => Wanted::Format(to, range),
            }),
        });
        wanted.unwrap_or(Wanted::Nothing)
    }
}

/// The format that is written for those who accept a media type.
fn written(range: &str) -> Option<Format> {
    Format::of(range).filter(|_| !range.contains('+'))
}

/// A media type, and how much it is liked, in thousandths.
fn range(part: &str) -> Result<(u16, String), BadAccept> {
    let bad = || BadAccept(shown(part));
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
