//! Times as CloudEvents writes them (RFC 3339), to and from an event's milliseconds.

use jiff::Timestamp;
use weft_batch::EXACT_TIME;
use weft_proto::v1::Event;

/// A parsed time.
pub(super) struct EventTime {
    /// Unix time, rounded down.
    pub(super) ms: i64,
    /// The time as text, if `ms` alone would lose it: the epoch, which as 0 means "unset", a finer fraction, or a leap second.
    pub(super) exact: Option<String>,
}

pub(super) fn parse(text: &str) -> Option<EventTime> {
    let time: Timestamp = text.parse().ok()?;
    let ms = i64::try_from(time.as_nanosecond().div_euclid(1_000_000)).ok()?;
    let exact = match text.get(16..19) {
        Some(":60") => Some(text.to_owned()),
        _ => (ms == 0 || time.subsec_nanosecond() % 1_000_000 != 0).then(|| time.to_string()),
    };
    Some(EventTime { ms, exact })
}

/// Returns the event's [`EXACT_TIME`] header, unless `time_ms` has been changed since.
pub(super) fn exact(event: &Event) -> Option<&str> {
    let text = event.headers.get(EXACT_TIME)?;
    (parse(text)?.ms == event.time_ms).then_some(text)
}

/// Formats milliseconds. Returns an empty string for 0, and outside the years 0 to 9999, which RFC 3339 cannot express.
pub(super) fn format(ms: i64) -> String {
    let text = Timestamp::from_millisecond(ms).ok().filter(|_| ms != 0).map(|time| time.to_string());
    text.filter(|text| !text.starts_with('-')).unwrap_or_default()
}
