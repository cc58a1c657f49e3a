//! Parses the `Range` header of a download.
//!
//! Source: RFC 9110 §14.

use std::ops::Range;

/// The part of a file to serve.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestedRange {
    /// The whole file: the header is absent, unsupported, or may be ignored.
    Whole,
    Part(Range<u64>),
    /// The range is outside the file.
    Unsatisfiable,
}

/// Parses `header` for a file of `size` bytes. A header with several ranges is ignored, as the RFC allows.
pub(super) fn parse_range(header: &str, size: u64) -> RequestedRange {
    let Some(range) = header.trim().strip_prefix("bytes=").and_then(|range| range.split_once('-')) else {
        return RequestedRange::Whole;
    };
    let number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().unwrap_or(u64::MAX));
    let range = match (range.0.trim(), range.1.trim()) {
        ("", "") => return RequestedRange::Whole,
        ("", last) => number(last).map(|last| size.saturating_sub(last)..size),
        (first, "") => number(first).map(|first| first..size),
        (first, last) => match (number(first), number(last)) {
            (Some(first), Some(last)) if first <= last => Some(first..last.saturating_add(1).min(size)),
            _ => None,
        },
    };
    match range {
        None => RequestedRange::Whole,
        Some(range) if range.start >= range.end => RequestedRange::Unsatisfiable,
        Some(range) => RequestedRange::Part(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_ranges_are_within_the_file() {
        let cases = [
            ("", RequestedRange::Whole),
            ("bytes=0-0", RequestedRange::Part(0..1)),
            ("bytes=5-", RequestedRange::Part(5..10)),
            ("bytes=-3", RequestedRange::Part(7..10)),
            ("bytes=-30", RequestedRange::Part(0..10)),
            ("bytes=2-99999999999999999999999", RequestedRange::Part(2..10)),
            ("bytes=10-", RequestedRange::Unsatisfiable),
            ("bytes=-0", RequestedRange::Unsatisfiable),
            ("bytes=5-2", RequestedRange::Whole),
            ("bytes=0-1,4-5", RequestedRange::Whole),
            ("pages=1-2", RequestedRange::Whole),
        ];
        for (header, expected) in cases {
            assert_eq!(parse_range(header, 10), expected, "{header}");
        }
        assert_eq!(parse_range("bytes=0-", 0), RequestedRange::Unsatisfiable);
        weft_fuzz::run(&[b"bytes=1-2".to_vec(), b"bytes=-18446744073709551615".to_vec()], |input| {
            if let RequestedRange::Part(range) = parse_range(&String::from_utf8_lossy(input), 10) {
                assert!(range.start < range.end && range.end <= 10, "{range:?}");
            }
        });
    }
}
