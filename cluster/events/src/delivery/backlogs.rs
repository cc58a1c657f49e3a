//! Tests of fair groups with a backlog that is much larger than their window.

use weft_cluster_base::testing;

use super::*;

const CONSUMER: ConsumerId = ConsumerId(1);
const LOOKAHEAD: usize = 100;
const ASIDE: usize = 400;

struct Group {
    dispatcher: Dispatcher,
    now: Instant,
    log: Vec<EventSummary>,
    wanted: Option<u64>,
    delivered: Vec<u64>,
}

impl Group {
    /// `runs` has the length, lane and key hash of each run of events.
    fn new(runs: &[(usize, u64, u64)], inherited: BTreeMap<u64, HeldDelivery>) -> Group {
        let config = Config { is_fair: true, lookahead_events: LOOKAHEAD, aside_events: ASIDE, ..Config::default() };
        let run = |(count, lane, key): &(usize, u64, u64)| {
            vec![EventSummary { lane: *lane, ..summaries(&[*key])[0] }; *count]
        };
        let log = runs.iter().flat_map(run).collect();
        let dispatcher = Dispatcher::new(Epoch(2), config, 0);
        let mut group = Group { dispatcher, now: testing::origin(), log, wanted: None, delivered: Vec::new() };
        group.handle(Input::Open { partition: 0, dispatch: 0, cursor: Cursor::default(), failed: BTreeMap::new() });
        group.handle(Input::Inherit { partition: 0, deliveries: inherited, since: group.now });
        group.input(Input::Join { consumer: CONSUMER, credit: 0, byte_credit: i64::MAX });
        group
    }

    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.dispatcher.handle(self.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Deliver { deliveries, .. } => self.delivered.extend(deliveries.iter().map(|it| it.offset)),
                Effect::WantMore { from, .. } => self.wanted = Some(from),
                Effect::Ack { refused, .. } => assert_eq!(refused, []),
                _ => {}
            }
        }
        assert!(self.dispatcher.tracked_events() <= LOOKAHEAD + ASIDE + ASIDE / 2);
    }

    /// Handles an input, and supplies the events that the dispatcher then requests at once.
    fn input(&mut self, input: Input) {
        self.handle(input);
        while let Some(base) = self.wanted.take_if(|from| *from < self.log.len() as u64) {
            let events = self.log[base as usize..].iter().take(500).copied().collect();
            self.handle(Input::Events { partition: 0, base, events });
        }
    }

    /// Runs `count` jobs one after the other, each for 10 ms. Returns the offsets of all jobs so far.
    fn run(&mut self, count: usize) -> &[u64] {
        for _ in 0..count {
            self.input(Input::Credit { consumer: CONSUMER, events: 1 });
            for _ in 0..10 {
                self.now += Duration::from_millis(1);
                self.input(Input::Tick);
            }
            let first = *self.delivered.last().expect("a job is running");
            let ranges = vec![OffsetRange { partition: 0, epoch: Epoch(2), dispatch: 0, first, last: first }];
            self.input(Input::Ack { consumer: CONSUMER, token: 0, ranges });
            self.input(Input::Committed { partition: 0, ranges: vec![(first, first)] });
        }
        &self.delivered
    }
}

#[test]
fn large_and_small_lanes_get_their_turns_behind_a_backlog() {
    for [first, second, third] in [[0, 0, 0], [1, 2, 3]] {
        let mut group = Group::new(&[(5_000, 1, first), (5_000, 2, second), (16, 3, third)], BTreeMap::new());
        assert_eq!(group.run(60).iter().filter(|offset| **offset >= 10_000).count(), 16);

        let second_lane: Vec<u64> =
            group.run(1_000).iter().copied().filter(|it| (5_000..10_000).contains(it)).collect();
        assert!(second_lane.len() > 480 && second_lane.is_sorted(), "{second_lane:?}");

        let mut all = group.run(10_016 - 1_060).to_vec();
        all.sort_unstable();
        assert!(all.into_iter().eq(0..10_016), "each event is delivered once");
        assert_eq!(group.dispatcher.tracked_events(), 0);
    }
}

#[test]
fn no_event_passes_an_unread_one_of_its_key_in_another_lane() {
    let mut group = Group::new(&[(1_000, 1, 0), (1, 1, 7), (1, 2, 7), (1, 3, 8)], BTreeMap::new());
    let order: Vec<u64> = group.run(1_003).iter().copied().filter(|offset| *offset >= 1_000).collect();
    assert_eq!(order, [1_002, 1_000, 1_001]);
}

#[test]
fn a_backlog_with_too_many_keys_is_reported() {
    let runs: Vec<_> = (1..2_000).map(|key| (1, 1, key)).collect();
    let mut group = Group::new(&runs, BTreeMap::new());
    group.run(1);
    assert!(group.dispatcher.is_fairness_limited());
    group.run(1_998);
    assert!(!group.dispatcher.is_fairness_limited());
}

#[test]
fn a_delivery_from_behind_the_backlog_can_be_claimed_from_the_next_leader() {
    let holder = Holder { id: 1, stream: 0, uses_tokens: false };
    let held = HeldDelivery { holder, epoch: Epoch(1), dispatch: 1, attempt: 1 };
    let mut group = Group::new(&[(5_000, 1, 0), (1, 2, 0)], [(5_000, held)].into());
    let claims = vec![OffsetRange { partition: 0, epoch: Epoch(1), dispatch: 1, first: 5_000, last: 5_000 }];
    assert_eq!(group.dispatcher.resume(group.now, CONSUMER, holder, claims.clone()), claims);
}
