//! Tests of permits, and of lanes that take turns.

use super::*;

/// Returns the delivered offsets.
fn offsets(effects: &[Effect]) -> Vec<u64> {
    let deliveries = effects.iter().filter_map(|effect| match effect {
        Effect::Deliver { deliveries, .. } => Some(deliveries),
        _ => None,
    });
    deliveries.flatten().map(|delivery| delivery.offset).collect()
}

/// Creates a consumer without credit, and keyless events in these lanes.
fn with_lanes(config: Config, lanes: &[u64]) -> Bench {
    let mut bench = Bench { dispatcher: Dispatcher::new(EPOCH, config, SEED), now: testing::origin(), failed: vec![] };
    bench.input(open(Cursor::default()));
    bench.input(Input::Join { consumer: A, credit: 0, byte_credit: i64::MAX });
    let events = lanes.iter().map(|lane| EventSummary { lane: *lane, ..summaries(&[0])[0] }).collect();
    bench.input(Input::Events { partition: 0, base: 0, events });
    bench
}

fn credit(bench: &mut Bench, events: u64) -> Vec<u64> {
    offsets(&bench.input(Input::Credit { consumer: A, events }))
}

fn fair() -> Config {
    Config { is_fair: true, ..Config::default() }
}

#[test]
fn a_limited_group_delivers_only_with_permits_and_keeps_none() {
    let mut bench = with_lanes(Config { max_concurrent: Some(9), ..Config::default() }, &[0; 5]);
    assert_eq!((credit(&mut bench, 3), bench.dispatcher.wanted_permits()), (vec![], 3));
    assert_eq!(offsets(&bench.input(Input::Permit(2))), [0, 1]);
    assert_eq!(offsets(&bench.input(Input::Permit(9))), [2]);
    assert_eq!(bench.dispatcher.released(), 8, "unused permits do not count against the rate");
    assert_eq!((credit(&mut bench, 9), bench.dispatcher.wanted_permits()), (vec![], 2));
    assert_eq!(offsets(&bench.input(Input::Configure(Config::default()))), [3, 4]);
}

#[test]
fn lanes_take_turns_and_each_runs_concurrently() {
    let mut bench = with_lanes(fair(), &[1, 1, 1, 1, 1, 2, 2, 3]);
    assert_eq!(credit(&mut bench, 7), [0, 5, 7, 1, 6, 2, 3]);
}

#[test]
fn a_lane_that_keeps_failing_does_not_delay_the_others() {
    let mut bench = with_lanes(fair(), &[1, 1, 1]);
    assert_eq!(credit(&mut bench, 3), [0, 1, 2]);
    bench.input(Input::Nack {
        consumer: A,
        ranges: vec![range(0, 2)],
        verdict: Verdict::Retry(Duration::ZERO, "".into()),
    });
    bench.wait(Duration::from_secs(1));
    bench.input(Input::Events { partition: 0, base: 3, events: summaries(&[0]) });
    assert_eq!(credit(&mut bench, 4), [0, 3, 1, 2]);
}

#[test]
fn lanes_take_turns_in_a_partition_at_its_limit() {
    let mut bench = with_lanes(Config { max_in_flight: 1, ..fair() }, &[1, 1, 1, 1]);
    assert_eq!(credit(&mut bench, 9), [0]);
    bench.input(Input::Events { partition: 0, base: 4, events: summaries(&[0]) });
    let next = [0, 1, 4].map(|offset| offsets(&bench.ack(A, offset, offset)));
    assert_eq!(next, [[1], [4], [2]]);
}

#[test]
fn a_fair_group_reads_ahead_only_as_far_as_its_window() {
    let wants_more = |effects: Vec<Effect>| effects.iter().any(|effect| matches!(effect, Effect::WantMore { .. }));
    let mut bench = with_lanes(Config { lookahead_events: 8, ..fair() }, &[1, 1]);
    assert!(wants_more(bench.events(2, &[0, 0])));
    assert!(!wants_more(bench.events(4, &[0; 9])));
    assert!(!wants_more(bench.input(Input::Credit { consumer: A, events: 2 })));
    assert_eq!(bench.dispatcher.tracked_events(), 8);
}

#[test]
fn events_at_a_partitions_limit_keep_their_order_while_there_is_no_credit() {
    let mut bench = with_lanes(Config { max_in_flight: 1, ..Config::default() }, &[0; 4]);
    assert_eq!(credit(&mut bench, 2), [0]);
    assert_eq!(offsets(&bench.ack(A, 0, 0)), [1]);
    bench.ack(A, 1, 1);
    bench.commit(0, 1);
    assert_eq!(credit(&mut bench, 1), [2]);
}
