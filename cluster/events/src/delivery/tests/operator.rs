//! Tests of an operator's actions on running and retrying events.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);
const ALL: (u64, u64) = (0, u64::MAX);

fn retry_in_an_hour(offset: u64) -> Input {
    nack(offset, Verdict::Retry(HOUR, "no card".into()))
}

fn has_deliveries(effects: &[Effect]) -> bool {
    effects.iter().any(|effect| matches!(effect, Effect::Deliver { .. }))
}

/// Returns a dispatcher that has read nothing. Its events 0 and 1 have failed three times, and are due in an hour.
fn after_restart() -> Bench {
    let mut bench = Bench::new(Config::default(), Cursor::default());
    let failures = Failures { count: 3, due: bench.now + HOUR };
    let failed = BTreeMap::from([(0, failures), (1, failures)]);
    bench.input(Input::Open { partition: 0, dispatch: 0, cursor: Cursor::default(), failed });
    bench
}

#[test]
fn a_failure_is_reported_with_its_reason() {
    let (mut bench, _) = Bench::with(&[1], 1, 0);
    assert_eq!(bench.dispatcher.running(0), BTreeMap::from([(0, (A, 1))]));
    let mut effects = Vec::new();
    bench.dispatcher.handle(bench.now, retry_in_an_hour(0), &mut effects);
    let failures = Failures { count: 1, due: bench.now + HOUR };
    assert_eq!(effects, [Effect::Failed { partition: 0, offset: 0, failures, reason: "no card".into() }]);
    assert!(bench.dispatcher.running(0).is_empty());
}

#[test]
fn retry_now_ends_only_backoffs() {
    let (mut bench, _) = Bench::with(&[1, 1, 2], 9, 0);
    bench.input(retry_in_an_hour(0));
    assert_eq!(bench.dispatcher.retry_now(bench.now, 0, ALL), [(0, Failures { count: 1, due: bench.now })]);
    assert_eq!(bench.input(Input::Tick), [deliver(A, &[(0, 2)])]);
    assert_eq!(bench.dispatcher.retry_now(bench.now, 0, ALL), []);
}

#[test]
fn parking_releases_the_key_and_leaves_undelivered_events() {
    let (mut bench, _) = Bench::with(&[1, 1, 2], 9, 0);
    bench.input(retry_in_an_hour(0));
    assert_eq!(bench.dispatcher.park_pending(0, ALL), [(0, 1), (2, 0)]);
    assert_eq!(bench.dispatcher.park_pending(0, ALL), [], "an event is parked once");
    assert_eq!(bench.input(Input::Tick), [deliver(A, &[(1, 1)])]);
    assert_eq!(bench.input(nack(2, Verdict::Park("late".into()))), [], "its consumer cannot park it again");
}

#[test]
fn retries_an_event_that_is_not_read_yet() {
    let mut bench = after_restart();
    assert_eq!(bench.dispatcher.retry_now(bench.now, 0, (1, 1)), [(1, Failures { count: 3, due: bench.now })]);
    bench.input(Input::Join { consumer: A, credit: 1, byte_credit: i64::MAX });
    assert_eq!(bench.events(0, &[1, 2]), [deliver(A, &[(1, 4)])]);
}

#[test]
fn parks_an_event_that_is_not_read_yet() {
    for is_committed in [false, true] {
        let mut bench = after_restart();
        bench.commit(1, 1);
        assert_eq!(bench.dispatcher.park_pending(0, ALL), [(0, 3)], "event 1 was skipped");
        assert_eq!(bench.dispatcher.park_pending(0, ALL), []);
        if is_committed {
            bench.commit(0, 0);
        }
        bench.input(Input::Join { consumer: A, credit: 1, byte_credit: i64::MAX });
        assert_eq!(bench.events(0, &[1, 2, 1]), [deliver(A, &[(2, 1)])]);
        bench.ack(A, 2, 2);
        bench.commit(0, 2);
        bench.input(Input::Credit { consumer: A, events: 9 });
        assert!(!has_deliveries(&bench.wait(HOUR)));
        assert_eq!(bench.dispatcher.tracked_events(), 0);
    }
}
