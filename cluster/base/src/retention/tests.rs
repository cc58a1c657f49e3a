//! Table tests of retention, and random partitions checked against a simple rule.

use proptest::prelude::*;

use super::*;

const DAY_MS: u64 = 24 * 3_600_000;

fn by_age(age_ms: u64) -> Retention {
    Retention { age_ms: Some(age_ms), ..Retention::default() }
}

fn by_size(bytes: u64) -> Retention {
    Retention { partition_bytes: Some(bytes), ..Retention::default() }
}

fn by_acks() -> Retention {
    Retention { acked: Some(true), ..Retention::default() }
}

/// Segments of 10 events and 100 bytes each, from offset 10 on, with the log times of their last events.
fn held(newest: &[i64]) -> RetentionInput {
    let segment = |(place, newest): (u64, &i64)| Segment {
        end: Offset(20 + 10 * place),
        bytes: 100,
        newest: Some(Millis(*newest)),
    };
    RetentionInput {
        start: Offset(10),
        segments: (0..).zip(newest).map(segment).collect(),
        ..RetentionInput::default()
    }
}

#[test]
fn each_limit_deletes_the_expected_segments() {
    let three = held(&[1_000, 2_000, 3_000]);
    let acked = |below: Option<u64>| RetentionInput { acked_below: below.map(Offset), ..three.clone() };
    let unseen = {
        let segments = three.segments.iter().map(|segment| Segment { newest: None, ..*segment }).collect();
        RetentionInput { segments, ..three.clone() }
    };
    let both = Retention { age_ms: Some(5_000), ..by_acks() };
    let table = [
        ("by default all stays", Retention::default(), i64::MAX, acked(Some(40)), 10),
        ("a moment too early", by_age(5_000), 5_999, three.clone(), 10),
        ("old enough", by_age(5_000), 6_000, three.clone(), 20),
        ("the last goes, too", by_age(5_000), 8_000, three.clone(), 40),
        ("the age is unknown", by_age(5_000), 8_000, unseen, 10),
        ("it all fits", by_size(300), 0, three.clone(), 10),
        ("one byte too much", by_size(299), 0, three.clone(), 20),
        ("the last stays, however large", by_size(1), 0, three.clone(), 30),
        ("no group, nothing handled", by_acks(), 0, acked(None), 10),
        ("not all of a segment", by_acks(), 0, acked(Some(29)), 20),
        ("all is handled", by_acks(), 0, acked(Some(40)), 40),
        ("whichever is first: acks", both, 0, acked(Some(20)), 20),
        ("whichever is first: age", both, 7_000, acked(Some(20)), 30),
        ("one is needed elsewhere", by_age(1), 9_000, RetentionInput { needed: Some(Offset(25)), ..three.clone() }, 20),
        (
            "the needed event is in a later segment",
            by_size(1),
            0,
            RetentionInput { needed: Some(Offset(30)), ..three.clone() },
            30,
        ),
        ("nothing is held", by_age(1), 9_000, RetentionInput { start: Offset(7), ..RetentionInput::default() }, 7),
    ];
    for (case, retention, now, held, expected) in table {
        assert_eq!(start(&retention, Millis(now), &held), Offset(expected), "{case}");
    }
}

#[test]
fn segments_end_at_an_eighth_of_each_limit() {
    let mut filling = SegmentFill::default();
    let mut add = |retention: &Retention, now, bytes| filling.add(retention, Millis(now), bytes);
    assert!(!add(&Retention::default(), 0, 1 << 40), "without a limit they end for their size alone");
    let size = by_size(800);
    assert_eq!([60, 40, 1, 500, 1].map(|bytes| add(&size, 0, bytes)), [true, false, true, true, true]);
    let age = by_age(8 * DAY_MS);
    let day = DAY_MS as i64;
    assert_eq!([day - 1, day, day + 1, 2 * day].map(|now| add(&age, now, 1)), [false, true, false, true]);
    assert!(!add(&Retention::default(), 0, 1));
    assert!(add(&age, 2 * day, 1), "a limit that is new is for all that comes from now on");
    let compacted = Retention { compacted: Some(true), ..Retention::default() };
    assert!(!add(&Retention::default(), 0, 1));
    assert_eq!([0, 59_999, 60_000, 60_001].map(|now| add(&compacted, now, 1)), [true, false, true, false]);
}

#[test]
fn a_compaction_deadline_ends_segments_and_the_wait_for_more_data() {
    let patient = Retention { compacted: Some(true), ..Retention::default() };
    let prompt = Retention { compact_within_ms: Some(10_000), ..patient };
    for retention in [prompt, Retention { age_ms: Some(AGE_MS_MAX), ..prompt }] {
        let mut fill = SegmentFill::default();
        assert_eq!([0, 4_999, 5_000].map(|now| fill.add(&retention, Millis(now), 1)), [true, false, true]);
    }

    let segment = |end, bytes| Segment { end: Offset(end), bytes, newest: Some(Millis(0)) };
    let segments = [segment(100, 1_000), segment(101, 1), segment(102, 1)];
    let due = |retention, now| compaction::due(&retention, Millis(now), Offset(100), &segments);
    assert_eq!([due(patient, 5_000), due(prompt, 4_999), due(prompt, 5_000)], [None, None, Some(Offset(101))]);
    let protected = Retention { compact_after_ms: Some(9_000), ..prompt };
    assert_eq!([due(protected, 8_999), due(protected, 9_000)], [None, Some(Offset(101))]);

    assert_eq!(check(&protected), Ok(()));
    assert!(check(&Retention { compact_after_ms: Some(10_001), ..prompt }).is_err());
    assert!(check(&Retention { compact_within_ms: Some(999), ..patient }).is_err());
}

#[test]
fn a_change_keeps_unspecified_limits() {
    let all = Retention {
        age_ms: Some(5_000),
        partition_bytes: Some(1 << 20),
        acked: Some(true),
        compacted: Some(true),
        compact_after_ms: Some(60_000),
        tombstones_ms: Some(1_000),
        compact_within_ms: Some(120_000),
    };
    assert_eq!(changed(None, None), None);
    assert_eq!(changed(None, Some(by_age(0))), None);
    let both = Retention { partition_bytes: Some(1 << 20), ..by_age(5_000) };
    assert_eq!(changed(Some(by_age(5_000)), Some(by_size(1 << 20))), Some(both));
    assert_eq!(changed(Some(all), None), Some(all));
    let off = Retention {
        age_ms: Some(0),
        partition_bytes: Some(0),
        acked: Some(false),
        compacted: Some(false),
        compact_after_ms: Some(0),
        tombstones_ms: Some(0),
        compact_within_ms: Some(0),
    };
    assert_eq!(changed(Some(all), Some(off)), None);
}

#[test]
fn limits_have_limits() {
    for right in [by_age(0), by_age(1_000), by_age(7 * DAY_MS), by_size(0), by_size(64 << 10), by_size(u64::MAX)] {
        assert_eq!(check(&right), Ok(()));
    }
    assert!(check(&by_age(999)).unwrap_err().to_string().contains("use 1000 (1 s)"));
    assert!(check(&by_age(u64::MAX)).unwrap_err().to_string().contains("10 years"));
    assert!(check(&by_size(65_535)).unwrap_err().to_string().contains("at least 65536"));
    let compacted = |compact_after_ms, tombstones_ms| {
        let after = Some(compact_after_ms);
        let tombstones = Some(tombstones_ms);
        check(&Retention { compact_after_ms: after, tombstones_ms: tombstones, ..Retention::default() })
    };
    assert_eq!([compacted(0, 0), compacted(AGE_MS_MAX, 1_000)], [Ok(()), Ok(())]);
    assert!(compacted(AGE_MS_MAX + 1, 0).unwrap_err().to_string().contains("retention.compact_after_ms"));
    assert!(compacted(0, 999).unwrap_err().to_string().contains("or 0 for a day"));
}

fn any_held() -> impl Strategy<Value = RetentionInput> {
    let segments = proptest::collection::vec((1..5u64, 1..200u64, 0..50i64, any::<bool>()), 0..8);
    let offset = || proptest::option::of((0..40u64).prop_map(Offset));
    (0..9u64, segments, offset(), offset()).prop_map(|(start, sizes, acked_below, needed)| {
        let mut end = start;
        let mut now = 0;
        let segment = |(events, bytes, later, seen): (u64, u64, i64, bool)| {
            (end, now) = (end + events, now + later);
            Segment { end: Offset(end), bytes, newest: bool::then_some(seen, Millis(now)) }
        };
        RetentionInput { start: Offset(start), segments: sizes.into_iter().map(segment).collect(), acked_below, needed }
    })
}

fn any_retention() -> impl Strategy<Value = Retention> {
    let limit = || proptest::option::of(0..400u64);
    (limit(), limit(), proptest::option::of(any::<bool>())).prop_map(|(age_ms, partition_bytes, acked)| Retention {
        age_ms,
        partition_bytes,
        acked,
        ..Retention::default()
    })
}

proptest! {
    /// Some limit allows each deleted segment, none allows the next one, and deciding again changes nothing.
    #[test]
    fn deletes_exactly_the_segments_that_a_limit_allows(retention in any_retention(), held in any_held(), now in 0..600i64) {
        let begins = start(&retention, Millis(now), &held);
        prop_assert!(begins == held.start || held.segments.iter().any(|segment| segment.end == begins));
        let (gone, left): (Vec<Segment>, Vec<Segment>) =
            held.segments.iter().copied().partition(|segment| segment.end <= begins);
        let bytes = |segments: &[Segment]| segments.iter().map(|segment| segment.bytes).sum::<u64>();
        let limit = retention.partition_bytes();
        let lets = |segment: &Segment, with_it: u64, is_last: bool| {
            let old = retention.age_ms() > 0
                && segment.newest.is_some_and(|newest| now - newest.0 >= retention.age_ms() as i64);
            let acked = retention.acked() && held.acked_below.is_some_and(|below| below >= segment.end);
            let free = held.needed.is_none_or(|needed| needed >= segment.end);
            free && (old || acked || (limit > 0 && with_it > limit && !is_last))
        };
        for (place, segment) in gone.iter().enumerate() {
            let is_last = left.is_empty() && place + 1 == gone.len();
            prop_assert!(lets(segment, bytes(&gone[place..]) + bytes(&left), is_last), "{:?} has to stay", segment);
        }
        if let Some(first) = left.first() {
            prop_assert!(!lets(first, bytes(&left), left.len() == 1), "{:?} has to go", first);
        }
        let again = RetentionInput { start: begins, segments: left, ..held };
        prop_assert_eq!(start(&retention, Millis(now), &again), begins);
    }
}
