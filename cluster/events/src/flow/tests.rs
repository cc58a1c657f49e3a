//! Tests of the formulas against a simulated queue, and of the meter.

use std::collections::BinaryHeap;
use std::time::Duration;

use weft_cluster_base::testing::origin;
use weft_common::rng::SeededRng;

use super::*;
use crate::delivery::{ConsumerId, ProposedRange};

fn near(have: f64, want: f64, tolerance: f64) -> bool {
    (have - want).abs() <= tolerance * want.abs().max(1e-9)
}

#[test]
fn a_single_server_is_the_queue_of_the_textbook() {
    let queue = Queue::new(8.0, 0.1, 1).expect("less arrives than it can handle");
    // Of M/M/1: rho = 0.8, C = rho, T = 1 / (mu - lambda), Lq = rho^2 / (1 - rho); T is distributed exponentially.
    let have = [queue.utilisation(), queue.waiting_probability(), queue.response_s(), queue.waiting()];
    assert!(have.iter().zip([0.8, 0.8, 0.5, 3.2]).all(|(have, want)| near(*have, want, 1e-9)), "{have:?}");
    assert!(near(queue.response_within_s(0.99), 100f64.ln() * 0.5, 1e-9));
}

#[test]
fn several_servers_match_the_erlang_tables() {
    // Erlang C is 0.4444 for 2 erlang on 3 servers, and 0.4494 for 10 on 12. 2 erlang on 2 servers has no steady state.
    for (load, servers, waits) in [(2.0, 3, 0.444_444), (10.0, 12, 0.449_39)] {
        let queue = Queue::new(load, 1.0, servers).expect("a steady state");
        assert!(near(queue.waiting_probability(), waits, 1e-4), "{queue:?}");
    }
    assert_eq!(Queue::new(2.0, 1.0, 2), None);
    assert_eq!(Queue::new(1.0, 1.0, 0), None);
    // No number of servers overflows.
    assert!(Queue::new(9_000.0, 1.0, 10_000).is_some_and(|queue| queue.waiting_probability() < 1e-9));
}

#[test]
fn the_fewest_servers_are_found() {
    let servers = Queue::servers_for(100.0, 0.1, 0.99, 0.6).expect("there are enough");
    let p99 = |servers| Queue::new(100.0, 0.1, servers).map_or(f64::INFINITY, |queue| queue.response_within_s(0.99));
    assert!(p99(servers) <= 0.6 && p99(servers - 1) > 0.6, "{servers}");
    // The service alone has its 99th percentile at 0.46 s.
    assert_eq!(Queue::servers_for(100.0, 0.1, 0.99, 0.4), None);
    assert_eq!(Queue::servers_for(0.0, 0.1, 0.99, 1.0), Some(1));
}

/// Simulates `events` events, and returns the mean wait, the mean response time and its 99th percentile.
fn simulated(arrivals_per_s: f64, service_s: f64, servers: usize, events: usize) -> [f64; 3] {
    let mut rng = SeededRng::new(17);
    let mut exponential = |mean: f64| -mean * (1.0 - rng.roll()).ln();
    // When each server is free, in whole nanoseconds, the earliest first.
    let mut free: BinaryHeap<_> = (0..servers).map(|_| std::cmp::Reverse(0u64)).collect();
    let mut now = 0.0;
    let mut waited = 0.0;
    let mut responses = Vec::with_capacity(events);
    for _ in 0..events {
        now += exponential(1.0 / arrivals_per_s);
        let std::cmp::Reverse(at) = free.pop().expect("there are servers");
        let begins = f64::max(now, at as f64 / 1e9);
        let ends = begins + exponential(service_s);
        free.push(std::cmp::Reverse((ends * 1e9) as u64));
        waited += begins - now;
        responses.push(ends - now);
    }
    responses.sort_by(f64::total_cmp);
    let mean = responses.iter().sum::<f64>() / events as f64;
    [waited / events as f64, mean, responses[events * 99 / 100]]
}

#[test]
fn a_simulated_queue_matches_the_formulas() {
    for (arrivals_per_s, service_s, servers) in [(7.0, 0.1, 1), (24.0, 0.1, 3), (90.0, 0.1, 10), (10.0, 0.1, 2)] {
        let queue = Queue::new(arrivals_per_s, service_s, servers).expect("a steady state");
        let have = simulated(arrivals_per_s, service_s, servers as usize, 300_000);
        let want = [queue.wait_s(), queue.response_s(), queue.response_within_s(0.99)];
        assert!(have.iter().zip(want).all(|(have, want)| near(*have, want, 0.05)), "{queue:?}: {have:?}, not {want:?}");
    }
}

#[test]
fn the_lifecycle_outcome_follows_from_its_transitions() {
    // Half of the deliveries fail, a fifth of the failures are parked, and a tenth of the waits expire.
    let journey = Lifecycle { transport_s: 1.0, wait_s: 2.0, work_s: 3.0, expires: 0.1, returns: 0.4, parks: 0.1 };
    let way = journey.outcome().expect("it has an end");
    // Visits to `handled`: h = 0.9 (1 + 0.4 h).
    let handled = 0.9 / (1.0 - 0.36);
    let waits = 1.0 + 0.4 * handled;
    let have = [way.consumed, way.parked, way.expired, way.deliveries, way.time_s];
    let want = [0.5 * handled, 0.1 * handled, 0.1 * waits, handled, 1.0 + 2.0 * waits + 3.0 * handled];
    assert!(have.iter().zip(want).all(|(have, want)| near(*have, want, 1e-9)), "{have:?}, not {want:?}");
    assert!(near(way.consumed + way.parked + way.expired, 1.0, 1e-9));
    assert_eq!(Lifecycle { returns: 1.0, ..Lifecycle::default() }.outcome(), None);
}

fn acked(first: u64, last: u64) -> [ProposedRange; 1] {
    [ProposedRange { partition: 0, first, last }]
}

#[test]
fn work_time_excludes_queueing_at_the_consumer() {
    let begin = origin();
    let at = |ms| begin + Duration::from_millis(ms);
    let ms = Duration::from_millis;
    let mut meter = Meter::new(begin);
    let consumer = ConsumerId(1);
    meter.seen(at(1), 0, 7, 0);
    meter.seen(at(10), 0, 10, 1);
    for offset in 0..3 {
        meter.delivered(at(10), 0, offset, ms(5), Some(ms(2)));
    }
    meter.acked(at(20), consumer, &acked(0, 0));
    // Each took 10 ms of work, although both were delivered at 10 ms.
    assert_eq!(meter.acked(at(40), consumer, &acked(1, 2)), [Timed { response: ms(35), work: ms(10) }; 2]);
    let (counts, over, out) = meter.read(at(50), 0);
    let expected = Counts {
        stored: 3,
        arrived: 3,
        transport: ms(6),
        consumed: 3,
        timed: 3,
        response: ms(15 + 35 + 35),
        worked: ms(30),
        ..Counts::default()
    };
    assert_eq!((counts, over, out), (expected, ms(50), 1));
    let journey = Lifecycle::of(&counts).expect("events were consumed");
    assert!(near(journey.work_s, 0.01, 1e-9) && near(journey.transport_s, 0.002, 1e-9), "{journey:?}");
    assert_eq!(Lifecycle::of(&Counts::default()), None);
}

#[test]
fn old_periods_are_dropped() {
    let begin = origin();
    let mut meter = Meter::new(begin);
    meter.delivered(begin, 3, 7, Duration::ZERO, None);
    meter.returned(begin, 3, 7);
    meter.expired(begin, 3);
    let after = |periods: u32| begin + PERIOD * periods;
    let (counts, over, _) = meter.read(after(1), 3);
    assert_eq!((counts.returned, counts.expired, over), (1, 1, PERIOD));
    let (counts, over, _) = meter.read(after(2), 3);
    assert_eq!((counts, over), (Counts::default(), PERIOD));
    meter.skipped(after(2), 3, 5);
    assert_eq!(meter.read(after(9), 3), (Counts::default(), Duration::ZERO, 0));
}

#[test]
fn of_many_events_some_are_timed() {
    let begin = origin();
    let mut meter = Meter::new(begin);
    for offset in 0..3_200 {
        meter.delivered(begin, 0, offset, Duration::ZERO, Some(Duration::ZERO));
    }
    meter.acked(begin + Duration::from_secs(3), ConsumerId(1), &acked(0, 3_199));
    let (counts, ..) = meter.read(begin, 0);
    // The first 1,000, and every 16th of the others.
    assert_eq!((counts.consumed, counts.timed), (3_200, 1_137));
    assert!(near(counts.worked.as_secs_f64() / 1_137.0, 3.0 / 3_200.0, 1e-3), "{counts:?}");
}

#[test]
fn a_report_adds_partitions_up_and_predicts() {
    let counts = Counts {
        stored: 600,
        arrived: 300,
        transport: Duration::from_secs(3),
        consumed: 300,
        timed: 300,
        response: Duration::from_secs(45),
        worked: Duration::from_secs(30),
        skipped: 300,
        ..Counts::default()
    };
    // Half of the stored events pass the filter: 20 per second over two partitions, at 0.1 s each, for three consumers.
    let partition = counts.to_proto(Duration::from_secs(30), 2);
    let flow = report("billing", &[vec![partition; 2]], 9, 3, 600);
    let queue = Queue::new(20.0, 0.1, 3).expect("a steady state");
    let have =
        [flow.arrivals_per_s, flow.consumed_per_s, flow.service_ms, flow.utilisation, flow.wait_ms, flow.response_ms];
    assert!(have.iter().zip([20.0, 20.0, 100.0, 2.0 / 3.0, 50.0, 150.0]).all(|(have, want)| near(*have, want, 1e-6)));
    assert_eq!((flow.in_flight, flow.waiting, flow.over_ms), (4, 5, 30_000));
    assert!(flow.predicted.is_some_and(|predicted| near(predicted.wait_ms, queue.wait_s() * 1e3, 1e-6)));
    assert_eq!(flow.consumers_needed, Queue::servers_for(20.0, 0.1, 0.99, 0.6));
    assert!(flow.way.is_some_and(|way| near(way.consumed, 1.0, 1e-9) && near(way.time_ms, 160.0, 1e-6)));
    // On two shards, each consumer is busy for a third of the time for each of them: for 5/9 in all.
    let apart = report("billing", &[vec![partition], vec![partition]], 9, 3, 600);
    assert!(near(apart.service_ms, 5e3 / 9.0 * 3.0 / 20.0, 1e-6), "{apart:?}");
    // One consumer that is never idle needs as long as it takes for each: 1 / 20 s.
    let full = report("billing", &[vec![partition], vec![partition]], 9, 1, 600);
    assert!(near(full.service_ms, 50.0, 1e-6) && near(full.utilisation, 1.0, 1e-6), "{full:?}");
    let idle = report("billing", &[], 9, 0, 600);
    assert_eq!((idle.waiting, idle.predicted, idle.consumers_needed, idle.way), (9, None, None, None));
}

#[test]
fn the_service_time_follows_from_the_response_time() {
    for (arrivals_per_s, service_s, servers) in [(50.0, 0.01, 1), (390.0, 0.01, 4), (0.0, 2.0, 3)] {
        let response_s = Queue::new(arrivals_per_s, service_s, servers).expect("steady").response_s();
        let found = Queue::responding_in(arrivals_per_s, response_s, servers).expect("steady").service_s();
        assert!((found / service_s - 1.0).abs() < 1e-9, "{found} for {service_s}");
    }
    for (response_s, servers) in [(0.0, 1), (f64::NAN, 1), (1.0, 0)] {
        assert_eq!(Queue::responding_in(1.0, response_s, servers), None, "{response_s}, {servers}");
    }
}
