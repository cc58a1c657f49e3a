//! What becomes of events that a partition lets go, or that somebody skips, while a group is on its way through them.

use weft_cluster_base::testing;

use super::*;

const EPOCH: Epoch = Epoch(3);
const A: ConsumerId = ConsumerId(1);

/// A dispatcher with partition 0 open at a cursor, and what it does with an input.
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

    /// The second event was skipped behind the first of its key, which a consumer has, and both have stepped aside.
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
        self.input(Input::Join { consumer: A, credit, room: i64::MAX })
    }

    fn trim(&mut self, start: u64) -> Vec<Effect> {
        self.input(Input::Trim { partition: 0, start })
    }

    fn events(&mut self, base: u64, key_hashes: &[u64]) -> Vec<Effect> {
        self.input(Input::Events { partition: 0, base, events: outlines(key_hashes) })
    }
}

fn deliver(offsets: &[u64]) -> Effect {
    let delivery = |offset: &u64| Delivery { partition: 0, offset: *offset, attempt: 1 };
    Effect::Deliver { consumer: A, deliveries: offsets.iter().map(delivery).collect() }
}

#[test]
fn a_group_that_is_behind_goes_on_at_the_start() {
    let mut bench = Bench::at(Cursor::default());
    assert_eq!(bench.join(2), [Effect::WantMore { partition: 0, from: 0 }]);
    assert_eq!(bench.trim(50), [Effect::WantMore { partition: 0, from: 50 }]);
    assert_eq!(bench.trim(50), [], "once is enough");
    assert_eq!(bench.events(50, &[0, 0, 0]), [deliver(&[50, 51])]);
}

#[test]
fn what_waits_for_an_event_that_goes_is_given_out() {
    let mut bench = Bench::at(Cursor::default());
    bench.join(4);
    assert_eq!(bench.events(0, &[9, 9, 9, 9]).first(), Some(&deliver(&[0])), "one of a key at a time");
    let effects = bench.trim(2);
    assert_eq!(effects.first(), Some(&deliver(&[2])));
    assert_eq!(bench.0.in_flight(), 1);
    // Its consumer may still say that it has handled the first.
    let ranges = vec![OffsetRange { partition: 0, epoch: EPOCH, dispatch: 0, first: 0, last: 0 }];
    let effects = bench.input(Input::Ack { consumer: A, token: 1, ranges });
    assert_eq!(effects.first(), Some(&Effect::Ack { token: 1, propose: Vec::new(), refused: Vec::new() }));
}

#[test]
fn what_is_gone_is_not_given_out_once_more() {
    let mut bench = Bench::at(Cursor::at(10));
    let failures = Failures { count: 0, due: testing::origin() };
    for offset in [1, 7] {
        bench.input(Input::Redeliver { partition: 0, offset, bytes: 1, failures });
    }
    bench.trim(5);
    assert_eq!(bench.join(4).first(), Some(&deliver(&[7])));
}

#[test]
fn what_is_skipped_before_it_is_looked_at_is_not_given_out() {
    let mut bench = Bench::at(Cursor::default());
    bench.skip(1, 2);
    bench.join(9);
    assert_eq!(bench.events(0, &[0; 4]).first(), Some(&deliver(&[0, 3])));
}

#[test]
fn what_was_skipped_and_stepped_aside_goes_with_the_one_before_it() {
    let mut bench = Bench::aside();
    bench.trim(2);
    assert_eq!((bench.0.looked_at(), bench.0.in_flight()), (1, 1));

    let mut bench = Bench::aside();
    let ranges = vec![OffsetRange { partition: 0, epoch: EPOCH, dispatch: 0, first: 0, last: 1 }];
    let propose = vec![ProposedRange { partition: 0, first: 0, last: 0 }];
    let effects = bench.input(Input::Ack { consumer: A, token: 1, ranges });
    assert_eq!(effects.first(), Some(&Effect::Ack { token: 1, propose, refused: Vec::new() }));
}

fn pass(ranges: &[(u64, u64)]) -> Effect {
    let range = |&(first, last): &(u64, u64)| ProposedRange { partition: 0, first, last };
    Effect::Pass { propose: ranges.iter().map(range).collect() }
}

#[test]
fn offsets_without_an_event_are_passed_however_many_they_are() {
    const MANY: u64 = 1 << 40;
    let mut bench = Bench::at(Cursor::default());
    bench.join(9);
    let events = [MANY, 2].map(|gone| Outline { gone, ..outlines(&[0])[0] }).to_vec();
    let effects = bench.input(Input::Events { partition: 0, base: 0, events });
    assert_eq!(effects[..2], [pass(&[(0, MANY - 1), (MANY + 1, MANY + 2)]), deliver(&[MANY, MANY + 3])]);
    assert_eq!((bench.0.looked_at(), bench.0.in_flight()), (4, 2));
    bench.skip(0, MANY + 3);
    assert_eq!(bench.0.looked_at(), 0);
}

#[test]
fn what_was_handled_under_the_last_owner_and_is_gone_counts_once_that_is_committed() {
    let mut bench = Bench::at(Cursor::default());
    bench.join(9);
    let events = vec![Outline { gone: 5, ..outlines(&[0])[0] }];
    assert_eq!(bench.input(Input::Events { partition: 0, base: 0, events }).first(), Some(&pass(&[(0, 4)])));
    let range = OffsetRange { partition: 0, epoch: Epoch(2), dispatch: 0, first: 3, last: 3 };
    let ack = || Input::Ack { consumer: A, token: 1, ranges: vec![range] };
    // The next owner may still have the event, and not know of the ack.
    let refused = vec![RefusedRange { range, reason: RefusedBecause::StaleEpoch }];
    assert_eq!(bench.input(ack()), [Effect::Ack { token: 1, propose: Vec::new(), refused }]);
    bench.skip(0, 4);
    assert_eq!(bench.input(ack()), [Effect::Ack { token: 1, propose: Vec::new(), refused: Vec::new() }]);
}

#[test]
fn an_event_that_cannot_be_given_out_any_more_costs_its_consumer_nothing() {
    let mut bench = Bench::at(Cursor::default());
    bench.join(1);
    assert_eq!(bench.events(0, &[9, 9]), [deliver(&[0])]);
    assert_eq!(bench.input(Input::Missing { partition: 0, offset: 0 }), [pass(&[(0, 0)]), deliver(&[1])]);
    assert_eq!(bench.input(Input::Missing { partition: 0, offset: 0 }), [], "that is known");
}
