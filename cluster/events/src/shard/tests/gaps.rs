//! Histories: offset floors, and the gaps that they leave.

use weft_cluster_base::history::{GAP_OFFSETS_MIN, next_floor};
use weft_fuzz::golden;
use weft_proto::internal::v1::{RestoreCommand, TrimPartition};
use weft_proto::v1::{OffsetGap, Retention};

use super::restore::{chunk, command};
use super::*;

const FLOOR: u64 = 7 * GAP_OFFSETS_MIN;

impl Bench {
    fn recover(&mut self, floor: u64) {
        self.apply(ShardEntry { recovered_offset_floor: floor, ..ShardEntry::default() });
        self.assert_round_trip();
    }

    fn assert_round_trip(&self) {
        assert_eq!(State::from_proto(self.state.to_proto()).as_ref(), Ok(&self.state));
    }

    /// Parks the event at an offset, and returns the producer epoch and sequence number of its copy.
    fn park_and_route(&mut self, offset: u64) -> (u32, u64) {
        let parked = vec![ParkedEvent { offset, ..ParkedEvent::default() }];
        self.apply(ShardEntry { acks: vec![AckCommand { parked, ..ack(1, &[]) }], ..ShardEntry::default() });
        let ids = vec![self.state.outbox().records().last().unwrap().id];
        let outbox_routes = vec![OutboxRoute { ids, topic: 9, partition: 0, restart: false }];
        self.apply(ShardEntry { outbox_routes, ..ShardEntry::default() });
        let place = self.state.outbox().records().last().unwrap().place.unwrap();
        (place.epoch, place.sequence)
    }
}

#[test]
fn the_first_event_after_a_recovery_skips_to_the_floor() {
    let mut bench = Bench::new();
    bench.put_group(1);
    bench.append(packed(3, 1, None));
    bench.recover(FLOOR);
    assert_eq!((bench.home().end(), bench.home().next_offset()), (Offset(3), Offset(FLOOR)));

    assert_eq!(bench.short(from(5, 1, 0, 2)), Ok((true, FLOOR, 1)));
    assert_eq!(bench.short(from(5, 1, 0, 2)), Ok((false, FLOOR, 1)), "a resend gets the same receipt");
    assert_eq!(bench.short(packed(1, 1, None)), Ok((true, FLOOR + 2, 1)));
    assert_eq!(bench.home().gaps(), [OffsetGap { start: 3, end: FLOOR }]);
    assert_eq!(bench.home().contiguous_from(), Offset(FLOOR));
    assert_eq!(bench.cursor(), (0, vec![(3, FLOOR - 1)]), "the gap is not lag");

    bench.apply(ShardEntry { acks: vec![AckCommand { seek: Some(1), ..ack(1, &[]) }], ..ShardEntry::default() });
    assert_eq!(bench.cursor(), (1, vec![(3, FLOOR - 1)]));

    bench.recover(GAP_OFFSETS_MIN);
    let expected = FLOOR + 3 + GAP_OFFSETS_MIN;
    assert_eq!(bench.short(packed(1, 1, None)), Ok((true, expected, 1)), "a clock that is behind still leaves a gap");
}

#[test]
fn a_floor_applies_only_to_a_new_partition() {
    let mut bench = Bench::new();
    let put = |topic| PutPartition { offset_floor: FLOOR, ..put_partition(topic) };
    bench.apply(ShardEntry { put_partitions: vec![put(1), put(2)], ..ShardEntry::default() });
    assert_eq!(bench.home().next_offset(), Offset(0));

    let appends = vec![Append { topic: 2, ..append(packed(1, 1, None)) }];
    bench.apply(ShardEntry {
        appends,
        put_groups: vec![PutGroup { topic: 2, ..put_group(1) }],
        ..ShardEntry::default()
    });
    let new = bench.state.partition(PartitionId { topic: TopicId(2), index: 0 }).unwrap();
    assert_eq!((new.start(), new.first_offset(), new.end()), (Offset(0), Offset(FLOOR), Offset(FLOOR + 1)));
    assert_eq!(new.acked_below(), Some(Offset(FLOOR)));
}

#[test]
fn retention_counts_no_events_in_a_gap() {
    let mut bench = Bench::new();
    let retention = Some(Retention { age_ms: Some(1), ..Retention::default() });
    bench.apply(ShardEntry {
        put_partitions: vec![PutPartition { retention, ..put_partition(1) }],
        ..ShardEntry::default()
    });
    bench.append(packed(3, 1, None));
    bench.recover(FLOOR);
    bench.append(packed(2, 1, None));
    bench.put_group(1);
    let trims = vec![TrimPartition { topic: 1, start: FLOOR + 2, ..TrimPartition::default() }];
    let trimmed = bench.apply(ShardEntry { trims, ..ShardEntry::default() }).trimmed[0];
    assert_eq!((trimmed.events, trimmed.missed, bench.home().gaps()), (5, 5, vec![]));
}

#[test]
fn a_restore_keeps_earlier_gaps_and_adds_one() {
    let mut bench = Bench::new();
    let saved = chunk(0, &[(0, 2, 10), (FLOOR, 1, 20)]);
    let restores = vec![RestoreCommand { offset_floor: 2 * FLOOR, ..command(saved) }];
    let entry = ShardEntry { restores, ..ShardEntry::default() };
    bench.apply(entry.clone());
    let gaps = [OffsetGap { start: 2, end: FLOOR }, OffsetGap { start: FLOOR + 1, end: 2 * FLOOR }];
    assert_eq!(bench.home().gaps(), gaps);
    bench.assert_round_trip();

    assert_eq!(bench.short(packed(1, 1, None)), Ok((true, 2 * FLOOR, 1)));
    bench.apply(entry);
    assert_eq!(bench.short(packed(1, 1, None)), Ok((true, 2 * FLOOR + 1, 1)), "a repeated restore adds no gap");
}

#[test]
fn tickets_and_dead_letters_get_new_numbers_after_a_recovery() {
    let mut bench = Bench::new();
    let delay = |bench: &mut Bench| match bench.append(super::timed::delayed(1, 9_000, None)) {
        AppendResult::Delayed { ticket, stored, .. } => (ticket, stored.partition.index),
        other => panic!("{other:?}"),
    };
    bench.put_group(1);
    bench.append(packed(2, 1, None));
    assert_eq!((delay(&mut bench), bench.park_and_route(0)), ((0, 0), (0, 0)));
    bench.recover(FLOOR);
    assert_eq!(delay(&mut bench), (FLOOR, 1), "the ticket is in a new delay log");
    assert_eq!(bench.park_and_route(1), (7_000, 0), "the destination may have stored later sequence numbers");
    bench.assert_round_trip();
}

#[test]
fn tickets_follow_the_clock_when_a_floor_is_ahead_of_it() {
    let mut bench = Bench::new();
    bench.now = 57 * YEAR_MS;
    let by_clock = next_floor(0, Millis(bench.now));
    let put_partitions = vec![PutPartition { offset_floor: by_clock + FLOOR, ..put_partition(2) }];
    bench.apply(ShardEntry { put_partitions, keeps_ids: true, ..ShardEntry::default() });
    let result = bench.append(super::timed::delayed(1, bench.now + 9_000, None));
    assert!(matches!(result, AppendResult::Delayed { ticket, .. } if ticket == by_clock), "{result:?}");
}

#[test]
fn formats_do_not_change() {
    let entry = ShardEntry {
        recovered_offset_floor: FLOOR,
        put_partitions: vec![PutPartition { offset_floor: FLOOR, ..put_partition(2) }],
        restores: vec![RestoreCommand { topic: 2, offset_floor: FLOOR, ..RestoreCommand::default() }],
        ..ShardEntry::default()
    };
    let mut bench = Bench::new();
    bench.apply(entry.clone());
    bench.append(packed(1, 1, None));
    golden("shard-gaps", &[entry.encode_to_vec(), bench.state.to_proto().encode_to_vec()].concat());
}
