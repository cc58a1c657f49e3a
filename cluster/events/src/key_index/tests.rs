//! Tests of the key index against a plain map, and of conditions.

use proptest::prelude::*;
use weft_batch::{Limits, Packer, Stamp, TOMBSTONE};
use weft_proto::v1::condition::Expected;
use weft_proto::v1::{Condition, Event};

use super::*;

/// A key, and whether the event is a tombstone. Key 0 is the empty key.
type Write = (u8, bool);

fn key(number: u8) -> Vec<u8> {
    vec![b'k'; usize::from(number)]
}

fn stored_batch(base_offset: u64, writes: &[Write]) -> Batch {
    let mut packer = Packer::new(Limits::default());
    for (number, is_tombstone) in writes {
        let r#type = if *is_tombstone { TOMBSTONE } else { "" }.to_owned();
        packer.push(&Event { key: key(*number).into(), r#type, ..Event::default() }, 1).expect("a small event");
    }
    let packed = Batch::parse(packer.finish(None, None).expect("at least one event")).expect("a valid batch");
    let stamp = Stamp { topic: 1, partition: 0, base_offset, term: 1, raft_index: base_offset, log_time_ms: 1 };
    Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).expect("a valid stored batch")
}

fn extend(index: &mut KeyIndex, batch: &Batch) {
    let mut changes = KeyChanges::starting_at(index.end());
    changes.add(batch).expect("an uncompressed batch");
    index.extend(changes);
}

#[test]
fn tombstones_free_memory_and_retention_hides_keys() {
    let mut index = KeyIndex::default();
    extend(&mut index, &stored_batch(0, &[(1, false), (2, false), (3, false), (2, true), (0, false)]));
    let latest = |number, start| index.latest(KeyDigest::of(&key(number)), Offset(start));
    assert_eq!([1, 2, 3, 0].map(|number| latest(number, 0)), [Some(Offset(0)), None, Some(Offset(2)), None]);
    assert_eq!([1, 3].map(|number| latest(number, 2)), [None, Some(Offset(2))]);
    assert_eq!(index.bytes(), 2 * KEY_BYTES);
    assert_eq!(index.end(), Offset(5));
}

#[test]
fn skips_the_part_of_a_batch_below_the_start() {
    let mut index = KeyIndex::default();
    index.extend(KeyChanges::starting_at(Offset(11)));
    extend(&mut index, &stored_batch(10, &[(1, false), (2, false)]));
    let latest = |number| index.latest(KeyDigest::of(&key(number)), Offset(0));
    assert_eq!([1, 2].map(latest), [None, Some(Offset(11))]);
}

#[test]
fn conditions_hold_only_for_the_expected_state() {
    let states = [None, Some(Offset(0)), Some(Offset(7))];
    for (expected, results) in [
        (Some(Expected::Absent(true)), [true, false, false]),
        (Some(Expected::Offset(0)), [false, true, false]),
        (Some(Expected::Offset(7)), [false, false, true]),
        (Some(Expected::Absent(false)), [false; 3]),
        (None, [false; 3]),
    ] {
        assert_eq!(states.map(|latest| holds(&Condition { expected }, latest)), results, "{expected:?}");
    }
}

proptest! {
    #[test]
    fn matches_a_map_after_every_batch(
        batches in prop::collection::vec((0..3u64, prop::collection::vec((0..6u8, any::<bool>()), 1..6)), 1..10),
    ) {
        let mut index = KeyIndex::default();
        let mut model = BTreeMap::new();
        for (gap, writes) in batches {
            let base_offset = index.end().0 + gap;
            extend(&mut index, &stored_batch(base_offset, &writes));
            for ((number, is_tombstone), offset) in writes.iter().zip(base_offset..).filter(|((number, _), _)| *number > 0) {
                model.insert(*number, (!is_tombstone).then_some(Offset(offset)));
            }
            for number in 0..6 {
                let latest = index.latest(KeyDigest::of(&key(number)), Offset(0));
                prop_assert_eq!(latest, model.get(&number).copied().flatten());
            }
            prop_assert_eq!(index.bytes(), model.values().flatten().count() * KEY_BYTES);
            prop_assert_eq!(index.end().0, base_offset + writes.len() as u64);
        }
    }
}
