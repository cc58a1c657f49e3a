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
}

impl Group {
    /// Two events, each of which has failed `failures` times in earlier epochs, are in flight.
    fn new(max_deliveries: u32, failures: u32) -> Group {
        let config = Config { max_deliveries: Some(max_deliveries), ..Config::default() };
        let now = testing::origin();
        let dispatcher = Dispatcher::new(EPOCH, config, 0);
        let mut group = Group { dispatcher, now, delivered: Vec::new(), parked: Vec::new() };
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
                Effect::Deliver { deliveries, .. } => {
                    self.delivered.extend(deliveries.iter().map(|delivery| (delivery.offset, delivery.attempt)));
                }
                Effect::Park { offset, failures, .. } => self.parked.push((offset, failures)),
                _ => {}
            }
        }
    }

    fn join(&mut self) {
        self.input(Input::Join { consumer: CONSUMER, credit: 0, byte_credit: i64::MAX });
        self.input(Input::Isolate { consumer: CONSUMER });
        self.input(Input::Credit { consumer: CONSUMER, events: 100 });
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
    let verdict = Verdict::Retry(Duration::ZERO, String::new());
    group.input(Input::Nack { consumer: CONSUMER, ranges: vec![range(0)], verdict });
    assert_eq!(group.suspects(), [false, true]);
}

#[test]
fn a_released_delivery_does_not_count_as_an_attempt() {
    let mut group = Group::new(1, 0);
    group.input(Input::Nack { consumer: CONSUMER, ranges: vec![range(0)], verdict: Verdict::Release });
    assert_eq!(group.delivered, [(0, 1), (1, 1), (0, 1)]);
    assert!(!group.dispatcher.has_suspects());
}
