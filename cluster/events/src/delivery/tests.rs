//! Step-by-step tests of the dispatcher.

mod limits;
mod operator;

use std::time::{Duration, Instant};

use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_base::testing;

use super::*;

/// With this seed, consumer A wins ties.
const SEED: u64 = 7;
const A: ConsumerId = ConsumerId(1);
const B: ConsumerId = ConsumerId(2);
const EPOCH: Epoch = Epoch(3);
const ACK_DEADLINE: Duration = Duration::from_secs(30);

/// A dispatcher with partition 0 open, and its clock.
struct Bench {
    dispatcher: Dispatcher,
    now: Instant,
    /// The reported failures: offset, failure count, and delay until redelivery.
    failed: Vec<(u64, u32, Duration)>,
}

impl Bench {
    fn new(config: Config, cursor: Cursor) -> Bench {
        let mut bench =
            Bench { dispatcher: Dispatcher::new(EPOCH, config, SEED), now: testing::origin(), failed: Vec::new() };
        assert_eq!(bench.input(open(cursor)), []);
        bench
    }

    /// Creates two consumers, and events with these keys from offset 0. Also returns the first deliveries.
    fn with(key_hashes: &[u64], credit_a: u64, credit_b: u64) -> (Bench, Vec<Effect>) {
        let mut bench = Bench::new(Config::default(), Cursor::default());
        bench.input(Input::Join { consumer: A, credit: credit_a, byte_credit: i64::MAX });
        bench.input(Input::Join { consumer: B, credit: credit_b, byte_credit: i64::MAX });
        let effects = bench.events(0, key_hashes);
        (bench, effects)
    }

    fn input(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.dispatcher.handle(self.now, input, &mut effects);
        let failed = |effect: &mut Effect| match effect {
            Effect::Failed { offset, failures, .. } => Some((*offset, failures.count, failures.due - self.now)),
            _ => None,
        };
        self.failed.extend(effects.iter_mut().filter_map(failed));
        effects.retain(|effect| !matches!(effect, Effect::Failed { .. }));
        effects
    }

    fn events(&mut self, base: u64, key_hashes: &[u64]) -> Vec<Effect> {
        self.input(Input::Events { partition: 0, base, events: summaries(key_hashes) })
    }

    fn ack(&mut self, consumer: ConsumerId, first: u64, last: u64) -> Vec<Effect> {
        self.input(Input::Ack { consumer, token: 1, ranges: vec![range(first, last)] })
    }

    fn commit(&mut self, first: u64, last: u64) -> Vec<Effect> {
        self.input(Input::Committed { partition: 0, ranges: vec![(first, last)] })
    }

    fn wait(&mut self, time: Duration) -> Vec<Effect> {
        self.now += time;
        self.input(Input::Tick)
    }
}

fn open(cursor: Cursor) -> Input {
    Input::Open { partition: 0, dispatch: 0, cursor, failed: BTreeMap::new() }
}

fn nack(offset: u64, verdict: Verdict) -> Input {
    Input::Nack { consumer: A, ranges: vec![range(offset, offset)], verdict }
}

fn parked(offset: u64, failures: u32, reason: &str) -> Effect {
    Effect::Park { partition: 0, offset, failures, reason: reason.into() }
}

fn range(first: u64, last: u64) -> OffsetRange {
    OffsetRange { partition: 0, epoch: EPOCH, dispatch: 0, first, last }
}

fn deliver(consumer: ConsumerId, deliveries: &[(u64, u32)]) -> Effect {
    let delivery = |&(offset, attempt)| Delivery { partition: 0, offset, attempt };
    Effect::Deliver { consumer, deliveries: deliveries.iter().map(delivery).collect() }
}

fn acked(ranges: &[(u64, u64)], refused: &[(u64, u64)]) -> Effect {
    let propose = ranges.iter().map(|&(first, last)| ProposedRange { partition: 0, first, last }).collect();
    let refuse = |&(first, last)| RefusedRange { range: range(first, last), reason: RefusalReason::NotInFlight };
    Effect::Ack { token: 1, propose, refused: refused.iter().map(refuse).collect() }
}

fn want(from: u64) -> Effect {
    Effect::WantMore { partition: 0, from }
}

#[test]
fn nothing_is_read_until_a_consumer_has_credit() {
    let mut bench = Bench::new(Config::default(), Cursor::at(40));
    assert_eq!(bench.input(Input::Join { consumer: A, credit: 0, byte_credit: i64::MAX }), []);
    assert_eq!(bench.input(Input::Credit { consumer: A, events: 2 }), [want(40)]);
    assert_eq!(bench.input(Input::Credit { consumer: A, events: 1 }), []);
    // The batch starts before the cursor, and holds more events than the credit covers.
    assert_eq!(bench.events(38, &[0; 10]), [deliver(A, &[(40, 1), (41, 1), (42, 1)])]);
    // Nothing is requested while the known events cover the credit.
    assert_eq!(
        bench.input(Input::Credit { consumer: A, events: 4 }),
        [deliver(A, &[(43, 1), (44, 1), (45, 1), (46, 1)])]
    );
    assert_eq!(bench.input(Input::Credit { consumer: A, events: 2 }), [deliver(A, &[(47, 1)]), want(48)]);
}

#[test]
fn a_received_ack_releases_the_next_event_of_its_key() {
    let (mut bench, effects) = Bench::with(&[5, 5, 6, 5, 0, 0], 9, 9);
    assert_eq!(effects, [deliver(A, &[(0, 1), (4, 1)]), deliver(B, &[(2, 1), (5, 1)]), want(6)]);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[(0, 0)], &[]), deliver(A, &[(1, 1)])]);
    // A repeated ack before the commit must wait for the commit too.
    assert_eq!(bench.ack(A, 0, 0), [acked(&[(0, 0)], &[])]);
    assert_eq!(bench.commit(0, 0), []);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[], &[])]);
    assert_eq!(bench.ack(A, 0, 5), [acked(&[(1, 1), (4, 4)], &[(2, 3), (5, 5)]), deliver(A, &[(3, 1)])]);
}

#[test]
fn an_ack_from_an_earlier_epoch_succeeds_only_for_committed_offsets() {
    let mut bench = Bench::new(Config::default(), Cursor::at(3));
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
    bench.events(0, &[0; 6]);
    assert_eq!(bench.ack(A, 4, 4), [acked(&[(4, 4)], &[])]);
    bench.commit(4, 4);
    let before = OffsetRange { epoch: Epoch(2), ..range(1, 5) };
    let stale = |first, last| RefusedRange {
        range: OffsetRange { epoch: Epoch(2), ..range(first, last) },
        reason: RefusalReason::StaleEpoch,
    };
    let effects = bench.input(Input::Ack { consumer: B, token: 1, ranges: vec![before] });
    assert_eq!(effects, [Effect::Ack { token: 1, propose: vec![], refused: vec![stale(3, 3), stale(5, 5)] }]);
    let all = OffsetRange { epoch: Epoch(2), ..range(0, u64::MAX) };
    let effects = bench.input(Input::Ack { consumer: B, token: 2, ranges: vec![all] });
    assert_eq!(effects, [Effect::Ack { token: 2, propose: vec![], refused: vec![stale(3, 3), stale(5, u64::MAX)] }]);
}

#[test]
fn settlements_from_before_a_seek_do_not_affect_later_deliveries() {
    let (mut bench, effects) = Bench::with(&[5], 9, 0);
    assert_eq!(effects, [deliver(A, &[(0, 1)]), want(1)]);
    let back = Input::Open { partition: 0, dispatch: 8, cursor: Cursor::default(), failed: BTreeMap::new() };
    assert_eq!(bench.input(back), [want(0)]);
    assert_eq!(bench.events(0, &[5]), [deliver(A, &[(0, 1)]), want(1)], "the same consumer has it again");
    let of = |dispatch| OffsetRange { dispatch, ..range(0, 0) };
    let ack = |dispatch| Input::Ack { consumer: A, token: 1, ranges: vec![of(dispatch)] };
    let refused = vec![RefusedRange { range: of(7), reason: RefusalReason::NotInFlight }];
    assert_eq!(bench.input(ack(7)), [Effect::Ack { token: 1, propose: vec![], refused }]);
    let verdict = Verdict::Park("no such order".into());
    assert_eq!(bench.input(Input::Nack { consumer: A, ranges: vec![of(7)], verdict }), []);
    // A higher dispatch number is valid: a seek on another partition may have increased it.
    assert_eq!(bench.input(ack(9)), [acked(&[(0, 0)], &[])]);
    assert_eq!(bench.input(ack(8)), [acked(&[(0, 0)], &[])], "a repeated ack");
    bench.commit(0, 0);
    assert_eq!(bench.input(ack(7)), [acked(&[], &[])], "a stale ack of a committed offset succeeds");
}

#[test]
fn rejects_acks_of_events_not_in_flight() {
    let (mut bench, _) = Bench::with(&[5, 5], 1, 0);
    assert_eq!(bench.ack(B, 0, 0), [acked(&[], &[(0, 0)])]);
    assert_eq!(bench.ack(A, 1, 1), [acked(&[], &[(1, 1)])]);
    assert_eq!(bench.ack(A, 5, u64::MAX), [acked(&[], &[(5, u64::MAX)])]);
    assert_eq!(bench.ack(A, 4, 3), [acked(&[], &[])]);
    let stale = OffsetRange { epoch: Epoch(2), ..range(0, 0) };
    let elsewhere = OffsetRange { partition: 9, ..range(0, 0) };
    let refused = [(stale, RefusalReason::StaleEpoch), (elsewhere, RefusalReason::UnknownPartition)];
    let refused = refused.map(|(range, reason)| RefusedRange { range, reason }).to_vec();
    let effects = bench.input(Input::Ack { consumer: A, token: 8, ranges: vec![elsewhere, stale] });
    assert_eq!(effects, [Effect::Ack { token: 8, propose: vec![], refused }]);
    // Each offset is examined once, however often the ranges repeat it.
    let ranges = vec![range(0, u64::MAX); 1000];
    let effects = bench.input(Input::Ack { consumer: A, token: 1, ranges });
    assert_eq!(effects, [acked(&[(0, 0)], &[(1, u64::MAX)])]);
}

#[test]
fn a_missed_deadline_redelivers_to_another_consumer() {
    let (mut bench, effects) = Bench::with(&[5, 5], 2, 1);
    assert_eq!(effects, [deliver(A, &[(0, 1)]), want(2)]);
    assert_eq!(bench.dispatcher.next_deadline(), Some(bench.now + ACK_DEADLINE));
    assert_eq!(bench.wait(ACK_DEADLINE - Duration::from_millis(1)), []);
    assert_eq!(bench.wait(Duration::from_millis(1)), [deliver(B, &[(0, 2)])]);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[], &[(0, 0)])]);
    assert_eq!(bench.ack(B, 0, 0), [acked(&[(0, 0)], &[]), deliver(A, &[(1, 1)])]);
}

#[test]
fn extending_restarts_the_deadline() {
    let (mut bench, _) = Bench::with(&[5], 1, 1);
    bench.wait(ACK_DEADLINE / 2);
    assert_eq!(bench.input(Input::Extend { consumer: A, ranges: vec![range(0, 9)] }), []);
    assert_eq!(bench.wait(ACK_DEADLINE / 2), []);
    assert_eq!(bench.dispatcher.next_deadline(), Some(bench.now + ACK_DEADLINE / 2));
    assert_eq!(bench.input(Input::Extend { consumer: B, ranges: vec![range(0, 9)] }), []);
    assert_eq!(bench.wait(ACK_DEADLINE / 2), [deliver(B, &[(0, 2)])]);
}

#[test]
fn a_nack_waits_for_its_delay_and_blocks_its_key() {
    let (mut bench, _) = Bench::with(&[5, 5, 6], 4, 0);
    let delay = Duration::from_secs(2);
    assert_eq!(
        bench.input(Input::Nack {
            consumer: A,
            ranges: vec![range(0, 1)],
            verdict: Verdict::Retry(delay, String::new())
        }),
        []
    );
    assert_eq!(bench.ack(A, 0, 0), [acked(&[], &[(0, 0)])]);
    assert_eq!(bench.dispatcher.next_deadline(), Some(bench.now + delay));
    assert_eq!(bench.wait(delay), [deliver(A, &[(0, 2)])]);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[(0, 0)], &[]), deliver(A, &[(1, 1)])]);
}

#[test]
fn a_released_event_is_redelivered_without_a_failure() {
    let (mut bench, _) = Bench::with(&[5, 6], 1, 2);
    assert_eq!(bench.input(nack(0, Verdict::Release)), [deliver(B, &[(0, 1)])], "A's credit is used up");
    assert_eq!(bench.failed, []);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[], &[(0, 0)])]);
}

#[test]
fn backoff_doubles_with_jitter_up_to_its_limit() {
    let (mut bench, _) = Bench::with(&[5], 100, 0);
    let config = Config::default();
    for attempt in 1..40u32 {
        let start = bench.now;
        bench.input(Input::Nack {
            consumer: A,
            ranges: vec![range(0, 0)],
            verdict: Verdict::Retry(Duration::ZERO, String::new()),
        });
        let at = bench.dispatcher.next_deadline().unwrap();
        let full = config.backoff.first.saturating_mul(2u32.saturating_pow(attempt - 1)).min(config.backoff.max);
        assert!((full / 2..=full).contains(&(at - start)), "attempt {attempt}: {:?}", at - start);
        assert_eq!(bench.wait(at - start), [deliver(A, &[(0, attempt + 1)])]);
    }
    let forever = Duration::MAX;
    bench.input(Input::Nack {
        consumer: A,
        ranges: vec![range(0, 0)],
        verdict: Verdict::Retry(forever, String::new()),
    });
    assert_eq!(bench.dispatcher.next_deadline(), Some(bench.now + NACK_DELAY_MAX));
}

#[test]
fn events_nacked_together_are_redelivered_together_in_order() {
    let (mut bench, effects) = Bench::with(&[5, 6, 7, 8, 9], 5, 0);
    assert_eq!(effects, [deliver(A, &[(0, 1), (1, 1), (2, 1), (3, 1), (4, 1)])]);
    let verdict = Verdict::Retry(Duration::ZERO, String::new());
    bench.input(Input::Nack { consumer: A, ranges: vec![range(0, 4)], verdict });
    bench.input(Input::Credit { consumer: A, events: 5 });
    let due = bench.dispatcher.next_deadline().expect("a backoff");
    assert_eq!(bench.wait(due - bench.now), [deliver(A, &[(0, 2), (1, 2), (2, 2), (3, 2), (4, 2)])]);
}

#[test]
fn events_of_a_lost_consumer_are_redelivered_immediately() {
    let (mut bench, effects) = Bench::with(&[5, 6, 5, 7], 0, 3);
    assert_eq!(effects, [deliver(B, &[(0, 1), (1, 1), (3, 1)])]);
    bench.ack(B, 1, 1);
    bench.input(Input::Credit { consumer: A, events: 5 });
    assert_eq!(bench.input(Input::Leave { consumer: B, lost: true }), [deliver(A, &[(0, 2), (3, 2)])]);
    assert_eq!(bench.ack(B, 0, 0), [acked(&[], &[(0, 0)])]);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[(0, 0)], &[]), deliver(A, &[(2, 1)])]);
}

#[test]
fn a_graceful_leave_redelivers_in_order_without_failures() {
    let (mut bench, effects) = Bench::with(&[5, 6, 5, 7], 0, 3);
    assert_eq!(effects, [deliver(B, &[(0, 1), (1, 1), (3, 1)])]);
    // No other consumer has credit, so the events wait for one, without a deadline.
    assert_eq!(bench.input(Input::Leave { consumer: B, lost: false }), []);
    assert_eq!((bench.dispatcher.in_flight(), bench.dispatcher.next_deadline()), (0, None));
    let effects = bench.input(Input::Credit { consumer: A, events: 4 });
    assert_eq!(effects, [deliver(A, &[(0, 2), (1, 2), (3, 2)]), want(4)]);
    assert_eq!(bench.ack(A, 0, 0), [acked(&[(0, 0)], &[]), deliver(A, &[(2, 1)])]);
}

#[test]
fn backoff_grows_with_failures_and_not_with_leaves() {
    let after = |leaves: &[bool]| {
        let (mut bench, _) = Bench::with(&[0], 9, 0);
        for lost in leaves {
            bench.input(Input::Leave { consumer: A, lost: *lost });
            bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
        }
        bench.input(Input::Nack {
            consumer: A,
            ranges: vec![range(0, 0)],
            verdict: Verdict::Retry(Duration::ZERO, String::new()),
        });
        bench.dispatcher.next_deadline().expect("a backoff") - bench.now
    };
    let first = Duration::from_millis(50)..=Duration::from_millis(100);
    assert!(first.contains(&after(&[])));
    assert!(first.contains(&after(&[false; 5])), "graceful leaves");
    let third = Duration::from_millis(200)..=Duration::from_millis(400);
    assert!(third.contains(&after(&[true, false, true])), "lost twice");
}

#[test]
fn skips_events_acked_in_earlier_epochs() {
    let mut cursor = Cursor::at(10);
    cursor.ack(12, 13);
    let mut bench = Bench::new(Config::default(), cursor);
    assert_eq!(bench.input(Input::Join { consumer: A, credit: 10, byte_credit: i64::MAX }), [want(10)]);
    assert_eq!(bench.events(10, &[1, 0, 1, 2, 1]), [deliver(A, &[(10, 1), (11, 1)]), want(15)]);
    assert_eq!(bench.ack(A, 10, 13), [acked(&[(10, 11)], &[]), deliver(A, &[(14, 1)])]);
    bench.commit(10, 11);
    assert_eq!(bench.dispatcher.tracked_events(), 1);
}

#[test]
fn an_expired_event_is_skipped_and_releases_its_key() {
    let mut bench = Bench::new(Config::default(), Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 1, byte_credit: i64::MAX });
    let over = Some(bench.now + Duration::from_secs(5));
    let event = |expires| EventSummary { gap_before: 0, key_hash: 1, lane: 0, bytes: 1, expires, skipped: false };
    let events = vec![event(over), event(over), event(None)];
    assert_eq!(bench.input(Input::Events { partition: 0, base: 0, events }), [deliver(A, &[(0, 1)])]);
    assert_eq!(bench.wait(Duration::from_secs(6)), [], "an event in flight does not expire");
    bench.input(nack(0, Verdict::Retry(Duration::from_secs(1), String::new())));
    assert_eq!(bench.wait(Duration::from_secs(1)), [], "no consumer has credit");
    let expire = |offset| Effect::Expire { partition: 0, offset };
    let effects = bench.input(Input::Credit { consumer: A, events: 1 });
    assert_eq!(effects, [expire(0), expire(1), deliver(A, &[(2, 1)])]);
}

#[test]
fn one_stuck_key_stops_no_other() {
    let (delivered, _, stalled) = with_a_stuck_key(100);
    assert_eq!((delivered, stalled), (901, 0), "all but those that wait behind the first of their key");
    // Once no more events can be set aside, less than a quarter of the window is free, so the partition stalls.
    assert_eq!(with_a_stuck_key(20), (253, 100, 1));
}

/// Runs a partition in which every tenth event has a key whose first event is never acked. Returns the numbers of
/// delivered events, tracked events and stalled partitions.
fn with_a_stuck_key(aside_events: usize) -> (usize, usize, usize) {
    let config = Config { lookahead_events: 100, aside_events, ..Config::default() };
    let mut bench = Bench::new(config, Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 1_000, byte_credit: i64::MAX });
    let mut delivered = 0;
    let key_hashes: Vec<u64> = (0..1_000).map(|i| if i % 10 == 0 { 1 } else { 1_000 + i }).collect();
    let mut effects = bench.events(0, &key_hashes);
    while let Some(effect) = effects.pop() {
        match effect {
            Effect::Deliver { deliveries, .. } => {
                delivered += deliveries.len();
                for delivery in deliveries.into_iter().filter(|delivery| delivery.offset != 0) {
                    effects.extend(bench.ack(A, delivery.offset, delivery.offset));
                    effects.extend(bench.commit(delivery.offset, delivery.offset));
                }
            }
            Effect::WantMore { from, .. } => {
                effects.extend(bench.events(from, &key_hashes[usize::try_from(from).unwrap()..]));
            }
            Effect::Ack { .. }
            | Effect::Failed { .. }
            | Effect::Park { .. }
            | Effect::Expire { .. }
            | Effect::Skip { .. }
            | Effect::SkipDeleted { .. } => {}
        }
    }
    (delivered, bench.dispatcher.tracked_events(), bench.dispatcher.stalled())
}

#[test]
fn closed_partitions_are_forgotten() {
    let (mut bench, _) = Bench::with(&[5, 5, 6], 1, 0);
    bench.input(Input::Close { partition: 0 });
    assert_eq!((bench.dispatcher.in_flight(), bench.dispatcher.tracked_events()), (0, 0));
    assert_eq!(bench.dispatcher.next_deadline(), None);
    assert_eq!(bench.events(0, &[1, 2, 3]), []);
    bench.input(Input::Credit { consumer: A, events: 1 });
    assert_eq!(bench.input(open(Cursor::at(1))), [want(1)]);
    assert_eq!(bench.events(0, &[5, 5, 6]), [deliver(A, &[(1, 1)])]);
}

#[test]
fn timers_of_acked_events_take_no_memory() {
    let (mut bench, _) = Bench::with(&[], 0, 0);
    bench.input(Input::Credit { consumer: A, events: 1_000_000 });
    // Event 0 stays in flight, so its deadline stays at the front.
    bench.events(0, &[0]);
    for offset in 1..9_000 {
        bench.events(offset, &[0]);
        bench.ack(A, offset, offset);
    }
    let debug = format!("{:?}", bench.dispatcher);
    assert!(debug.matches("Instant").count() < 4_000, "{}", debug.matches("Instant").count());
}

#[test]
fn a_consumer_without_byte_credit_gets_nothing() {
    let mut bench = Bench::new(Config::default(), Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: 150 });
    let events =
        vec![EventSummary { gap_before: 0, key_hash: 0, lane: 0, bytes: 100, expires: None, skipped: false }; 6];
    // The last event may overdraw the byte credit. No more events are requested while no consumer could take them.
    assert_eq!(bench.input(Input::Events { partition: 0, base: 0, events }), [deliver(A, &[(0, 1), (1, 1)])]);
    assert_eq!(bench.ack(A, 0, 1), [acked(&[(0, 1)], &[])], "an ack grants no byte credit");
    assert_eq!(bench.input(Input::ByteCredit { consumer: A, bytes: 50 }), []);
    assert_eq!(bench.input(Input::ByteCredit { consumer: A, bytes: 1 }), [deliver(A, &[(2, 1)])]);
    assert_eq!(bench.input(Input::Join { consumer: B, credit: 1, byte_credit: 1 }), [deliver(B, &[(3, 1)])]);
    let effects = bench.input(Input::ByteCredit { consumer: A, bytes: u64::MAX });
    assert_eq!(effects, [deliver(A, &[(4, 1), (5, 1)]), want(6)]);
}

#[test]
fn the_response_to_an_ack_of_many_epochs_is_bounded() {
    let mut bench = Bench::new(Config::default(), Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 10_000, byte_credit: i64::MAX });
    bench.events(0, &[0; 2_000]);
    for offset in (1..2_000).step_by(2) {
        bench.ack(A, offset, offset);
        bench.commit(offset, offset);
    }
    let ranges = (10..1_010).map(|epoch| OffsetRange { epoch: Epoch(epoch), ..range(0, 1_999) }).collect();
    let effects = bench.input(Input::Ack { consumer: A, token: 1, ranges });
    let [Effect::Ack { refused, .. }] = &effects[..] else { panic!("{effects:?}") };
    assert!(refused.len() < 7_000, "{} refusals", refused.len());
}

#[test]
fn max_deliveries_parks_an_event_and_releases_its_key() {
    let config = Config { max_deliveries: Some(3), ..Config::default() };
    let mut bench = Bench::new(config, Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
    assert_eq!(bench.events(0, &[5, 5]), [deliver(A, &[(0, 1)]), want(2)]);
    // A nack, a deadline and a lost consumer.
    let second = Duration::from_secs(1);
    assert_eq!(bench.input(nack(0, Verdict::Retry(second, String::new()))), []);
    assert_eq!(bench.wait(second), [deliver(A, &[(0, 2)])]);
    assert_eq!(bench.wait(ACK_DEADLINE), [deliver(A, &[(0, 3)])]);
    assert_eq!(bench.failed, [(0, 1, second), (0, 2, Duration::ZERO)]);
    // The consumer is not frozen.
    bench.input(Input::Extend { consumer: A, ranges: vec![range(0, 0)] });
    let effects = bench.input(Input::Leave { consumer: A, lost: true });
    assert_eq!(effects, [parked(0, 3, "its consumer was lost")]);
    assert_eq!(bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX }), [deliver(A, &[(1, 1)])]);
    assert_eq!(bench.commit(0, 0), []);
    assert_eq!(bench.input(nack(1, Verdict::Park("no such order".into()))), [parked(1, 1, "no such order")]);
    bench.commit(1, 1);
    assert_eq!((bench.dispatcher.tracked_events(), bench.dispatcher.in_flight()), (0, 0));
}

#[test]
fn failure_counts_and_backoffs_survive_a_new_epoch() {
    let config = Config { max_deliveries: Some(3), ..Config::default() };
    let mut bench = Bench::new(config, Cursor::default());
    let second = Duration::from_secs(1);
    let failed = BTreeMap::from([(0, Failures { count: 2, due: bench.now + second })]);
    bench.input(Input::Open { partition: 0, dispatch: 0, cursor: Cursor::default(), failed });
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
    assert_eq!(bench.events(0, &[5, 5, 6]), [deliver(A, &[(2, 1)]), want(3)]);
    assert_eq!(bench.wait(second), [deliver(A, &[(0, 3)])]);
    let effects = bench.input(nack(0, Verdict::Retry(Duration::ZERO, "out of stock".into())));
    assert_eq!(effects, [parked(0, 3, "out of stock"), deliver(A, &[(1, 1)])], "the last failure is the reason");
}

#[test]
fn an_acked_event_is_redelivered_outside_its_key_order() {
    let mut bench = Bench::new(Config::default(), Cursor::at(4));
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
    bench.events(4, &[5, 5]);
    let failures = Failures { count: 0, due: bench.now };
    let again = |offset| Input::Redeliver { partition: 0, offset, bytes: 1, failures };
    assert_eq!(bench.input(again(1)), [deliver(A, &[(1, 1)])]);
    assert_eq!(bench.input(again(1)), [], "it is already in flight");
    // Event 5 stays in the window, committed behind an uncommitted one.
    assert_eq!(bench.ack(A, 4, 4), [acked(&[(4, 4)], &[]), deliver(A, &[(5, 1)])]);
    assert_eq!(bench.ack(A, 5, 5), [acked(&[(5, 5)], &[])]);
    bench.commit(5, 5);
    assert_eq!(bench.input(again(5)), [deliver(A, &[(5, 1)])]);
    assert_eq!(bench.ack(A, 0, 9), [acked(&[(1, 1), (4, 5)], &[(6, 9)])]);
    bench.commit(1, 1);
    bench.commit(4, 5);
    assert_eq!((bench.dispatcher.tracked_events(), bench.dispatcher.in_flight()), (0, 0));
}

#[test]
fn a_partition_respects_max_in_flight() {
    let mut bench = Bench::new(Config { max_in_flight: 2, ..Config::default() }, Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
    assert_eq!(bench.events(0, &[0; 5]), [deliver(A, &[(0, 1), (1, 1)])]);
    assert_eq!(bench.ack(A, 1, 1), [acked(&[(1, 1)], &[]), deliver(A, &[(2, 1)])]);
    assert_eq!(bench.wait(ACK_DEADLINE), [deliver(A, &[(0, 2), (2, 2)])]);
    let more = bench.input(Input::Configure(Config::default()));
    assert_eq!(more, [deliver(A, &[(3, 1), (4, 1)]), want(5)]);
}

#[test]
fn a_paused_group_delivers_nothing_and_accepts_acks() {
    let (mut bench, _) = Bench::with(&[5, 5], 9, 0);
    bench.input(Input::Configure(Config { paused: true, ..Config::default() }));
    assert_eq!(bench.ack(A, 0, 0), [acked(&[(0, 0)], &[])]);
    assert_eq!(bench.input(Input::Configure(Config::default())), [deliver(A, &[(1, 1)])]);
}

#[test]
fn without_an_order_no_event_waits_for_another() {
    let mut bench = Bench::new(Config { keyed: false, ..Config::default() }, Cursor::default());
    bench.input(Input::Join { consumer: A, credit: 9, byte_credit: i64::MAX });
    assert_eq!(bench.events(0, &[5, 5]), [deliver(A, &[(0, 1), (1, 1)]), want(2)]);
}

#[test]
fn a_shorter_ack_deadline_applies_to_later_deliveries() {
    let (mut bench, _) = Bench::with(&[5, 6], 1, 0);
    bench.input(Input::Configure(Config { ack_deadline: ACK_DEADLINE / 3, ..Config::default() }));
    bench.input(Input::Credit { consumer: A, events: 9 });
    assert_eq!(bench.wait(ACK_DEADLINE / 3), [deliver(A, &[(1, 2)])]);
    assert_eq!(bench.dispatcher.next_deadline(), Some(bench.now + ACK_DEADLINE / 3));
}

fn destination(index: u32) -> PartitionId {
    PartitionId { topic: TopicId(9), index }
}

fn delivered_offsets(effects: Vec<Effect>) -> Vec<u64> {
    let deliveries = effects.into_iter().flat_map(|effect| match effect {
        Effect::Deliver { deliveries, .. } => deliveries,
        _ => Vec::new(),
    });
    deliveries.map(|delivery| delivery.offset).collect()
}

/// Reports the progress of two destinations, and returns the offsets that are then delivered.
fn store_outputs(bench: &mut Bench, stored_below: [u64; 2]) -> Vec<u64> {
    bench.dispatcher.holds().release(|destination| stored_below[destination.index as usize]);
    delivered_offsets(bench.input(Input::Tick))
}

#[test]
fn a_key_waits_for_all_its_own_outputs_and_no_others() {
    let (mut bench, _) = Bench::with(&[1, 2, 3, 1, 3], 10, 0);
    bench.dispatcher.hold_keys([range(0, 0)].into_iter(), &[destination(0), destination(1)].into());
    bench.dispatcher.hold_keys([range(1, 1)].into_iter(), &[destination(1)].into());
    assert_eq!(delivered_offsets(bench.ack(A, 0, 2)), [4]);
    bench.dispatcher.holds().proposed();
    assert!(store_outputs(&mut bench, [5, 5]).is_empty(), "the outputs are not even queued");

    bench.dispatcher.holds().committed(7);
    assert!(delivered_offsets(bench.commit(0, 2)).is_empty());
    assert_eq!(delivered_offsets(bench.events(5, &[2, 0])), [6], "a later event waits too");
    assert_eq!(store_outputs(&mut bench, [6, 7]), [5]);
    assert_eq!(store_outputs(&mut bench, [7, 7]), [3]);
    assert!(bench.dispatcher.holds().is_empty());
}

#[test]
fn all_keys_wait_for_the_outputs_of_an_earlier_dispatcher() {
    let (mut bench, _) = Bench::with(&[], 10, 0);
    bench.dispatcher.holds().inherit(0, destination(0), 3);
    assert_eq!(delivered_offsets(bench.events(0, &[1, 0, 2])), [1]);
    assert!(store_outputs(&mut bench, [2, 3]).is_empty());
    assert_eq!(store_outputs(&mut bench, [3, 3]), [0, 2]);
}
