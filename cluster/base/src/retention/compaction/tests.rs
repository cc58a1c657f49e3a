//! Table tests of compaction, and random histories checked against a simple rule.

use proptest::prelude::*;
use weft_batch::{Limits, Packer, Stamp};

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// An event's key, which may be empty, and its value, or `None` for a tombstone.
type KeyValue = (&'static str, Option<u8>);

fn event((key, value): &KeyValue) -> Event {
    let kind = if value.is_none() { TOMBSTONE } else { "" };
    let data: Vec<u8> = value.iter().copied().collect();
    Event { key: Bytes::from_static(key.as_bytes()), data: data.into(), r#type: kind.into(), ..Event::default() }
}

/// A batch as a partition stores it.
fn batch(base_offset: u64, stored: i64, events: &[KeyValue]) -> Batch {
    let mut packer = Packer::new(Limits::default());
    events.iter().for_each(|entry| packer.push(&event(entry), 1).unwrap());
    let packed = Batch::parse(packer.finish(None, None).unwrap()).unwrap();
    let stamp = Stamp { topic: 1, partition: 0, base_offset, term: 1, raft_index: base_offset, log_time_ms: stored };
    Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).unwrap()
}

/// Returns consecutive batches with the log times 0, 1, 2 and so on.
fn log(batches: &[Vec<KeyValue>]) -> Vec<Batch> {
    let mut base = 0;
    let stored = |(time, events): (i64, &Vec<KeyValue>)| {
        let stored = batch(base, time, events);
        base = stored.header().end_offset();
        stored
    };
    (0..).zip(batches).map(stored).collect()
}

/// Compacts the batches from `done` to `below`, and returns the offset up to which the log is then compacted.
fn compact(log: &mut Vec<Batch>, done: u64, below: u64, tombstones_below: u64) -> u64 {
    let mut newest = NewestOffsets::new(Offset(tombstones_below));
    let new = |batch: &&Batch| done <= batch.header().base_offset && batch.header().end_offset() <= below;
    log.iter().filter(new).for_each(|batch| newest.add(batch).unwrap());
    if newest.end().0 == 0 {
        return done;
    }
    let parts = |batch: &Batch| {
        let parts = batch.parts(&newest.retained(batch).unwrap()).unwrap();
        parts.into_iter().map(|part| Batch::parse(part).unwrap()).collect::<Vec<_>>()
    };
    *log = log.iter().flat_map(parts).collect();
    newest.end().0
}

fn events(log: &[Batch]) -> Vec<(u64, Event)> {
    let each = |batch: &Batch| {
        let base = batch.header().base_offset;
        let event = |place: u32| Event { time_ms: 0, ..batch.decode(place).unwrap() };
        (0..batch.count()).map(|place| (base + u64::from(place), event(place))).collect::<Vec<_>>()
    };
    log.iter().flat_map(each).collect()
}

fn offsets(log: &[Batch]) -> Vec<u64> {
    events(log).into_iter().map(|(offset, _)| offset).collect()
}

#[test]
fn keeps_the_newest_event_of_each_key_at_its_offset() {
    let mut log = log(&[
        vec![("a", Some(1)), ("b", Some(1)), ("", Some(9)), ("a", Some(2))],
        vec![("a", Some(3)), ("b", None)],
        vec![("c", Some(1)), ("a", Some(4))],
    ]);
    assert_eq!(compact(&mut log, 0, 6, 0), 6);
    assert_eq!(offsets(&log), [2, 4, 5, 6, 7], "later events supersede nothing, and keyless events stay");
    assert_eq!(compact(&mut log, 6, 8, 5), 8);
    assert_eq!(offsets(&log), [2, 5, 6, 7], "the tombstone is to stay for a while");
}

#[test]
fn tombstones_are_deleted_except_as_the_last_event() {
    let batches = [vec![("a", Some(1))], vec![("a", None)], vec![("b", Some(1))], vec![("b", None)]];
    let mut all = log(&batches);
    compact(&mut all, 0, 4, 9);
    assert_eq!(offsets(&all), [3], "the last event stays, whatever it is");
    // Without the tombstone type, an empty event is an ordinary one.
    let empty = Event { key: "a".into(), ..Event::default() };
    assert!(!is_tombstone(&empty) && is_tombstone(&event(&("a", None))) && !is_tombstone(&event(&("", None))));
}

#[test]
fn it_waits_until_there_is_enough_to_compact() {
    let kept = Retention { compacted: Some(true), compact_after_ms: Some(HOUR_MS), ..Retention::default() };
    let hour = HOUR_MS as i64;
    let segments: Vec<Segment> = [(10, 100, 0), (20, 60, 1), (30, 60, 2), (40, 500, 3)]
        .map(|(end, bytes, newest)| Segment { end: Offset(end), bytes, newest: Some(Millis(newest * hour)) })
        .into();
    let due = |now, compacted| due(&kept, Millis(now * hour), Offset(compacted), &segments).map(|end| end.0);
    assert_eq!([due(0, 0), due(1, 0), due(3, 0), due(99, 0)], [None, Some(10), Some(30), Some(30)], "but for the last");
    assert_eq!([due(2, 10), due(3, 10)], [None, Some(30)], "60 bytes are few beside 100");
    assert_eq!([due(26, 20), due(27, 20)], [None, Some(30)], "it has waited for a day");
    assert_eq!(due(99, 30), None);
    let kept = Retention { compacted: None, ..kept };
    assert_eq!(super::due(&kept, Millis(99 * hour), Offset(0), &segments), None);
    assert_eq!(super::due(&kept, Millis(0), Offset(0), &[]), None);
}

#[test]
fn tombstones_stay_for_a_day_or_the_configured_time() {
    let short = Retention { tombstones_ms: Some(1_000), ..Retention::default() };
    for (retention, stay) in [(Retention::default(), 24 * HOUR_MS as i64), (short, 1_000)] {
        let may_go = |now| tombstones_expired(&retention, Millis(now), Millis(5));
        assert_eq!([may_go(stay + 4), may_go(stay + 5)], [false, true]);
    }
}

#[test]
fn segments_are_joined_as_far_as_other_limits_allow() {
    let kept = |age_ms, partition_bytes| Retention { age_ms, partition_bytes, ..Retention::default() };
    let limits = [kept(None, None), kept(None, Some(800)), kept(Some(800), Some(800)), kept(Some(800), None)];
    assert_eq!(limits.map(|kept| join_bytes(&kept)), [u64::MAX, 100, 0, 0]);
}

fn key_value() -> impl Strategy<Value = KeyValue> {
    let key = prop_oneof![Just(""), Just("a"), Just("b"), Just("c"), Just("d")];
    (key, proptest::option::weighted(0.7, 0..9u8))
}

proptest! {
    /// The same events remain whether compaction runs in one step or many, and they are the right ones.
    #[test]
    fn the_result_does_not_depend_on_the_steps(
        batches in proptest::collection::vec(proptest::collection::vec(key_value(), 1..5), 1..20),
        steps in proptest::collection::btree_map(0..40u64, 0..40u64, 1..5),
    ) {
        let whole = log(&batches);
        let mut at_once = whole.clone();
        let mut in_steps = whole.clone();
        let mut done = 0;
        let mut tombstones_below = 0;
        for (below, later) in &steps {
            tombstones_below = tombstones_below.max(*later);
            done = compact(&mut in_steps, done, *below, tombstones_below).max(done);
        }
        let last = steps.keys().last().copied().unwrap_or(0);
        prop_assert_eq!(compact(&mut at_once, 0, last, tombstones_below), done);
        // A step that finds no new batch deletes no tombstones either, so tombstones may differ between the two.
        let all = events(&whole);
        for (offset, event) in &all {
            let newer = all.iter().any(|(later, it)| offset < later && *later < done && it.key == event.key);
            let there = [&at_once, &in_steps].map(|log| offsets(log).contains(offset));
            if event.key.is_empty() || *offset + 1 >= done {
                prop_assert_eq!(there, [true, true], "{} stays", offset);
            } else if newer {
                prop_assert_eq!(there, [false, false], "{} goes", offset);
            } else if !is_tombstone(event) {
                prop_assert_eq!(there, [true, true], "{} is the newest", offset);
            }
        }
        for log in [at_once, in_steps] {
            prop_assert!(events(&log).iter().all(|found| all.contains(found)), "they are as they were");
        }
    }
}

#[test]
fn keeps_the_parts_of_files() {
    let mut packer = Packer::new(Limits::default());
    for kind in [FILE_PROGRESS_TYPE, FILE_CHUNK_TYPE, "", FILE_CHUNK_TYPE, FILE_PROGRESS_TYPE, "dev.weft.file"] {
        packer.push(&Event { r#type: kind.into(), ..event(&("upload", Some(1))) }, 1).unwrap();
    }
    let upload = Batch::parse(packer.finish(None, None).unwrap()).unwrap();
    let mut newest = NewestOffsets::new(Offset(0));
    newest.add(&upload).unwrap();
    assert_eq!(newest.retained(&upload).unwrap(), [0..2, 3..6]);
}

#[test]
fn a_zero_length_key_is_compacted_but_a_missing_one_is_not() {
    let mut packer = Packer::new(Limits::default());
    for empty_key in [true, false, true, false, false] {
        packer.push(&Event { empty_key, ..Event::default() }, 1).unwrap();
    }
    let batch = Batch::parse(packer.finish(None, None).unwrap()).unwrap();
    let mut newest = NewestOffsets::new(Offset(0));
    newest.add(&batch).unwrap();
    assert_eq!(newest.retained(&batch).unwrap().into_iter().flatten().collect::<Vec<_>>(), [1, 2, 3, 4]);
}
