//! Tests of retention, compaction and seeks.

use weft_cluster_base::retention::{self, Segment};
use weft_fuzz::golden;
use weft_proto::internal::v1::{Awaited as Named, TrimPartition};
use weft_proto::v1::{HandledAs, Retention};

use super::*;

fn to(start: u64) -> ShardEntry {
    let trim = TrimPartition { topic: 1, partition: 0, start, ..TrimPartition::default() };
    ShardEntry { trims: vec![trim], ..ShardEntry::default() }
}

fn limited(retention: Retention) -> ShardEntry {
    let put = PutPartition { retention: Some(retention), ..put_partition(1) };
    ShardEntry { put_partitions: vec![put], ..ShardEntry::default() }
}

/// A partition of `events` events with a group that has handled the first and the third.
fn begun(events: usize) -> Bench {
    let mut bench = Bench::new();
    bench.put_group(StartAt::Earliest as u32);
    bench.short(packed(events, 1, None)).unwrap();
    bench.ack(1, &[(0, 0), (2, 2)]).unwrap();
    bench
}

/// Like `begun`, with retention by age.
fn aging(events: usize) -> Bench {
    let mut bench = begun(events);
    bench.apply(limited(Retention { age_ms: Some(60_000), ..Retention::default() }));
    bench
}

fn missed(bench: &Bench) -> u64 {
    bench.home().group(GroupId(GROUP)).unwrap().missed
}

#[test]
fn a_trim_advances_the_cursor_and_counts_missed_events() {
    let mut bench = aging(10);
    let outcome = bench.apply(to(5));
    assert_eq!(outcome.trimmed, [TrimmedPartition { partition: HOME, start: Offset(5), events: 5, missed: 3 }]);
    assert_eq!((bench.home().start(), bench.cursor(), missed(&bench)), (Offset(5), (5, vec![]), 3));
    for late in [3, 5, 11] {
        assert!(bench.apply(to(late)).trimmed.is_empty(), "it never goes back, nor beyond the end");
    }
    assert_eq!(bench.ack(1, &[(3, 6)]), Ok(()), "deleted events can still be acked");
    assert_eq!((bench.cursor(), missed(&bench)), ((7, vec![]), 3));
    assert_eq!(bench.apply(to(10)).trimmed[0].missed, 3);
    assert_eq!(bench.short(packed(1, 1, None)), Ok((true, 10, 1)), "offsets continue");
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
}

#[test]
fn only_a_requested_trim_applies_without_a_retention_policy() {
    let mut bench = begun(10);
    assert!(bench.apply(to(5)).trimmed.is_empty());
    let mut requested = to(5);
    requested.trims[0].is_requested = true;
    golden("shard-command-truncation", &requested.encode_to_vec());
    bench.apply(requested);
    assert_eq!((bench.home().start(), bench.cursor(), missed(&bench)), (Offset(5), (5, vec![]), 3));
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
}

#[test]
fn the_retention_index_lists_only_non_empty_partitions_with_a_policy() {
    let mut bench = Bench::new();
    let found = |bench: &Bench| {
        assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
        bench.state.partitions_with_retention().map(|(id, _)| id).collect::<Vec<_>>()
    };
    let aging = Retention { age_ms: Some(60_000), ..Retention::default() };
    bench.short(packed(3, 1, None)).unwrap();
    assert_eq!(found(&bench), [], "all events of the topic stay");
    bench.apply(limited(aging));
    assert_eq!(found(&bench), [HOME]);
    bench.apply(to(2));
    assert_eq!(found(&bench), [HOME]);
    bench.apply(to(3));
    assert_eq!(found(&bench), [], "there are none");
    bench.short(packed(1, 1, None)).unwrap();
    assert_eq!(found(&bench), [HOME]);
    bench.apply(limited(Retention::default()));
    assert_eq!(found(&bench), []);
    bench.apply(limited(aging));
    bench.apply(ShardEntry { drop_topics: vec![DropTopic { topic: 1 }], ..ShardEntry::default() });
    assert_eq!(found(&bench), []);
}

#[test]
fn a_trim_drops_pending_retries() {
    let mut bench = aging(10);
    let failed = vec![FailedEvent { offset: 1, failures: 2, wait_ms: 500 }];
    let redeliver = vec![Range { first: 2, last: 2 }];
    bench.apply(ShardEntry { acks: vec![AckCommand { failed, redeliver, ..ack(1, &[]) }], ..ShardEntry::default() });
    let waiting = |bench: &Bench| bench.home().group(GroupId(GROUP)).unwrap().failed.len();
    assert_eq!((waiting(&bench), bench.home().acked_below()), (2, Some(Offset(1))));
    bench.apply(to(4));
    assert_eq!(waiting(&bench), 0);
    // Deleted events are neither parked nor redelivered.
    let parked = vec![ParkedEvent { offset: 3, failures: 3, reason: "no".into() }];
    let redeliver = vec![Range { first: 0, last: 3 }];
    bench.apply(ShardEntry { acks: vec![AckCommand { parked, redeliver, ..ack(1, &[]) }], ..ShardEntry::default() });
    assert_eq!((waiting(&bench), bench.state.outbox().records().len()), (0, 0));
}

#[test]
fn a_parked_event_stays_until_it_is_published() {
    let mut bench = aging(10);
    let parked = vec![ParkedEvent { offset: 4, failures: 3, reason: "no".into() }];
    bench.apply(ShardEntry { acks: vec![AckCommand { parked, ..ack(1, &[]) }], ..ShardEntry::default() });
    assert_eq!(bench.state.retention_input(HOME, Vec::new()).unwrap().needed, Some(Offset(4)));
    assert!(bench.apply(to(5)).trimmed.is_empty());
    assert_eq!(bench.apply(to(4)).trimmed.len(), 1);
    bench.apply(ShardEntry { outbox_sent: vec![OutboxSent { ids: vec![0] }], ..ShardEntry::default() });
    assert_eq!(bench.apply(to(5)).trimmed.len(), 1);
}

#[test]
fn a_seek_or_policy_change_invalidates_a_proposed_trim() {
    let mut bench = begun(10);
    bench.apply(limited(Retention { acked: Some(true), ..Retention::default() }));
    bench.ack(1, &[(0, 7)]).unwrap();
    let command = AckCommand { seek: Some(2), ..ack(1, &[]) };
    bench.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() });
    assert!(bench.apply(to(5)).trimmed.is_empty(), "the group has gone back to them");
    assert_eq!(bench.apply(to(2)).trimmed.len(), 1);
    bench.ack(1, &[(0, 7)]).unwrap();
    bench.apply(limited(Retention::default()));
    assert!(bench.apply(to(5)).trimmed.is_empty(), "all events stay now");
}

#[test]
fn a_deleted_awaited_event_is_reported_as_expired() {
    let mut bench = aging(3);
    let awaited = Some(Named { groups: vec![GROUP] });
    let append = Append { awaited, ..append(packed(1, 1, None)) };
    bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() });
    bench.apply(to(4));
    let crate::shard::Outcomes::Done(outcomes) = bench.state.awaited().outcomes(HOME, 3) else { panic!("it is done") };
    assert_eq!(outcomes.values().map(|outcome| outcome.how).collect::<Vec<_>>(), [HandledAs::Expired]);
}

fn compact(compacted_below: u64) -> ShardEntry {
    let trim = TrimPartition { topic: 1, compacted_below, ..TrimPartition::default() };
    ShardEntry { trims: vec![trim], ..ShardEntry::default() }
}

#[test]
fn parked_and_awaited_events_block_compaction() {
    let mut bench = begun(10);
    let left = |bench: &Bench| bench.state.to_rewrite(HOME).map(|left| (left.below.0, left.rewritten.0));
    bench.apply(compact(5));
    assert_eq!(left(&bench), None, "all events of the topic stay");
    bench.apply(limited(Retention { compacted: Some(true), ..Retention::default() }));
    bench.apply(compact(11));
    assert_eq!(left(&bench), None, "there are only ten");
    bench.apply(compact(8));
    bench.apply(compact(5));
    assert_eq!(left(&bench), Some((8, 0)), "it never goes back");

    let parked = vec![ParkedEvent { offset: 6, failures: 3, reason: "no".into() }];
    bench.apply(ShardEntry { acks: vec![AckCommand { parked, ..ack(1, &[]) }], ..ShardEntry::default() });
    assert_eq!(left(&bench), Some((6, 0)));
    bench.state.rewritten(HOME, Offset(6));
    assert_eq!(left(&bench), None);
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
    bench.apply(ShardEntry { outbox_sent: vec![OutboxSent { ids: vec![0] }], ..ShardEntry::default() });
    assert_eq!(left(&bench), Some((8, 6)));

    let awaited = Some(Named { groups: vec![GROUP] });
    let append = Append { awaited, ..append(packed(1, 1, None)) };
    bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() });
    bench.apply(compact(11));
    assert_eq!(left(&bench), Some((10, 6)), "a publisher waits for the last to be handled");
    bench.ack(1, &[(0, 10)]).unwrap();
    assert_eq!(left(&bench), Some((11, 6)));
}

#[test]
fn events_that_may_be_parked_block_compaction() {
    let mut bench = begun(10);
    bench.apply(limited(Retention { compacted: Some(true), ..Retention::default() }));
    bench.apply(compact(8));
    let left = |bench: &Bench| bench.state.to_rewrite(HOME).map(|left| left.below.0);
    let fail = |offset| {
        let failed = vec![FailedEvent { offset, failures: 1, wait_ms: 500 }];
        ShardEntry { acks: vec![AckCommand { failed, ..ack(1, &[]) }], ..ShardEntry::default() }
    };
    bench.apply(fail(3));
    assert_eq!(left(&bench), Some(8), "it may fail without end, and would hold up all that follows");
    let settings = Some(GroupSettings { max_deliveries: Some(5), ..GroupSettings::default() });
    let put = PutGroup { settings, ..put_group(StartAt::Earliest as u32) };
    bench.apply(ShardEntry { put_groups: vec![put], ..ShardEntry::default() });
    assert_eq!(left(&bench), Some(3));
    bench.ack(1, &[(3, 3)]).unwrap();
    assert_eq!(left(&bench), Some(8));
    bench.apply(fail(4));
    assert_eq!(left(&bench), Some(4));
    bench.now += 2 * 3_600_000;
    bench.apply(ShardEntry::default());
    assert_eq!(left(&bench), Some(8), "its retry is long overdue");
}

#[test]
fn tombstones_outlive_the_events_they_delete() {
    let mut bench = begun(10);
    bench.apply(limited(Retention { compacted: Some(true), tombstones_ms: Some(5_000), ..Retention::default() }));
    let steps = [(10_000, 2, 0), (14_999, 4, 0), (15_000, 6, 2), (19_999, 7, 2), (20_000, 8, 6)];
    for (now, below, tombstones_below) in steps {
        bench.now = now;
        bench.apply(compact(below));
        let compaction = bench.home().compaction();
        assert_eq!((compaction.below, compaction.tombstones_below), (Offset(below), Offset(tombstones_below)), "{now}");
    }
}

#[test]
fn segments_begin_at_the_same_offsets_on_every_replica() {
    let mut bench = Bench::new();
    let begins = |bench: &mut Bench| match bench.append(packed(1, 1_000, None)) {
        AppendResult::Stored(stored) => stored.begins_segment,
        other => panic!("{other:?}"),
    };
    assert!(!begins(&mut bench));
    bench.apply(limited(Retention { partition_bytes: Some(8 * 2_500), ..Retention::default() }));
    let mut found = Vec::new();
    for _ in 0..6 {
        found.push(begins(&mut bench));
        bench.state = State::from_proto(bench.state.to_proto()).unwrap();
    }
    assert_eq!(found, [true, false, true, false, true, false]);
    bench.apply(to(7));
    assert!(begins(&mut bench), "there is none");
}

#[test]
fn a_group_can_seek_in_both_directions() {
    let mut bench = aging(10);
    bench.apply(to(1));
    let mut seek = |offset| {
        let command = AckCommand { seek: Some(offset), ..ack(1, &[]) };
        bench.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() });
        bench.cursor()
    };
    assert_eq!([7, 2, 0, 99].map(&mut seek), [(7, vec![]), (2, vec![]), (1, vec![]), (10, vec![])]);
    assert_eq!(missed(&bench), 0);
}

#[test]
fn commands_and_states_of_retention_do_not_change() {
    let age_ms = Some(60_000);
    let partition_bytes = Some(1 << 20);
    let acked = Some(true);
    let all = Retention { age_ms, partition_bytes, acked, ..Retention::default() };
    let seek = AckCommand { seek: Some(3), ..ack(7, &[]) };
    let entry = ShardEntry { log_time_ms: 5_000, acks: vec![seek], ..limited(all) };
    golden("shard-command-retention", &ShardEntry { trims: to(5).trims, ..entry }.encode_to_vec());
    let mut bench = begun(4);
    bench.apply(limited(all));
    bench.short(packed(3, 1, None)).unwrap();
    bench.apply(to(4));
    golden_state("shard-state-retention", &bench.state);
}

#[test]
fn commands_and_states_of_compaction_do_not_change() {
    golden("shard-command-compaction", &compact(3).encode_to_vec());
    let mut bench = begun(4);
    bench.apply(limited(Retention { compacted: Some(true), tombstones_ms: Some(1_000), ..Retention::default() }));
    for (now, below) in [(2_000, 1), (3_000, 3)] {
        bench.now = now;
        bench.apply(compact(below));
    }
    bench.state.rewritten(HOME, Offset(2));
    golden_state("shard-state-compaction", &bench.state);
}

#[derive(Clone, Debug)]
enum Step {
    Publish(usize),
    Ack(u64, u64),
    /// The leader evaluates retention on the current segments.
    Decide,
    Seek(u64),
    Wait(i64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..4usize).prop_map(Step::Publish),
        4 => (0..30u64, 0..4u64).prop_map(|(first, count)| Step::Ack(first, first + count)),
        2 => Just(Step::Decide),
        1 => (0..30u64).prop_map(Step::Seek),
        1 => (0..3_000i64).prop_map(Step::Wait),
    ]
}

fn any_retention() -> impl Strategy<Value = Retention> {
    let age = proptest::option::of(1_000..5_000u64);
    let size = proptest::option::of(1_000..9_000u64);
    (age, size, proptest::option::of(any::<bool>())).prop_map(|(age_ms, partition_bytes, acked)| Retention {
        age_ms,
        partition_bytes,
        acked,
        ..Retention::default()
    })
}

proptest! {
    /// A partition always starts at a segment boundary, no cursor is before that start, and each event is acked, missed
    /// or pending.
    #[test]
    fn no_event_is_lost_silently(retention in any_retention(), steps in proptest::collection::vec(step(), 1..60)) {
        let mut bench = Bench::new();
        bench.put_group(StartAt::Earliest as u32);
        bench.apply(limited(retention));
        let mut segments: Vec<Segment> = Vec::new();
        // The offsets that were acked, or skipped by a seek.
        let mut done = BTreeSet::new();
        let mut lost = 0;
        for step in steps {
            match step {
                Step::Publish(count) => {
                    let AppendResult::Stored(stored) = bench.append(packed(count, 100, None)) else { panic!("stored") };
                    let bytes = (stored.header.len() + stored.body.len()) as u64;
                    let end = Offset(stored.base_offset.0 + u64::from(stored.count));
                    if stored.begins_segment || segments.is_empty() {
                        segments.push(Segment { end, bytes: 0, newest: None });
                    }
                    let last = segments.last_mut().unwrap();
                    *last = Segment { end, bytes: last.bytes + bytes, newest: Some(Millis(bench.now)) };
                }
                Step::Ack(first, last) => {
                    if bench.ack(1, &[(first, last)]).is_ok() {
                        done.extend(first..=last);
                    }
                }
                Step::Decide => {
                    let held = bench.state.retention_input(HOME, segments.clone()).unwrap();
                    let start = retention::start(&retention, Millis(bench.now), &held);
                    let before = bench.home().start();
                    let trimmed = bench.apply(to(start.0)).trimmed;
                    prop_assert_eq!(trimmed.len(), usize::from(start > before));
                    lost += (before.0..start.0).filter(|offset| !done.contains(offset)).count() as u64;
                    segments.retain(|segment| segment.end > start);
                }
                Step::Seek(offset) => {
                    let command = AckCommand { seek: Some(offset), ..ack(1, &[]) };
                    bench.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() });
                    let at = bench.cursor().0;
                    done = (0..at).collect();
                }
                Step::Wait(ms) => bench.now += ms,
            }
            bench.state = State::from_proto(bench.state.to_proto()).unwrap();
            prop_assert!(bench.cursor().0 >= bench.home().start().0);
            prop_assert_eq!(missed(&bench), lost);
        }
    }
}
