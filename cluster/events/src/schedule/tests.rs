//! When schedules fire: across clock changes, after downtime, and against a simple model.

use proptest::prelude::*;
use weft_proto::v1::{Cron, schedule};

use super::*;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

/// Milliseconds of a time in UTC.
fn utc(time: &str) -> i64 {
    time.parse::<jiff::Timestamp>().unwrap().as_millisecond()
}

fn cron(expression: &str, zone: &str) -> Result<When, WhenError> {
    let cron = Cron { expression: expression.into(), time_zone: zone.into() };
    When::of(Some(&schedule::When::Cron(cron)), Millis(0))
}

/// The first ticks after a time, in UTC.
fn ticks(expression: &str, zone: &str, from: &str, count: usize) -> Vec<String> {
    let when = cron(expression, zone).unwrap();
    let mut at = Millis(utc(from));
    let mut next = || {
        at = when.after(at).unwrap();
        jiff::Timestamp::from_millisecond(at.0).unwrap().to_string()
    };
    (0..count).map(|_| next()).collect()
}

#[test]
fn cron_goes_by_the_clock_on_the_wall() {
    let daily = ticks("30 9 * * *", "Europe/Zurich", "2026-03-27T12:00:00Z", 3);
    assert_eq!(daily, ["2026-03-28T08:30:00Z", "2026-03-29T07:30:00Z", "2026-03-30T07:30:00Z"], "an hour earlier");
    // 02:30 does not exist on the 29th, so the schedule fires at 03:00.
    let gap = ticks("30 2 * * *", "Europe/Zurich", "2026-03-28T12:00:00Z", 2);
    assert_eq!(gap, ["2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"]);
    // 02:30 occurs twice on October 25th.
    let twice = ticks("30 2 * * *", "Europe/Zurich", "2026-10-24T12:00:00Z", 2);
    assert_eq!(twice, ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]);
    assert_eq!(ticks("0 0 1 1 *", "", "2026-10-24T12:00:00Z", 1), ["2027-01-01T00:00:00Z"]);
}

#[test]
fn lists_ranges_and_steps_of_fixed_times_are_not_skipped_in_spring() {
    for expression in [
        "0,30 2 28 3 *",
        "0-30 2 28 3 *",
        "0-59/20 2 28 3 *",
        "10-50/20 2 28 3 *",
        "15 2,14 28 3 *",
        "15 2-22/4 28 3 *",
        "0,30 15 2 28 3 *",
    ] {
        let first = ticks(expression, "Europe/Zurich", "2027-01-01T00:00:00Z", 2);
        assert_eq!(first[0], "2027-03-28T01:00:00Z", "{expression}");
        assert!(first[1].as_str() > "2027-03-28T02:00:00Z", "{expression} fires once for the skipped hour");
    }
    // The clocks of Santiago skip the hour after midnight.
    assert_eq!(ticks("0,30 0 5 9 *", "America/Santiago", "2027-01-01T00:00:00Z", 1), ["2027-09-05T04:00:00Z"]);
}

#[test]
fn fixed_times_fire_once_in_autumn_and_intervals_keep_their_spacing() {
    let from = "2026-10-24T23:59:00Z";
    for expression in ["0,30 2 * * *", "0-30/30 2 * * *"] {
        let expected = ["2026-10-25T00:00:00Z", "2026-10-25T00:30:00Z", "2026-10-26T01:00:00Z"];
        assert_eq!(ticks(expression, "Europe/Zurich", from, 3), expected, "{expression}");
    }
    for expression in ["0 * * * *", "@hourly", "0 0-23 * * *", "0 0-23/1 * * *", "0 0 * * * *"] {
        let expected = ["2026-10-25T00:00:00Z", "2026-10-25T01:00:00Z", "2026-10-25T02:00:00Z"];
        assert_eq!(ticks(expression, "Europe/Zurich", from, 3), expected, "{expression}");
    }
}

/// Catching up searches backwards, so it must find the ticks that the forward search finds.
#[test]
fn both_search_directions_agree_at_clock_changes() {
    for (zone, from) in [
        ("Europe/Zurich", "2027-03-27T22:00:00Z"),
        ("Europe/Zurich", "2026-10-24T22:00:00Z"),
        ("Australia/Lord_Howe", "2026-10-03T13:00:00Z"),
        ("Australia/Lord_Howe", "2027-04-03T13:00:00Z"),
    ] {
        for expression in ["0,30 2 * * *", "15,45 1-3 * * *", "0-40/20 2,3 * * *", "*/30 * * * *"] {
            let when = cron(expression, zone).unwrap();
            let ticks: Vec<i64> = ticks(expression, zone, from, 9).iter().map(|tick| utc(tick)).collect();
            for pair in ticks.windows(2) {
                for time in [pair[0] + 1, pair[0].midpoint(pair[1]), pair[1] - 1] {
                    let found = (when.before(Millis(time)), when.after(Millis(time)));
                    assert_eq!(found, (Some(Millis(pair[0])), Some(Millis(pair[1]))), "{expression} {zone} {time}");
                }
                assert_eq!(when.before(Millis(pair[1])), Some(Millis(pair[0])), "{expression} {zone}");
            }
        }
    }
}

#[test]
fn rejects_invalid_schedules_and_names_the_field() {
    let now = Millis(utc("2026-01-01T00:00:00Z"));
    let message = |when: Result<When, WhenError>| {
        when.and_then(|when| when.check(now, 10_000)).map_err(|error| error.to_string()).unwrap_err()
    };
    assert!(message(cron("0 0 30 2 *", "")).contains("never fires"));
    assert!(message(cron("* * * * * *", "")).contains("every 1000 ms; use at least 10000 ms"));
    assert!(message(cron("61 * * * *", "")).starts_with("cron.expression \"61 * * * *\" is invalid: "));
    assert!(message(cron("noon", "")).contains("fields"));
    assert!(message(cron("0 0 * * *", "Mars/Olympus")).starts_with("cron.time_zone \"Mars/Olympus\" is unknown"));
    assert!(message(When::of(None, now)).contains("no time"));
    assert!(message(When::of(Some(&schedule::When::EveryMs(0)), now)).contains("every_ms"));
    assert!(message(When::of(Some(&schedule::When::EveryMs(500)), now)).contains("at least 10000 ms"));
    assert!(message(When::of(Some(&schedule::When::EveryMs(u64::MAX)), now)).contains("every_ms"));
    assert!(message(When::of(Some(&schedule::When::AtMs(-1)), now)).contains("at_ms"));
    assert!(cron("*/5 * * * *", "America/New_York").unwrap().check(now, 10_000).is_ok());
}

/// Returns the ticks after `after` that are published if the schedule is evaluated at `now`.
fn published(when: &When, missed: Missed, after: i64, now: i64) -> Vec<i64> {
    let mut last = Millis(after);
    std::iter::from_fn(|| {
        last = next(when, missed, last, Millis(now)).filter(|next| next.0 <= now)?;
        Some(last.0)
    })
    .collect()
}

#[test]
fn after_a_downtime_the_policy_decides() {
    let hourly = cron("0 * * * *", "").unwrap();
    let now = 10 * HOUR + 5_000;
    assert_eq!(published(&hourly, Missed::Newest(1), 3 * HOUR, now), [9 * HOUR, 10 * HOUR], "the last one is not late");
    assert_eq!(published(&hourly, Missed::Skip, 3 * HOUR, now), [10 * HOUR]);
    assert_eq!(published(&hourly, Missed::Newest(3), 3 * HOUR, now), [7, 8, 9, 10].map(|hour| hour * HOUR));
    assert_eq!(published(&hourly, Missed::Newest(100), 7 * HOUR, now), [8, 9, 10].map(|hour| hour * HOUR));
    let once = When::At(Millis(HOUR));
    assert_eq!(published(&once, Missed::Newest(1), 0, now), [HOUR]);
    assert_eq!(published(&once, Missed::Skip, 0, now), [0i64; 0]);
    assert_eq!(next(&once, Missed::Newest(1), Millis(HOUR), Millis(now)), None);
}

proptest! {
    /// Compares with an explicit list of all ticks.
    #[test]
    fn ticks_are_those_of_the_list(
        every in 1..40i64, from in 0..50i64, after in 0..300i64, outage in 0..200i64, newest in 0..6u32,
    ) {
        let every = every * 500;
        let from = from * 500;
        let after = after * 500;
        let now = after + outage * 500;
        let when = When::Every { ms: every, from: Millis(from) };
        let all: Vec<i64> = (1..).map(|tick| from + tick * every).take_while(|at| *at <= now).collect();
        let open: Vec<i64> = all.iter().copied().filter(|at| *at > after).collect();
        let late = open.iter().filter(|at| **at <= now - MISSED_AFTER_MS).count();
        let (missed, kept) = match newest {
            0 => (Missed::Skip, 0),
            count => (Missed::Newest(count), (count as usize).min(late)),
        };
        prop_assert_eq!(published(&when, missed, after, now), &open[late - kept..]);
        prop_assert_eq!(when.before(Millis(now + 1)), all.last().copied().map(Millis));
    }
}
