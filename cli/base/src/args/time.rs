//! Parses the points in time that flags accept.

use std::time::UNIX_EPOCH;

/// Parses an RFC 3339 time into Unix milliseconds. A time without an offset is in UTC.
pub(super) fn parse_date(text: &str) -> Result<i64, String> {
    let with_offset = text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_millisecond);
    let in_utc = || {
        let since = humantime::parse_rfc3339_weak(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
        i64::try_from(since.as_millis()).ok()
    };
    match with_offset.or_else(in_utc) {
        Some(ms) if ms < 0 => Err("the time must not be before 1970".to_owned()),
        Some(ms) => Ok(ms),
        None => Err("expected a time such as 2035-03-01T08:00:00Z or 2035-03-01T10:00:00+02:00".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::subscribe::{Since, parse_since};

    #[test]
    fn offsets_name_the_same_instant() {
        for text in [
            "2035-03-01T08:00:00Z",
            "2035-03-01 08:00:00",
            "2035-03-01t08:00:00.000z",
            "2035-03-01T10:00:00+02:00",
            "2035-03-01 10:00:00+0200",
            "2035-02-28T22:30:00-09:30",
        ] {
            assert_eq!(parse_date(text), Ok(2_056_348_800_000), "{text}");
            assert_eq!(parse_since(text), Ok(Since::At(2_056_348_800_000)), "{text}");
        }
        for text in ["2035-03-01", "2035-02-30T08:00:00+02:00", "2035-03-01T08:00:00+2", "1970-01-01T01:00:00+02:00"] {
            assert!(parse_date(text).is_err(), "{text}");
        }
    }
}
