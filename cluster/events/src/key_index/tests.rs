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
fn only_keys_that_were_written_after_unreadable_offsets_are_known() {
    let mut index = KeyIndex::default();
    let unknown = |index: &KeyIndex| -> Vec<u8> {
        (1..=5).filter(|number| index.unreadable_for(KeyDigest::of(&key(*number))).is_some()).collect()
    };
    extend(&mut index, &stored_batch(0, &[(1, false), (2, false), (3, false), (4, true)]));
    assert!(unknown(&index).is_empty());

    index.extend(KeyChanges::unreadable(Offset(4)..Offset(6)));
    extend(&mut index, &stored_batch(6, &[(2, true), (2, false), (3, true)]));
    assert_eq!(unknown(&index), [1, 4, 5]);
    assert_eq!([2, 3].map(|number| index.latest(KeyDigest::of(&key(number)), Offset(0))), [Some(Offset(7)), None]);
    assert_eq!(index.bytes(), 2 * KEY_BYTES);

    index.extend(KeyChanges::unreadable(Offset(9)..Offset(10)));
    assert_eq!(unknown(&index), [1, 2, 3, 4, 5]);
    assert_eq!((index.unreadable(), index.end()), (Some(Offset(9)..Offset(10)), Offset(10)));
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
fn only_the_latest_value_of_a_key_expires() {
    let mut packer = Packer::new(Limits::default());
    for (number, ttl_s, r#type) in
        [(1, 1, ""), (2, 5, ""), (3, 2, ""), (4, 1, ""), (1, 9, ""), (3, 0, ""), (4, 1, TOMBSTONE)]
    {
        packer.push(&Event { key: key(number).into(), ttl_s, r#type: r#type.into(), ..Event::default() }, 1).unwrap();
    }
    let packed = Batch::parse(packer.finish(None, None).unwrap()).unwrap();
    let stamp = Stamp { topic: 1, partition: 0, base_offset: 0, term: 1, raft_index: 1, log_time_ms: 500 };
    let batch = Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).unwrap();
    let mut index = KeyIndex::default();
    extend(&mut index, &batch);
    assert_eq!(earliest_expiry(&batch), Some(Millis(1_500)));
    assert_eq!(index.expiring().collect::<Vec<_>>(), [(Millis(5_500), Offset(1)), (Millis(9_500), Offset(4))]);
    assert_eq!(index.bytes(), 5 * KEY_BYTES);
}

#[test]
fn tombstones_name_their_cause_if_it_fits() {
    let partition = weft_cluster_base::ids::PartitionId { topic: weft_cluster_base::ids::TopicId(1), index: 0 };
    let keys = stored_keys(&stored_batch(4, &[(1, false), (2, true), (3, false), (4, false)]), &(Offset(0)..Offset(7)));
    let keys = keys.unwrap();
    assert_eq!(keys.iter().map(|stored| stored.offset.0).collect::<Vec<_>>(), [4, 6]);
    for (cause, event_bytes_max, is_marked) in
        [(ExpiryCause::Retention, 100, true), (ExpiryCause::Ttl, 100, false), (ExpiryCause::Retention, 25, false)]
    {
        let batch =
            Batch::parse(pack_tombstones(partition, &keys, cause, Millis(1), event_bytes_max).unwrap()).unwrap();
        assert!(batch.fits(event_bytes_max) && stored_keys(&batch, &(Offset(0)..Offset(9))).unwrap().is_empty());
        assert_eq!((batch.count(), is_retention_batch(&batch)), (2, is_marked));
    }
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
