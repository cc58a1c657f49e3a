//! Event formats for clients without a Weft SDK: [`cloudevents`] over HTTP, and [`convert`] for converting event data to another format.
//!
//! The crate does no I/O, and malformed input returns an error instead of panicking. See docs/events/formats.md for the conversions.

pub mod cloudevents;
pub mod convert;
mod media;

/// Truncates and escapes client-supplied text for use in a one-line error message.
pub(crate) fn excerpt(text: &str) -> String {
    const CHARACTERS_MAX: usize = 64;
    let mut shown: String = text.chars().take(CHARACTERS_MAX).flat_map(char::escape_debug).collect();
    if text.chars().nth(CHARACTERS_MAX).is_some() {
        shown.push('…');
    }
    shown
}
