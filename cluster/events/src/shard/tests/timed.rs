//! Delayed events, their tickets, and the ticks of schedules.

use weft_cluster_base::ids::ScheduleId;
use weft_fuzz::golden;
use weft_proto::internal::v1::{
    DelayedBucket, DelayedState, EndedTicket, Fire, PutSchedule, ScheduleProgress, SchedulesState, Tick, TimedCommands,
};

use super::*;

/// A batch whose events are to be delivered at `due`.
pub(super) fn delayed(count: usize, due: i64, producer: Option<Producer>) -> Bytes {
    let mut packer = Packer::new(Limits::default());
    for _ in 0..count {
        packer.push(&Event { key: "k".into(), deliver_at_ms: due, ..Event::default() }, 1).unwrap();
    }
    packer.finish(None, producer).unwrap()
}

fn fire(tickets: &[u64]) -> Fire {
    Fire { topic: 1, partition: 0, tickets: tickets.to_vec(), packed: packed(tickets.len(), 1, None) }
}

fn tick(number: u64, at_ms: i64) -> Tick {
    Tick { schedule: 7, number, at_ms, packed: packed(1, 1, None) }
}

/// Returns an entry with one timer command of each kind.
pub(super) fn entry() -> ShardEntry {
    let timed = TimedCommands {
        cancel_tickets: vec![2],
        fires: vec![fire(&[0])],
        put_schedules: vec![PutSchedule { schedule: 7, topic: 1, partition: 0 }],
        ticks: vec![tick(1, 5_000)],
        drop_schedules: vec![9],
        rate_permits: Vec::new(),
    };
    ShardEntry { timed: Some(timed), ..ShardEntry::default() }
}

impl Bench {
    fn timed(&mut self, timed: TimedCommands) -> Vec<(u64, u32)> {
        let outcome = self.apply(ShardEntry { timed: Some(timed), ..ShardEntry::default() });
        outcome.timed.iter().map(|stored| (stored.base_offset.0, stored.count)).collect()
    }

    fn fire(&mut self, tickets: &[u64]) -> Vec<(u64, u32)> {
        self.timed(TimedCommands { fires: vec![fire(tickets)], ..TimedCommands::default() })
    }

    fn cancel(&mut self, ticket: u64) {
        self.timed(TimedCommands { cancel_tickets: vec![ticket], ..TimedCommands::default() });
    }

    fn ticket(&self, ticket: u64) -> Option<Ticket> {
        self.state.delayed().ticket(HOME, ticket)
    }
}

#[test]
fn a_delayed_event_gets_its_offset_when_it_is_fired_and_only_then() {
    let mut bench = Bench::new();
    let AppendResult::Delayed { ticket: 0, stored, .. } = bench.append(delayed(3, 5_000, None)) else {
        panic!("it waits")
    };
    assert!(is_bucket(stored.partition) && stored.base_offset == Offset(0));
    assert!(matches!(bench.append(delayed(1, 1_000, None)), AppendResult::Stored(_)), "its time has come already");
    assert_eq!((bench.home().end(), bench.state.delayed().len()), (Offset(1), 3));
    assert_eq!(bench.state.delayed().by_due().map(|due| due.ticket).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(bench.fire(&[1, 0]), [(1, 2)]);
    assert_eq!(bench.ticket(1), Some(Ticket::Ended(TicketEnd::Delivered(Offset(1)))));
    assert_eq!(bench.ticket(0), Some(Ticket::Ended(TicketEnd::Delivered(Offset(2)))));
    assert_eq!(bench.fire(&[2, 0]), [], "one has been delivered: neither is once more");
    assert_eq!(bench.fire(&[2, 2]), [], "twice in one batch");
    bench.cancel(2);
    bench.cancel(0);
    assert_eq!((bench.ticket(2), bench.ticket(3)), (Some(Ticket::Ended(TicketEnd::Cancelled)), None));
    assert!(matches!(bench.ticket(0), Some(Ticket::Ended(TicketEnd::Delivered(_)))), "too late");
    assert_eq!(bench.fire(&[2]), []);
    let elsewhere = PartitionId { index: 3, ..HOME };
    assert_eq!(bench.state.delayed().ticket(elsewhere, 0), None, "a ticket is its partition's");
}

#[test]
fn a_producer_that_repeats_a_delayed_batch_gets_its_ticket_again() {
    let mut bench = Bench::new();
    let producer = |first_sequence| Some(Producer { id: 9, epoch: 1, first_sequence });
    bench.append(delayed(2, 5_000, None));
    let AppendResult::Delayed { ticket: 2, .. } = bench.append(delayed(2, 5_000, producer(0))) else {
        panic!("it waits")
    };
    bench.now = 6_000;
    assert_eq!(bench.fire(&[2, 3]), [(0, 2)]);
    let again = bench.append(delayed(2, 5_000, producer(0)));
    assert!(
        matches!(again, AppendResult::Duplicate { ticket: Some(2), count: 2, .. }),
        "also when it is late: {again:?}"
    );
    assert!(matches!(bench.append(from(9, 1, 2, 1)), AppendResult::Stored(_)), "its sequence continues");
    assert!(matches!(bench.append(from(9, 1, 2, 1)), AppendResult::Duplicate { ticket: None, .. }));
}

#[test]
fn full_buckets_are_dropped_when_no_event_waits() {
    let mut bench = Bench::new();
    let large = |due| {
        let mut packer = Packer::new(Limits { event_bytes: 8 << 20, ..Limits::default() });
        let event = Event { data: vec![7; 5 << 20].into(), deliver_at_ms: due, ..Event::default() };
        packer.push(&event, 1).unwrap();
        packer.finish(None, None).unwrap()
    };
    let put = PutPartition { event_bytes_max: 8 << 20, ..put_partition(1) };
    bench.apply(ShardEntry { put_partitions: vec![put], ..ShardEntry::default() });
    let bucket = |result| match result {
        AppendResult::Delayed { stored, .. } => stored.partition,
        other => panic!("{other:?}"),
    };
    let first = bucket(bench.append(large(5_000)));
    let second = bucket(bench.append(delayed(1, 5_000, None)));
    assert_ne!(first, second, "the first is full");
    let cancel = |bench: &mut Bench, ticket| {
        let timed = TimedCommands { cancel_tickets: vec![ticket], ..TimedCommands::default() };
        bench.apply(ShardEntry { timed: Some(timed), ..ShardEntry::default() }).dropped
    };
    assert_eq!(cancel(&mut bench, 0), [first]);
    assert_eq!(cancel(&mut bench, 1), [], "the newest bucket is not full");
    assert_eq!(bucket(bench.append(delayed(1, 5_000, None))), second);
    assert_eq!(State::from_proto(bench.state.to_proto()).unwrap(), bench.state);
}

#[test]
fn dropping_a_topic_drops_its_delayed_events_and_schedules() {
    let mut bench = Bench::new();
    bench.append(delayed(2, 5_000, None));
    bench.apply(entry());
    bench.apply(ShardEntry { drop_topics: vec![DropTopic { topic: 1 }], ..ShardEntry::default() });
    assert!(bench.state.delayed().is_empty() && bench.state.schedules().iter().len() == 0);
    assert_eq!((bench.ticket(0), bench.ticket(1)), (None, None));
    assert!(bench.state.schedules().knows(ScheduleId(7)), "a late command does not bring it back");
}

#[test]
fn only_the_next_tick_is_taken() {
    let mut bench = Bench::new();
    let run = |bench: &mut Bench, tick| bench.timed(TimedCommands { ticks: vec![tick], ..TimedCommands::default() });
    assert_eq!(run(&mut bench, tick(1, 5_000)), [], "the shard does not know the schedule yet");
    bench.timed(TimedCommands {
        put_schedules: vec![PutSchedule { schedule: 7, topic: 1, partition: 0 }],
        ..TimedCommands::default()
    });
    assert_eq!(run(&mut bench, tick(2, 5_000)), []);
    assert_eq!(run(&mut bench, tick(1, 5_000)), [(0, 1)]);
    assert_eq!(run(&mut bench, tick(1, 5_000)), [], "another owner's");
    assert_eq!(run(&mut bench, tick(2, 5_000)), [], "each has a time of its own");
    assert_eq!(run(&mut bench, tick(2, 5_001)), [(1, 1)]);
    let (_, progress) = bench.state.schedules().iter().next().unwrap();
    assert_eq!(*progress, Progress { partition: HOME, ticks: 2, last: Millis(5_001) });
    bench.timed(TimedCommands { drop_schedules: vec![7], ..TimedCommands::default() });
    assert_eq!(run(&mut bench, tick(3, 6_000)), []);
}

#[test]
fn formats_do_not_change() {
    golden("shard-timed-command", &entry().encode_to_vec());
    let state = ShardState {
        delayed: Some(DelayedState {
            next_ticket: 9,
            tickets: vec![5, 7],
            due_ms: vec![6_000, 5_000],
            topics: vec![1, 2],
            partitions: vec![3, 4],
            buckets: vec![DelayedBucket { index: 2, first_ticket: 4, waiting: 2, bytes: 800 }],
            ended: vec![
                EndedTicket { ticket: 4, topic: 1, partition: 3, offset: Some(17), replaced_by: None },
                EndedTicket { ticket: 6, topic: 1, partition: 3, offset: None, replaced_by: None },
            ],
            next_bucket: 3,
            ..DelayedState::default()
        }),
        schedules: Some(SchedulesState {
            schedules: vec![ScheduleProgress { schedule: 7, topic: 1, partition: 3, ticks: 12, last_ms: 4_000 }],
            dropped: vec![6],
        }),
        ..ShardState::default()
    };
    golden("shard-timed-state", &state.encode_to_vec());
    assert_eq!(
        State::from_proto(state.clone()).unwrap().to_proto(),
        ShardState { outbox: Some(Default::default()), ..state }
    );
}

#[derive(Clone, Debug)]
enum Act {
    Delay {
        count: usize,
        due: i64,
    },
    Cancel(u64),
    /// Fires the tickets that were due at the last `Look`, as a leader with outdated knowledge does.
    Fire,
    Look,
    Restart,
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        3 => (1..4usize, 1_000..1_040i64).prop_map(|(count, due)| Act::Delay { count, due }),
        2 => (0..30u64).prop_map(Act::Cancel),
        3 => Just(Act::Fire),
        2 => Just(Act::Look),
        1 => Just(Act::Restart),
    ]
}

proptest! {
    /// A ticket ends with exactly one offset or one cancellation, even if stale leaders propose it.
    #[test]
    fn a_ticket_ends_once(acts in proptest::collection::vec(act(), 1..60)) {
        let mut bench = Bench::new();
        // How each ticket ended. `offsets` counts the assigned offsets.
        let mut model = BTreeMap::<u64, Option<TicketEnd>>::new();
        let mut offsets = 0;
        let mut seen = Vec::new();
        for act in acts {
            bench.now += 1;
            match act {
                Act::Delay { count, due } => match bench.append(delayed(count, due, None)) {
                    AppendResult::Delayed { ticket, .. } => {
                        prop_assert!(due > bench.now);
                        model.extend((ticket..).take(count).map(|ticket| (ticket, None)));
                    }
                    AppendResult::Stored(_) => {
                        prop_assert!(due <= bench.now);
                        offsets += count as u64;
                    }
                    other => panic!("{other:?}"),
                },
                Act::Cancel(ticket) => {
                    bench.cancel(ticket);
                    if let Some(ended) = model.get_mut(&ticket) {
                        ended.get_or_insert(TicketEnd::Cancelled);
                    }
                }
                Act::Look => {
                    let due = bench.state.delayed().by_due().take_while(|due| due.at.0 <= bench.now);
                    seen = due.map(|due| due.ticket).collect();
                }
                Act::Fire if seen.is_empty() => {}
                Act::Fire => {
                    let waits = seen.iter().all(|ticket| model[ticket].is_none());
                    let fired = bench.fire(&seen);
                    prop_assert_eq!(fired.len(), usize::from(waits));
                    for ticket in seen.iter().filter(|_| waits) {
                        model.insert(*ticket, Some(TicketEnd::Delivered(Offset(offsets))));
                        offsets += 1;
                    }
                }
                Act::Restart => bench.state = State::from_proto(bench.state.to_proto()).unwrap(),
            }
            prop_assert_eq!(bench.home().end(), Offset(offsets));
            for (ticket, ended) in &model {
                match (bench.ticket(*ticket), ended) {
                    (Some(Ticket::Waiting(_)), None) => {}
                    (Some(Ticket::Ended(how)), Some(ended)) => prop_assert_eq!(how, *ended),
                    other => panic!("{other:?}"),
                }
            }
            let waiting = model.values().filter(|ended| ended.is_none()).count();
            prop_assert_eq!((bench.state.delayed().len(), bench.state.delayed().count_of(HOME)), (waiting, waiting as u64));
        }
    }
}
