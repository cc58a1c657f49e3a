//! An observer's start position, and the token that resumes it: comma-separated `PARTITION:OFFSET` pairs. The token is also the ID
//! of each server-sent event.

use std::collections::BTreeMap;

use http::header::HeaderName;
use jiff::Timestamp;
use weft_api::Problem;
use weft_broker::sessions::polled::QualifiedName;
use weft_cluster_registry::registry::names::shown;
use weft_proto::v1::{StartAt, SubscribeOpen, Watch};

use crate::request::{RequestContext, invalid};

/// The resume token, which browsers send when they reconnect. Page responses include it too.
pub(crate) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The query parameters common to all observers.
pub(super) const PARAMETERS: [&str; 7] = ["accept", "filter", "from", "name", "namespace", "partition", "watch"];

/// The observer's credit: the bytes in flight between its session and the response. The session holds later events, and
/// drops them if the client does not read.
const CREDIT_BYTES: u64 = 64 << 10;

/// Builds the subscription that a request specifies. `start` is the default start position.
pub(super) fn open(context: &RequestContext, start: StartAt) -> Result<SubscribeOpen, Problem> {
    let QualifiedName { namespace, name: topic } = context.topic();
    let text = |name| context.get(name).unwrap_or_default().to_owned();
    let partition = context.number("partition", 0..=u32::MAX)?;
    let watch = match context.get("watch") {
        None | Some("false") => None,
        Some("true") => Some(Watch::default()),
        Some(other) => return Err(invalid(format!("watch is {}: use true or false", shown(other)))),
    };
    let open = SubscribeOpen {
        watch,
        topic,
        namespace,
        start: start.into(),
        credit: CREDIT_BYTES,
        partition,
        // A resume token replaces `partition`, and must not widen the subscription.
        all_partitions: partition.map(|_| false),
        filter: text("filter"),
        name: text("name"),
        ..SubscribeOpen::default()
    };
    match (context.header(LAST_EVENT_ID), context.get("from")) {
        ("", None | Some("")) => Ok(open),
        ("", Some(from)) => with_start(open, from),
        (last, _) => with_start(open, last),
    }
}

fn with_start(open: SubscribeOpen, from: &str) -> Result<SubscribeOpen, Problem> {
    let at = |start: StartAt, offset| SubscribeOpen { start: start.into(), offset, ..open.clone() };
    let last = from.strip_prefix('-').and_then(|count| count.parse().ok());
    if from == "earliest" {
        Ok(at(StartAt::Earliest, 0))
    } else if from == "latest" {
        Ok(at(StartAt::Now, 0))
    } else if let Ok(offset) = from.parse() {
        Ok(at(StartAt::Offset, offset))
    } else if let Some(count) = last {
        Ok(at(StartAt::Last, count))
    } else if let Some(offsets) = read(from) {
        // The token also selects the partitions.
        Ok(SubscribeOpen { offsets, partition: None, ..at(StartAt::Offset, 0) })
    } else if let Some(time_ms) = time_ms(from) {
        Ok(SubscribeOpen { time_ms, ..at(StartAt::Time, 0) })
    } else {
        let message = format!(
            "from is {}: use earliest, latest, an offset, -N for the last N events, a time such as \
             2026-12-20T06:00:00Z, or the ID of the last event",
            shown(from)
        );
        Err(invalid(message))
    }
}

/// Parses an RFC 3339 time into Unix milliseconds. A time without an offset is UTC.
fn time_ms(text: &str) -> Option<i64> {
    // An unescaped `+` in a query string arrives as a space.
    let with_plus = || text.rsplit_once(' ').map(|(time, offset)| format!("{time}+{offset}"));
    let parse = |text: &str| text.parse::<Timestamp>().ok();
    let time = parse(text).or_else(|| parse(&format!("{text}Z"))).or_else(|| parse(&with_plus()?))?;
    Some(time.as_millisecond().max(0))
}

/// Formats the cursor of all observed partitions as a resume token.
pub(super) fn write(offsets: &BTreeMap<u32, u64>) -> String {
    // A stream writes one for every group of events, so `format!` is too slow.
    let mut token = String::with_capacity(12 * offsets.len());
    let mut digits = itoa::Buffer::new();
    for (partition, offset) in offsets {
        if !token.is_empty() {
            token.push(',');
        }
        token.push_str(digits.format(*partition));
        token.push(':');
        token.push_str(digits.format(*offset));
    }
    token
}

fn read(token: &str) -> Option<BTreeMap<u32, u64>> {
    let pair = |pair: &str| {
        let (partition, offset) = pair.split_once(':')?;
        Some((partition.parse().ok()?, offset.parse().ok()?))
    };
    token.split(',').map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_form_of_start_position() {
        let parse = |from| with_start(SubscribeOpen { partition: Some(1), ..SubscribeOpen::default() }, from);
        let cases = [
            ("earliest", StartAt::Earliest, 0, 0),
            ("latest", StartAt::Now, 0, 0),
            ("17", StartAt::Offset, 17, 0),
            ("-10", StartAt::Last, 10, 0),
            ("2018-04-05T17:31:00Z", StartAt::Time, 0, 1_522_949_460_000),
            ("2018-04-05 17:31:00", StartAt::Time, 0, 1_522_949_460_000),
            ("2018-04-05T19:31:00+02:00", StartAt::Time, 0, 1_522_949_460_000),
            ("2018-04-05T19:31:00.5 02:00", StartAt::Time, 0, 1_522_949_460_500),
            ("2018-04-05 19:31:00 02:00", StartAt::Time, 0, 1_522_949_460_000),
            ("2018-04-05t12:01:00-05:30", StartAt::Time, 0, 1_522_949_460_000),
            ("1970-01-01T00:00:00+02:00", StartAt::Time, 0, 0),
        ];
        for (from, start, offset, time_ms) in cases {
            let open = parse(from).expect(from);
            assert_eq!((open.start(), open.offset, open.time_ms, open.partition), (start, offset, time_ms, Some(1)));
        }
        let token = parse("0:17,3:5").expect("a token");
        assert_eq!(
            (write(&token.offsets).as_str(), token.start(), token.partition),
            ("0:17,3:5", StartAt::Offset, None)
        );
        for wrong in ["yesterday", "0:17,", "1:x", "--1"] {
            let problem = parse(wrong).expect_err(wrong).json();
            assert!(problem["detail"].as_str().unwrap().contains("use earliest"), "{problem}");
        }
    }

    #[test]
    fn fuzz_resume_tokens() {
        weft_fuzz::run(&[b"0:17,1:5".to_vec(), b"2018-04-05T17:31:00Z".to_vec()], |input| {
            let text = String::from_utf8_lossy(input);
            if let Some(offsets) = read(&text) {
                assert_eq!(read(&write(&offsets)), Some(offsets));
            }
            let _ = with_start(SubscribeOpen::default(), &text);
        });
    }
}
