//! Tests of awaited events and of deduplication by ID.

use weft_fuzz::golden;
use weft_proto::internal::v1::{Awaited as Named, HandledTold, WorkResult};
use weft_proto::v1::HandledAs;

use super::super::seen::EVICTION_IDS_MAX;
use super::super::{AWAITED_MAX, AWAITED_MS_MAX, OUTCOME_KEPT_MS};
use super::*;
use crate::shard::Outcomes;

fn awaited(count: usize, groups: &[u32]) -> Append {
    Append { awaited: Some(Named { groups: groups.to_vec() }), ..append(packed(count, 1, None)) }
}

fn group_of(group: u32) -> PutGroup {
    PutGroup { group, ..put_group(StartAt::Earliest as u32) }
}

impl Bench {
    fn with_groups(groups: &[u32]) -> Bench {
        let mut bench = Bench::new();
        let put_groups = groups.iter().map(|group| group_of(*group)).collect();
        bench.apply(ShardEntry { put_groups, ..ShardEntry::default() });
        bench
    }

    fn publish(&mut self, append: Append) -> Result<u64, ErrorCode> {
        match self.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() }).appends.remove(0) {
            AppendResult::Stored(stored) => Ok(stored.base_offset.0),
            AppendResult::Duplicate { .. } | AppendResult::Delayed { .. } | AppendResult::Skipped { .. } => {
                panic!("it is new, and due")
            }
            AppendResult::Refused(refusal) => Err(refusal.code),
        }
    }

    fn settle(&mut self, command: AckCommand) {
        let command = AckCommand { epoch: self.at.term, ..command };
        assert_eq!(self.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() }).acks, [Ok(())]);
    }

    /// Returns each group's outcome with its result or reason, or `None` while a group is pending.
    fn outcome(&self, offset: u64) -> Option<Vec<(u32, HandledAs, String)>> {
        let outcomes = match self.state.awaited().outcomes(HOME, offset) {
            Outcomes::Unknown => panic!("the event is not awaited"),
            Outcomes::Pending => return None,
            Outcomes::Done(outcomes) => outcomes,
        };
        let describe = |(group, outcome): (&GroupId, &super::super::awaited::GroupOutcome)| {
            let text = String::from_utf8_lossy(&outcome.result).into_owned() + &outcome.reason;
            (group.0, outcome.how, text)
        };
        Some(outcomes.iter().map(describe).collect())
    }
}

#[test]
fn the_first_outcome_of_each_group_counts() {
    let mut bench = Bench::with_groups(&[4, 5]);
    assert_eq!(bench.publish(awaited(2, &[])), Ok(0));
    assert_eq!(bench.publish(awaited(1, &[5])), Ok(2));
    assert_eq!(bench.publish(awaited(1, &[5, 9])), Err(ErrorCode::NotReady));
    assert_eq!(bench.home().end(), Offset(3), "and nothing is stored");
    let results = vec![WorkResult { offset: 1, result: "paid".into(), left_out_bytes: 0 }];
    bench.settle(AckCommand { group: 4, results, ..ack(1, &[(0, 2)]) });
    assert_eq!(bench.outcome(0), None);
    let parked = vec![ParkedEvent { offset: 1, failures: 3, reason: "no".into() }];
    bench.settle(AckCommand { group: 5, parked, ..ack(1, &[(2, 2)]) });
    bench.settle(AckCommand { group: 5, ..ack(1, &[(1, 1)]) });
    let acked = |group, text: &str| (group, HandledAs::Acked, text.to_owned());
    assert_eq!(bench.outcome(1), Some(vec![acked(4, "paid"), (5, HandledAs::Parked, "no".into())]));
    assert_eq!(bench.outcome(2), Some(vec![acked(5, "")]));
    let drop_groups = vec![DropGroup { topic: 1, group: 5 }];
    bench.apply(ShardEntry { drop_groups, ..ShardEntry::default() });
    assert_eq!(bench.outcome(0), Some(vec![acked(4, ""), (5, HandledAs::Deleted, String::new())]));
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
    bench.apply(ShardEntry { drop_topics: vec![DropTopic { topic: 1 }], ..ShardEntry::default() });
    assert_eq!(bench.state.awaited().count(), 0);
}

#[test]
fn reported_and_old_outcomes_are_evicted() {
    let mut bench = Bench::with_groups(&[4]);
    let all = u64::try_from(AWAITED_MAX).unwrap();
    for first in (0..all).step_by(1_000) {
        assert_eq!(bench.publish(awaited(1_000, &[])), Ok(first));
    }
    assert_eq!(bench.publish(awaited(1, &[])), Err(ErrorCode::Overloaded));
    let reported = |first, last| HandledTold { topic: 1, partition: 0, offsets: Some(Range { first, last }) };
    bench.settle(AckCommand { group: 4, ..ack(1, &[(0, 9)]) });
    bench.apply(ShardEntry { handled_told: vec![reported(5, 20)], ..ShardEntry::default() });
    assert_eq!(bench.outcome(5), Some(vec![(4, HandledAs::Acked, String::new())]), "it can be fetched again");
    assert_eq!(bench.publish(awaited(5, &[])), Ok(all));
    assert_eq!(bench.state.awaited().outcomes(HOME, 9), Outcomes::Unknown);
    assert_ne!(bench.state.awaited().outcomes(HOME, 4), Outcomes::Unknown);
    assert_eq!(bench.publish(awaited(1, &[])), Err(ErrorCode::Overloaded), "pending events are not marked as reported");
    bench.now += OUTCOME_KEPT_MS + 1;
    assert_eq!(bench.publish(awaited(5, &[])), Ok(all + 5));
    assert_eq!(bench.publish(awaited(1, &[])), Err(ErrorCode::Overloaded));
    bench.now += AWAITED_MS_MAX + 1;
    assert_eq!(bench.publish(awaited(1, &[])), Ok(all + 10));
    assert_eq!(bench.state.awaited().count(), 1, "overdue events are evicted");
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
}

#[test]
fn results_over_the_limit_are_omitted() {
    let mut bench = Bench::with_groups(&[4]);
    let count = super::super::RESULTS_BYTES_MAX / super::super::RESULT_BYTES_MAX + 1;
    bench.publish(awaited(count, &[])).unwrap();
    let work_result =
        |offset| WorkResult { offset, result: vec![7; super::super::RESULT_BYTES_MAX].into(), left_out_bytes: 0 };
    let last = count as u64 - 1;
    bench.settle(AckCommand { group: 4, results: (0..=last).map(work_result).collect(), ..ack(1, &[(0, last)]) });
    let (_, how, text) = bench.outcome(last).unwrap().remove(0);
    assert!(how == HandledAs::Acked && text.contains("results_bytes_max"), "{text}");
}

fn named(source: &str, id: &str, producer: Option<Producer>) -> Bytes {
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event { id: id.into(), source: source.into(), ..Event::default() }, 1).unwrap();
    packer.finish(None, producer).unwrap()
}

fn windowed(ms: u32) -> Bench {
    let mut bench = Bench::new();
    let put_partitions = vec![PutPartition { dedup_window_ms: ms, ..put_partition(1) }];
    bench.apply(ShardEntry { put_partitions, ..ShardEntry::default() });
    bench
}

#[test]
fn a_repeated_id_gets_its_first_receipt() {
    let mut bench = windowed(1_000);
    assert_eq!(bench.short(named("a", "bc", None)), Ok((true, 0, 1)));
    assert_eq!(bench.short(named("ab", "c", None)), Ok((true, 1, 1)), "another source");
    assert_eq!(bench.short(named("", "", None)), Ok((true, 2, 1)));
    assert_eq!(bench.short(named("", "", None)), Ok((true, 3, 1)), "no id");
    bench.at.term = 2;
    assert_eq!(bench.short(named("a", "bc", None)), Ok((false, 0, 1)));
    // A duplicate ID advances the producer's sequence, and a resend gets the same receipt.
    let producer = |first_sequence| Some(Producer { id: 9, epoch: 1, first_sequence });
    assert_eq!(bench.short(named("a", "bc", producer(0))), Ok((false, 0, 1)));
    assert_eq!(bench.short(named("a", "x", producer(1))), Ok((true, 4, 2)));
    assert_eq!(bench.short(named("a", "bc", producer(0))), Ok((false, 0, 1)));
    let shard = Some(Producer { id: 1 << 63, epoch: 0, first_sequence: 0 });
    assert_eq!(bench.short(named("a", "bc", shard)), Ok((true, 5, 2)), "a parked event is a copy");
    bench.now += 1_000;
    assert_eq!(bench.short(named("a", "bc", None)), Ok((true, 6, 2)), "its window has ended");
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
}

#[test]
fn below_level_7_the_oldest_ids_are_forgotten_first() {
    let mut bench = windowed(1_000);
    for first in (0..=EVICTION_IDS_MAX).step_by(1_000) {
        let appends = (first..first + 1_000).map(|id| append(named("", &id.to_string(), None)));
        bench.apply(ShardEntry { appends: appends.collect(), ..ShardEntry::default() });
    }
    assert_eq!(bench.state.to_proto().seen_ids.len(), EVICTION_IDS_MAX);
    assert_eq!(bench.short(named("", "1000", None)).map(|it| it.0), Ok(false));
    assert_eq!(bench.short(named("", "999", None)).map(|it| it.0), Ok(true));
}

#[derive(Clone, Debug)]
enum Step {
    Publish { id: u8, awaited: Option<Vec<u32>> },
    Ack { group: u32, first: u64, count: u64, parks: bool },
    Wait(i64),
}

fn step() -> impl Strategy<Value = Step> {
    let awaited = proptest::option::of(proptest::sample::subsequence(vec![1, 2, 3], 0..=3));
    prop_oneof![
        4 => (0..12u8, awaited).prop_map(|(id, awaited)| Step::Publish { id, awaited }),
        4 => (1..4u32, 0..20u64, 0..4u64, any::<bool>())
            .prop_map(|(group, first, count, parks)| Step::Ack { group, first, count, parks }),
        1 => (0..800i64).prop_map(Step::Wait),
    ]
}

proptest! {
    /// IDs and outcomes match a simple list, on a replica that is restored from a snapshot at every step.
    #[test]
    fn ids_and_outcomes_agree_with_a_list(steps in proptest::collection::vec(step(), 1..80)) {
        const WINDOW_MS: i64 = 1_000;
        let mut bench = Bench::with_groups(&[1, 2, 3]);
        let put_partitions = vec![PutPartition { dedup_window_ms: WINDOW_MS as u32, ..put_partition(1) }];
        bench.apply(ShardEntry { put_partitions, ..ShardEntry::default() });
        // Per event: its id, its store time, and each group's outcome if a publisher waits for it.
        let mut events: Vec<(u8, i64, Option<BTreeMap<u32, Option<HandledAs>>>)> = Vec::new();
        for step in steps {
            bench.state = State::from_proto(bench.state.to_proto()).unwrap();
            match step {
                Step::Wait(ms) => bench.now += ms,
                Step::Publish { id, awaited } => {
                    let name = if id == 0 { String::new() } else { id.to_string() };
                    let groups = awaited.clone().map(|groups| Named { groups });
                    let append = Append { awaited: groups, ..append(named("s", &name, None)) };
                    let outcome = bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() });
                    let now = bench.now;
                    let first = events.iter().rposition(|(known, at, _)| id != 0 && *known == id && at + WINDOW_MS > now);
                    match &outcome.appends[0] {
                        AppendResult::Duplicate { base_offset, .. } => {
                            prop_assert_eq!(Some(base_offset.0 as usize), first);
                        }
                        AppendResult::Stored(stored) => {
                            prop_assert_eq!((first, stored.base_offset.0 as usize), (None, events.len()));
                            let all = |groups: Vec<u32>| if groups.is_empty() { vec![1, 2, 3] } else { groups };
                            let open = |groups| all(groups).into_iter().map(|group| (group, None)).collect();
                            events.push((id, now, awaited.map(open)));
                        }
                        AppendResult::Delayed { .. } | AppendResult::Skipped { .. } => {
                            prop_assert!(false, "it is due at once");
                        }
                        AppendResult::Refused(refusal) => prop_assert!(false, "{}", refusal),
                    }
                }
                Step::Ack { group, first, count, parks } => {
                    let last = first + count;
                    if last >= events.len() as u64 {
                        continue;
                    }
                    let gives_up = |offset| ParkedEvent { offset, failures: 1, reason: String::new() };
                    let (ranges, parked, how) = match parks {
                        true => (vec![], (first..=last).map(gives_up).collect(), HandledAs::Parked),
                        false => (vec![(first, last)], vec![], HandledAs::Acked),
                    };
                    bench.settle(AckCommand { group, parked, ..ack(1, &ranges) });
                    for (_, _, groups) in &mut events[first as usize..=last as usize] {
                        if let Some(outcome) = groups.as_mut().and_then(|groups| groups.get_mut(&group)) {
                            outcome.get_or_insert(how);
                        }
                    }
                }
            }
            for (offset, (_, _, groups)) in events.iter().enumerate() {
                let Some(groups) = groups else {
                    prop_assert_eq!(bench.state.awaited().outcomes(HOME, offset as u64), Outcomes::Unknown);
                    continue;
                };
                let actual = bench.outcome(offset as u64);
                let actual = actual.map(|actual| actual.into_iter().map(|(group, how, _)| (group, how)).collect::<Vec<_>>());
                let all = groups.iter().map(|(group, how)| Some((*group, (*how)?))).collect::<Option<Vec<_>>>();
                prop_assert_eq!(actual, all);
            }
        }
    }
}

/// Covers the fields of feature level 2.
#[test]
fn commands_and_states_of_work_do_not_change() {
    let entry = ShardEntry {
        log_time_ms: 5_000,
        appends: vec![Append {
            awaited: Some(Named { groups: vec![4] }),
            packed: Bytes::from_static(b"p"),
            ..awaited(1, &[])
        }],
        acks: vec![AckCommand {
            results: vec![WorkResult { offset: 1, result: "r".into(), left_out_bytes: 0 }],
            ..ack(7, &[(1, 2)])
        }],
        handled_told: vec![HandledTold { topic: 3, partition: 2, offsets: Some(Range { first: 1, last: 2 }) }],
        put_partitions: vec![PutPartition { dedup_window_ms: 60_000, ..put_partition(3) }],
        ..ShardEntry::default()
    };
    golden("shard-command-work", &entry.encode_to_vec());
    golden_state("shard-state-work", &busy());
}

/// Returns a state with event IDs, and with pending and finished awaited events.
pub(super) fn busy() -> State {
    let mut bench = windowed(1_000);
    bench.apply(ShardEntry { put_groups: vec![group_of(4)], ..ShardEntry::default() });
    bench.short(named("a", "b", None)).unwrap();
    bench.publish(awaited(3, &[])).unwrap();
    let results = vec![WorkResult { offset: 1, result: "r".into(), left_out_bytes: 0 }];
    let parked = vec![ParkedEvent { offset: 2, failures: 3, reason: "no".into() }];
    bench.settle(AckCommand { group: 4, results, parked, ..ack(1, &[(1, 1)]) });
    let reported = HandledTold { topic: 1, partition: 0, offsets: Some(Range { first: 1, last: 1 }) };
    bench.apply(ShardEntry { handled_told: vec![reported], ..ShardEntry::default() });
    bench.state
}
