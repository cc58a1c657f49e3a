//! Tests of events that are deleted or skipped while a group is consuming them.

use weft_cluster_base::testing;

use super::*;

const EPOCH: Epoch = Epoch(3);
const A: ConsumerId = ConsumerId(1);

/// A dispatcher with partition 0 open at a cursor.
struct Bench(Dispatcher);

impl Bench {
    fn at(cursor: Cursor) -> Bench {
        Bench::with(Config::default(), cursor)
    }

    fn with(config: Config, cursor: Cursor) -> Bench {
        let mut bench = Bench(Dispatcher::new(EPOCH, config, 7));
        bench.input(Input::Open { partition: 0, dispatch: 0, cursor, failed: BTreeMap::new() });
        bench
    }

    /// Event 0 is in flight, event 1 of the same key is skipped, and both are set aside.
    fn aside() -> Bench {
        let mut bench = Bench::with(Config { lookahead_events: 2, ..Config::default() }, Cursor::default());
        bench.join(9);
        bench.events(0, &[9, 9]);
        bench.skip(1, 1);
        assert_eq!(bench.events(2, &[0]), [deliver(&[2]), Effect::WantMore { partition: 0, from: 3 }]);
        bench
    }

    fn skip(&mut self, first: u64, last: u64) -> Vec<Effect> {
        self.input(Input::Committed { partition: 0, ranges: vec![(first, last)] })
    }

    fn input(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.0.handle(testing::origin(), input, &mut effects);
        effects
    }

    fn join(&mut self, credit: u64) -> Vec<Effect> {
        self.input(Input::Join { consumer: A, credit, byte_credit: i64::MAX })
    }

    fn trim(&mut self, start: u64) -> Vec<Effect> {
        self.input(Input::Trim { partition: 0, start })
    }

    fn events(&mut self, base: u64, key_hashes: &[u64]) -> Vec<Effect> {
        self.input(Input::Events { partition: 0, base, events: summaries(key_hashes) })
    }
}

fn deliver(offsets: &[u64]) -> Effect {
    let delivery = |offset: &u64| Delivery { partition: 0, offset: *offset, attempt: 1 };
    Effect::Deliver { consumer: A, deliveries: offsets.iter().map(delivery).collect() }
}

#[test]
fn a_lagging_group_resumes_at_the_first_retained_offset() {
    let mut bench = Bench::at(Cursor::default());
    assert_eq!(bench.join(2), [Effect::WantMore { partition: 0, from: 0 }]);
    assert_eq!(bench.trim(50), [Effect::WantMore { partition: 0, from: 50 }]);
    assert_eq!(bench.trim(50), [], "once is enough");
    assert_eq!(bench.events(50, &[0, 0, 0]), [deliver(&[50, 51])]);
}

#[test]
fn a_trim_releases_events_that_wait_behind_deleted_ones() {
    let mut bench = Bench::at(Cursor::default());
    bench.join(4);
    assert_eq!(bench.events(0, &[9, 9, 9, 9]).first(), Some(&deliver(&[0])), "one of a key at a time");
    let effects = bench.trim(2);
    assert_eq!(effects.first(), Some(&deliver(&[2])));
    assert_eq!(bench.0.in_flight(), 1);
    // The consumer may still ack the deleted event.
    let ranges = vec![OffsetRange { partition: 0, epoch: EPOCH, dispatch: 0, first: 0, last: 0 }];
    let effects = bench.input(Input::Ack { consumer: A, token: 1, ranges });
    assert_eq!(effects.first(), Some(&Effect::Ack { token: 1, propose: Vec::new(), refused: Vec::new() }));
}

#[test]
fn a_trim_cancels_redeliveries() {
    let mut bench = Bench::at(Cursor::at(10));
    let failures = Failures { count: 0, due: testing::origin() };
    for offset in [1, 7] {
        bench.input(Input::Redeliver { partition: 0, offset, bytes: 1, failures });
    }
    bench.trim(5);
    assert_eq!(bench.join(4).first(), Some(&deliver(&[7])));
}

#[test]
fn events_skipped_beyond_the_window_are_not_delivered() {
    let mut bench = Bench::at(Cursor::default());
    bench.skip(1, 2);
    bench.join(9);
    assert_eq!(bench.events(0, &[0; 4]).first(), Some(&deliver(&[0, 3])));
}

#[test]
fn a_skipped_set_aside_event_is_removed_with_its_predecessor() {
    let mut bench = Bench::aside();
    bench.trim(2);
    assert_eq!((bench.0.tracked_events(), bench.0.in_flight()), (1, 1));

    let mut bench = Bench::aside();
    let ranges = vec![OffsetRange { partition: 0, epoch: EPOCH, dispatch: 0, first: 0, last: 1 }];
    let propose = vec![ProposedRange { partition: 0, first: 0, last: 0 }];
    let effects = bench.input(Input::Ack { consumer: A, token: 1, ranges });
    assert_eq!(effects.first(), Some(&Effect::Ack { token: 1, propose, refused: Vec::new() }));
}

fn pass(ranges: &[(u64, u64)]) -> Effect {
    let range = |&(first, last): &(u64, u64)| ProposedRange { partition: 0, first, last };
    Effect::SkipDeleted { propose: ranges.iter().map(range).collect() }
}

#[test]
fn skips_gaps_of_any_length() {
    const MANY: u64 = 1 << 40;
    let mut bench = Bench::at(Cursor::default());
    bench.join(9);
    let events = [MANY, 2].map(|gap_before| EventSummary { gap_before, ..summaries(&[0])[0] }).to_vec();
    let effects = bench.input(Input::Events { partition: 0, base: 0, events });
    assert_eq!(effects[..2], [pass(&[(0, MANY - 1), (MANY + 1, MANY + 2)]), deliver(&[MANY, MANY + 3])]);
    assert_eq!((bench.0.tracked_events(), bench.0.in_flight()), (4, 2));
    bench.skip(0, MANY + 3);
    assert_eq!(bench.0.tracked_events(), 0);
}

#[test]
fn a_stale_ack_of_a_deleted_event_succeeds_only_after_the_commit() {
    let mut bench = Bench::at(Cursor::default());
    bench.join(9);
    let events = vec![EventSummary { gap_before: 5, ..summaries(&[0])[0] }];
    assert_eq!(bench.input(Input::Events { partition: 0, base: 0, events }).first(), Some(&pass(&[(0, 4)])));
    let range = OffsetRange { partition: 0, epoch: Epoch(2), dispatch: 0, first: 3, last: 3 };
    let ack = || Input::Ack { consumer: A, token: 1, ranges: vec![range] };
    // The next leader may still have the event, and would not know of the ack.
    let refused = vec![RefusedRange { range, reason: RefusalReason::StaleEpoch }];
    assert_eq!(bench.input(ack()), [Effect::Ack { token: 1, propose: Vec::new(), refused }]);
    bench.skip(0, 4);
    assert_eq!(bench.input(ack()), [Effect::Ack { token: 1, propose: Vec::new(), refused: Vec::new() }]);
}

#[test]
fn a_missing_event_refunds_its_credit() {
    let mut bench = Bench::at(Cursor::default());
    bench.join(1);
    assert_eq!(bench.events(0, &[9, 9]), [deliver(&[0])]);
    assert_eq!(bench.input(Input::Missing { partition: 0, offset: 0 }), [pass(&[(0, 0)]), deliver(&[1])]);
    assert_eq!(bench.input(Input::Missing { partition: 0, offset: 0 }), [], "a repeated report is ignored");
}
