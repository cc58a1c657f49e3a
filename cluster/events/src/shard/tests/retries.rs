//! Model tests of failed, parked and redelivered events, including their path to the dead-letter topic.

use weft_cluster_base::ids::ShardId;

use super::*;

const EVENTS: usize = 16;

/// The model of an event: whether it is acked, and the failure count and due time of its pending retry.
type Known = (bool, Option<(u32, i64)>);

fn ranges() -> impl Strategy<Value = Vec<(u64, u64)>> {
    let range = (0..EVENTS as u64, 0..4u64).prop_map(|(first, more)| (first, (first + more).min(EVENTS as u64 - 1)));
    proptest::collection::vec(range, 0..3)
}

fn group(bench: &Bench) -> &Group {
    bench.home().group(GroupId(GROUP)).expect("it was put")
}

/// A step on the path from parking to the dead-letter topic.
#[derive(Clone, Debug)]
enum OutboxStep {
    Park(usize),
    /// Assigns sequence numbers to this many records.
    Route(usize),
    /// The leader skips `behind` records and publishes `count`. If it `dies`, their receipts are not recorded.
    Publish {
        behind: usize,
        count: usize,
        dies: bool,
    },
}

fn outbox_step() -> impl Strategy<Value = OutboxStep> {
    prop_oneof![
        2 => (1..6usize).prop_map(OutboxStep::Park),
        2 => (1..6usize).prop_map(OutboxStep::Route),
        3 => (0..3usize, 1..20usize, any::<bool>()).prop_map(|(behind, count, dies)| OutboxStep::Publish { behind, count, dies }),
    ]
}

/// A shard whose group parks events, and the destination partition.
struct Parking {
    source: Bench,
    target: Bench,
    /// Records whose event was stored there, in order.
    stored: Vec<u64>,
    parked_count: u64,
}

impl Parking {
    fn new() -> Parking {
        let mut source = Bench::new();
        source.put_group(StartAt::Earliest as u32);
        Parking { source, target: Bench::new(), stored: Vec::new(), parked_count: 0 }
    }

    fn go(&mut self, step: &OutboxStep) {
        match *step {
            OutboxStep::Park(count) => {
                let first = self.source.home().end().0;
                self.source.append(packed(count, 1, None));
                let parked = |offset| ParkedEvent { offset, failures: 3, reason: "no".into() };
                let parked = (first..).take(count).map(parked).collect();
                let acks = vec![AckCommand { parked, ..ack(1, &[]) }];
                assert_eq!(self.source.apply(ShardEntry { acks, ..ShardEntry::default() }).acks, [Ok(())]);
                self.parked_count += count as u64;
            }
            OutboxStep::Route(count) => {
                let homeless = self.source.state.outbox().records().filter(|record| record.place.is_none());
                let ids = homeless.take(count).map(|record| record.id).collect();
                let outbox_routes = vec![OutboxRoute { ids, topic: 9, partition: 0, restart: false }];
                self.source.apply(ShardEntry { outbox_routes, ..ShardEntry::default() });
            }
            OutboxStep::Publish { behind, count, dies } => {
                let placed = self.source.state.outbox().records().filter_map(|record| Some((record.id, record.place?)));
                // The target remembers no more than these.
                let placed: Vec<_> = placed.take(PRODUCER_BATCHES_KEPT).skip(behind).take(count).collect();
                let mut ids = Vec::new();
                for (id, place) in placed {
                    match self.target.short(packed(1, 1, Some(producer(ShardId(3), &place)))) {
                        Ok((new, ..)) => {
                            self.stored.extend(new.then_some(id));
                            ids.push(id);
                        }
                        // It was stored long ago, and its receipt is forgotten.
                        Err(ErrorCode::FailedPrecondition) => ids.push(id),
                        // An earlier record has not been stored yet.
                        Err(refused) => assert!(refused == ErrorCode::SequenceGap && behind > 0, "{refused:?}"),
                    }
                }
                if !dies {
                    self.source.apply(ShardEntry { outbox_sent: vec![OutboxSent { ids }], ..ShardEntry::default() });
                }
            }
        }
    }
}

proptest! {
    #[test]
    fn retries_agree_with_a_list(
        commands in proptest::collection::vec((ranges(), ranges(), ranges(), ranges(), 1..5u32), 1..30),
    ) {
        let mut bench = Bench::new();
        bench.put_group(StartAt::Earliest as u32);
        bench.append(packed(EVENTS, 1, None));
        let mut list: Vec<Known> = vec![(false, None); EVENTS];
        for (acked, given_up, failed, again, failures) in commands {
            bench.now += 100;
            bench.state = State::from_proto(bench.state.to_proto()).unwrap();
            let all = |ranges: &[(u64, u64)]| ranges.iter().flat_map(|(first, last)| *first..=*last).collect::<Vec<_>>();
            let parked = all(&given_up).into_iter().map(|offset| ParkedEvent { offset, failures, reason: String::new() });
            let fails = all(&failed).into_iter().map(|offset| FailedEvent { offset, failures, wait_ms: 500 });
            let redeliver = again.iter().map(|&(first, last)| Range { first, last }).collect();
            let command =
                AckCommand { parked: parked.collect(), failed: fails.collect(), redeliver, ..ack(1, &acked) };
            prop_assert_eq!(bench.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() }).acks, [Ok(())]);

            for offset in all(&acked).into_iter().chain(all(&given_up)) {
                list[offset as usize] = (true, None);
            }
            for offset in all(&failed) {
                let (handled, waits) = &mut list[offset as usize];
                if !*handled || waits.is_some() {
                    *waits = Some((failures, bench.now + 500));
                }
            }
            for offset in all(&again) {
                let known = &mut list[offset as usize];
                if *known == (true, None) {
                    known.1 = Some((0, bench.now));
                }
            }
            let group = group(&bench);
            for (offset, (handled, waits)) in (0..).zip(&list) {
                let failed = group.failed.get(&offset).map(|failed| (failed.failures, failed.due.0));
                prop_assert_eq!((group.cursor.contains(offset), failed), (*handled, *waits), "{}", offset);
                prop_assert_eq!(group.is_done(offset), *handled && waits.is_none());
                let open = list[offset as usize..].iter().filter(|(handled, waits)| !handled || waits.is_some());
                prop_assert_eq!(group.open_within(offset, EVENTS as u64 - 1), open.count() as u64);
            }
        }
    }

    /// Each parked event is stored in the dead-letter topic once, even if leaders repeat or abandon steps.
    #[test]
    fn parked_events_are_published_once(steps in proptest::collection::vec(outbox_step(), 1..60)) {
        let mut parking = Parking::new();
        for step in steps {
            parking.source.state = State::from_proto(parking.source.state.to_proto()).unwrap();
            parking.go(&step);
        }
        while parking.source.state.outbox().records().len() > 0 {
            parking.go(&OutboxStep::Route(usize::MAX));
            parking.go(&OutboxStep::Publish { behind: 0, count: usize::MAX, dies: false });
        }
        prop_assert_eq!(parking.stored, (0..parking.parked_count).collect::<Vec<_>>(), "in order, too");
        prop_assert_eq!(parking.target.home().end(), Offset(parking.parked_count));
    }
}
