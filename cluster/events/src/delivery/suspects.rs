//! Tests of crashes and missed deadlines with consumers that isolate suspects.

use weft_cluster_base::testing;

use super::*;

const CONSUMER: ConsumerId = ConsumerId(1);
const EPOCH: Epoch = Epoch(1);

struct Group {
    dispatcher: Dispatcher,
    now: Instant,
    /// The offset and attempt of each delivery.
    delivered: Vec<(u64, u32)>,
    /// The offset and failures of each parked event.
    parked: Vec<(u64, u32)>,
    /// The consumer of each delivery.
    consumers: Vec<ConsumerId>,
}

impl Group {
    /// Two events, each of which has failed `failures` times in earlier epochs, are in flight.
    fn new(max_deliveries: impl Into<Option<u32>>, failures: u32) -> Group {
        let config = Config { max_deliveries: max_deliveries.into(), ..Config::default() };
        let now = testing::origin();
        let dispatcher = Dispatcher::new(EPOCH, config, 0);
        let mut group = Group { dispatcher, now, delivered: Vec::new(), parked: Vec::new(), consumers: Vec::new() };
        let failed = [0, 1].map(|offset| (offset, Failures { count: failures, due: now })).into();
        group.input(Input::Open { partition: 0, dispatch: 0, cursor: Cursor::default(), failed });
        group.join();
        group.input(Input::Events { partition: 0, base: 0, events: summaries(&[1, 2]) });
        group
    }

    fn input(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.dispatcher.handle(self.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Deliver { consumer, deliveries } => {
                    self.consumers.extend(deliveries.iter().map(|_| consumer));
                    self.delivered.extend(deliveries.iter().map(|delivery| (delivery.offset, delivery.attempt)));
                }
                Effect::Park { offset, failures, .. } => self.parked.push((offset, failures)),
                _ => {}
            }
        }
    }

    fn join(&mut self) {
        self.join_as(CONSUMER, 100);
    }

    fn join_as(&mut self, consumer: ConsumerId, events: u64) {
        self.input(Input::Join { consumer, credit: 0, byte_credit: i64::MAX });
        self.input(Input::Isolate { consumer, rank: consumer.0 });
        self.input(Input::Credit { consumer, events });
    }

    fn crash(&mut self) {
        self.input(Input::Leave { consumer: CONSUMER, lost: true });
        self.join();
    }

    fn miss_deadline(&mut self) {
        self.now += Config::default().ack_deadline;
        self.input(Input::Tick);
    }

    fn sole(&mut self, offset: u64, is_sole: bool) {
        self.input(Input::Sole { consumer: CONSUMER, range: range(offset), is_sole });
    }

    fn suspects(&self) -> [bool; 2] {
        [0, 1].map(|offset| self.dispatcher.is_suspect(0, offset))
    }
}

fn range(offset: u64) -> OffsetRange {
    OffsetRange { partition: 0, epoch: EPOCH, dispatch: 0, first: offset, last: offset }
}

#[test]
fn an_unanswered_delivery_parks_only_an_event_that_was_alone() {
    for fail in [Group::crash, Group::miss_deadline] {
        for max_deliveries in 1..=3 {
            let mut group = Group::new(max_deliveries, 0);
            group.sole(0, true);
            group.sole(0, false);
            fail(&mut group);
            fail(&mut group);
            assert_eq!((group.suspects(), &group.parked[..]), ([true; 2], &[][..]));
            for _ in 0..5 {
                group.sole(1, true);
                fail(&mut group);
            }
            assert_eq!(group.parked, [(1, max_deliveries)]);
        }
    }
}

#[test]
fn a_new_epoch_suspects_the_events_on_their_last_attempt() {
    assert_eq!(Group::new(3, 1).suspects(), [false; 2]);
    assert_eq!(Group::new(3, 2).suspects(), [true; 2]);
    assert_eq!(Group::new(1, 0).suspects(), [false; 2]);
}

#[test]
fn a_nack_clears_the_suspicion() {
    let mut group = Group::new(5, 0);
    group.crash();
    group.crash();
    let verdict = Verdict::Retry(Duration::ZERO, String::new());
    group.input(Input::Nack { consumer: CONSUMER, ranges: vec![range(0)], verdict });
    assert_eq!(group.suspects(), [false, true]);
}

#[test]
fn a_released_delivery_does_not_count_as_an_attempt() {
    let mut group = Group::new(1, 0);
    group.input(Input::Nack { consumer: CONSUMER, ranges: vec![range(0)], verdict: Verdict::Release });
    assert_eq!(group.delivered, [(0, 1), (1, 1), (0, 1)]);
    assert!(!group.dispatcher.has_losses());
}

#[test]
fn only_a_second_loss_makes_suspects_with_or_without_a_limit() {
    for max_deliveries in [None, Some(20)] {
        let mut group = Group::new(max_deliveries, 0);
        group.crash();
        assert_eq!((group.suspects(), group.dispatcher.has_losses()), ([false; 2], true));
        group.crash();
        assert_eq!(group.suspects(), [true; 2]);
    }
}

#[test]
fn a_suspect_that_was_lost_alone_backs_off_and_its_neighbour_does_not() {
    let mut group = Group::new(None, 0);
    group.crash();
    group.crash();
    group.delivered.clear();
    group.sole(0, true);
    group.crash();
    assert_eq!(group.delivered, [(1, 4)]);

    group.now += Config::default().backoff.pause(2, 1.0);
    group.input(Input::Tick);
    assert_eq!(group.delivered, [(1, 4), (0, 4)]);
}

#[test]
fn suspects_go_to_one_consumer_and_to_the_next_if_it_stalls() {
    let [first, second, third] = [2, 3, 4].map(ConsumerId);
    let mut group = Group::new(None, 0);
    group.crash();
    group.join_as(first, 1);
    group.join_as(second, 100);
    group.join_as(third, 100);
    group.consumers.clear();
    group.input(Input::Leave { consumer: CONSUMER, lost: true });
    assert_eq!(group.consumers, [first]);

    group.input(Input::Ack { consumer: first, token: 0, ranges: vec![range(0)] });
    group.now += Config::default().ack_deadline;
    assert!(group.dispatcher.next_deadline().is_some_and(|deadline| deadline <= group.now));
    group.input(Input::Tick);
    assert_eq!(group.consumers, [first, second]);
}

#[test]
fn a_frozen_consumer_gets_no_event_that_another_can_take() {
    let healthy = ConsumerId(2);
    // With one failure each, the events become suspects.
    for failures in [0, 1] {
        let mut group = Group::new(3, failures);
        group.join_as(healthy, 100);
        group.consumers.clear();
        group.miss_deadline();
        group.input(Input::Events { partition: 0, base: 2, events: summaries(&[3, 4, 5]) });
        assert_eq!(group.consumers, [healthy; 5]);

        group.input(Input::Extend { consumer: CONSUMER, ranges: vec![range(0)] });
        group.input(Input::Events { partition: 0, base: 5, events: summaries(&[6]) });
        assert_eq!(group.consumers.last(), Some(&CONSUMER));
    }
}

#[test]
fn the_loss_of_a_frozen_consumer_blames_no_event() {
    let mut group = Group::new(None, 0);
    group.miss_deadline();
    group.crash();
    assert_eq!(group.suspects(), [false; 2]);
}
