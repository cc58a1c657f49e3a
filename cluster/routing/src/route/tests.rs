//! Tests of load balancing and retries.

use proptest::prelude::*;
use weft_proto::v1::{Balance, RetryPolicy};

use super::*;

const FRESH: Candidate = Candidate { open: true, failing: false, weight: 100, in_flight: 0, latency_us: 0, hash: 0 };

fn random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *seed;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn shares(balance: Balance, candidates: &[Candidate], calls: u64) -> Vec<u64> {
    let mut shares = vec![0; candidates.len()];
    let mut seed = 1;
    for turn in 0..calls {
        let chosen = choose(balance, None, candidates.len(), |index| candidates[index], turn, random(&mut seed));
        shares[chosen.expect("there are some")] += 1;
    }
    shares
}

#[test]
fn each_way_of_balancing_gives_its_shares() {
    let closed = Candidate { open: false, ..FRESH };
    let heavy = Candidate { weight: 300, ..FRESH };
    let busy = Candidate { in_flight: 9, latency_us: 1_000, ..FRESH };
    let slow = Candidate { latency_us: 20_000, ..FRESH };
    let quick = Candidate { latency_us: 1_000, ..FRESH };
    let failing = Candidate { failing: true, latency_us: 10, ..FRESH };
    let table: &[(Balance, &[Candidate], &[f64])] = &[
        (Balance::RoundRobin, &[FRESH, FRESH, FRESH, FRESH], &[0.25, 0.25, 0.25, 0.25]),
        (Balance::RoundRobin, &[FRESH, closed], &[1.0, 0.0]),
        (Balance::RoundRobin, &[FRESH, closed, FRESH], &[0.5, 0.0, 0.5]),
        (Balance::Random, &[FRESH, FRESH, FRESH], &[0.33, 0.33, 0.33]),
        (Balance::Random, &[FRESH, closed, FRESH], &[0.5, 0.0, 0.5]),
        (Balance::Weighted, &[FRESH, heavy], &[0.25, 0.75]),
        (Balance::Weighted, &[FRESH, heavy, closed], &[0.25, 0.75, 0.0]),
        (Balance::Weighted, &[closed, closed], &[0.5, 0.5]),
        (Balance::LeastRequest, &[FRESH, FRESH, FRESH], &[0.33, 0.33, 0.33]),
        // The more expensive of two is never chosen. Of three, each is in two of the three pairs.
        (Balance::LeastRequest, &[quick, slow], &[1.0, 0.0]),
        (Balance::LeastRequest, &[quick, busy], &[1.0, 0.0]),
        (Balance::LeastRequest, &[busy, slow], &[1.0, 0.0]),
        (Balance::LeastRequest, &[quick, slow, quick], &[0.5, 0.0, 0.5]),
        (Balance::LeastRequest, &[quick, closed, slow], &[1.0, 0.0, 0.0]),
        // A failing instance never wins a comparison, but can lose one.
        (Balance::LeastRequest, &[busy, failing, busy], &[0.33, 0.33, 0.33]),
        (Balance::LeastRequest, &[quick, Candidate { failing: true, ..slow }], &[1.0, 0.0]),
        // If one latency is unknown, only the calls in flight count.
        (Balance::Unspecified, &[FRESH, busy], &[1.0, 0.0]),
        (Balance::Unspecified, &[closed, closed], &[0.5, 0.5]),
    ];
    for (balance, candidates, wanted) in table {
        let shares = shares(*balance, candidates, 10_000);
        for (share, wanted) in shares.iter().zip(*wanted) {
            let share = *share as f64 / 10_000.0;
            assert!((share - wanted).abs() < 0.03, "{balance:?} {candidates:?}: {shares:?}");
        }
    }
    assert_eq!(choose(Balance::Random, None, 0, |_| FRESH, 0, 0), None);
}

#[test]
fn least_request_spreads_sequential_calls() {
    let latencies = [1_000, 1_300, 9_000].map(|latency_us| Candidate { latency_us, ..FRESH });
    let mut seed = 5;
    let mut calls = [0; 3];
    for turn in 0..3_000 {
        calls[choose(Balance::LeastRequest, None, 3, |index| latencies[index], turn, random(&mut seed))
            .expect("three")] += 1;
    }
    assert!(calls[0] > 1_200 && calls[1] > 1_200, "about as quick: {calls:?}");
    assert_eq!(calls[2], 3_000 / 64 / 3, "a far slower instance gets only probes: {calls:?}");
}

#[test]
fn an_instance_that_was_slow_once_regains_its_share() {
    let mut latencies = [1_000, 1_000, 200_000].map(|sample_us| Latency::default().with(0, sample_us));
    let mut seed = 5;
    let mut calls = [0; 3];
    // Three seconds of 200 calls per second, each of which takes 1 ms.
    for turn in 0..600 {
        let now_us = turn * 5_000;
        let look = |index: usize| Candidate { latency_us: latencies[index].at(now_us), ..FRESH };
        let chosen = choose(Balance::LeastRequest, None, 3, look, turn, random(&mut seed)).expect("three");
        latencies[chosen] = latencies[chosen].with(now_us, 1_000);
        calls[chosen] += u32::from(turn >= 400);
    }
    assert!(calls[2] > 40, "the third second: {calls:?}");
}

#[test]
fn least_request_gives_by_weight_when_all_else_is_equal() {
    // No call ends, so the instance with twice the weight gets twice the calls.
    let mut candidates = [FRESH, Candidate { weight: 200, ..FRESH }];
    let mut seed = 3;
    for turn in 0..300 {
        let look = |index: usize| candidates[index];
        let chosen = choose(Balance::LeastRequest, None, 2, look, turn, random(&mut seed)).expect("there are two");
        candidates[chosen].in_flight += 1;
    }
    assert!((99..=101).contains(&candidates[0].in_flight), "{candidates:?}");
}

/// The instance of each of 20,000 keys, by its hash.
fn places(instances: &[Candidate]) -> Vec<u64> {
    let place = |key: u64| {
        let key = key_hash(&key.to_le_bytes());
        let look = |index: usize| instances[index];
        instances[choose(Balance::Keyed, Some(key), instances.len(), look, key, key).expect("there are some")].hash
    };
    (0..20_000).map(place).collect()
}

#[test]
fn a_key_stays_where_it_is_when_others_come_and_go() {
    let instance = |at: u64| Candidate { hash: key_hash(format!("10.0.0.{at}:80").as_bytes()), ..FRESH };
    for count in [2, 3, 10, 50] {
        let mut instances: Vec<Candidate> = (0..count).map(instance).collect();
        let before = places(&instances);
        instances.reverse();
        assert_eq!(before, places(&instances), "their order does not matter");
        let gone = instances.remove(count as usize / 2).hash;
        let moved = |from: &[u64], to: &[u64]| from.iter().zip(to).filter(|(from, to)| from != to).count();
        let after = places(&instances);
        let left = before.iter().filter(|place| **place == gone).count();
        assert_eq!(moved(&before, &after), left, "only the keys of the one that went have moved");
        assert!(left as f64 / 20_000.0 <= 1.0 / count as f64 + 0.02, "{left} keys of {count} instances have moved");
    }
}

#[test]
fn keys_spread_by_weight_and_avoid_closed_or_busy_instances() {
    let mut instances = [1, 2, 3].map(|weight| Candidate { weight, hash: key_hash(&[weight as u8]), ..FRESH });
    let at = |instances: &[Candidate], place: usize| {
        places(instances).iter().filter(|it| **it == instances[place].hash).count() as f64 / 20_000.0
    };
    for (place, share) in [(0, 1.0 / 6.0), (1, 2.0 / 6.0), (2, 3.0 / 6.0)] {
        assert!((at(&instances, place) - share).abs() < 0.02, "instance {place}: {}", at(&instances, place));
    }
    instances[2].in_flight = 7;
    assert!(at(&instances, 2) > 0.4, "a few calls move no key");
    instances[2].in_flight = 100;
    assert_eq!(at(&instances, 2), 0.0, "it has far more than its share");
    instances[0].in_flight = 100;
    instances[1].in_flight = 100;
    assert!(at(&instances, 2) > 0.4, "all have much to do");
    instances[2].open = false;
    assert_eq!(at(&instances, 2), 0.0);
}

#[test]
fn latency_follows_its_samples_and_fades() {
    let mut latency = Latency::default();
    assert_eq!(latency.at(5), 0);
    latency = latency.with(0, 1_000);
    assert_eq!(latency.at(0), 1_000);
    for step in 1..100 {
        latency = latency.with(step, 5_000);
    }
    assert!((4_900..=5_000).contains(&latency.average_us), "{latency:?}");
    assert_eq!(latency.at(99 + 10_000_000), latency.average_us / 2);
    assert_eq!(latency.at(99 + 25_000_000), latency.average_us / 4 - latency.average_us / 4 / 4);
    let stuck = Latency::default().with(0, 30_000_000);
    assert!(stuck.at(120_000_000) < 10_000, "it was stuck once: that is forgotten in two minutes");
    assert_eq!(stuck.at(u64::MAX), 0);
    assert_eq!(latency.with(60_000_000, 10).average_us, 10, "after a long silence only the new counts");
    assert_eq!(latency.with(60_000_000, 0).average_us, 1, "known is never 0");
}

#[test]
fn the_budget_is_a_share_of_calls_and_a_trickle() {
    let mut budget = Budget::new(20, 10, 0);
    let full = (0..1_000).take_while(|_| budget.take(0, 0)).count();
    assert_eq!(full, 100, "ten seconds of the trickle are saved");
    assert!(budget.take(100, 0), "a tenth of a second is one retry");
    assert!(!budget.take(100, 0));
    let earned = (0..1_000).take_while(|_| budget.take(100, 200)).count();
    assert_eq!(earned, 40, "a fifth of 200 calls");
    let mut shared = Budget::new(20, 10, 0);
    assert_eq!((0..200).filter(|_| shared.take_spare(0, 0)).count(), 50);
    assert_eq!((0..200).filter(|_| shared.take(0, 0)).count(), 50);
    let mut none = Budget::new(0, 0, 0);
    assert!(!none.take(1_000_000, 1_000_000));
    let mut share = Budget::new(10, 0, 0);
    let full = (0..1_000).take_while(|_| share.take(0, 0)).count();
    assert_eq!(full, 10);
}

#[test]
fn only_unsent_or_idempotent_calls_are_retried() {
    let failed = |attempts, not_sent, idempotent, replayable, answered| Failed {
        attempts,
        not_sent,
        idempotent,
        replayable,
        answered,
    };
    let table = [
        (failed(1, true, false, true, false), true, "not sent"),
        (failed(1, false, false, true, false), false, "it may have run"),
        (failed(1, false, true, true, false), true, "it may run twice"),
        (failed(1, false, true, true, true), false, "a byte of the answer is out"),
        (failed(1, true, true, false, false), false, "the body is gone"),
        (failed(3, true, true, true, false), false, "tried often enough"),
    ];
    for (failed, wanted, why) in table {
        assert_eq!(may_retry(failed, 3, || true), wanted, "{why}");
    }
    assert!(!may_retry(failed(1, false, true, true, false), 3, || false), "the budget is spent");
    assert!(may_retry(failed(1, true, true, true, false), 3, || panic!("it costs nothing")));
}

#[test]
fn calls_that_are_not_idempotent_use_only_the_attempt_limit() {
    let policy = RetryPolicy { attempts_max: 5, attempt_timeout_ms: 70, hedge_after_ms: 9, ..RetryPolicy::default() };
    let settings = |policy, idempotent| {
        let plan = RetryPlan::new(policy, idempotent, 3);
        (plan.attempts_max, plan.attempt_timeout_ms(), plan.hedge_after_ms(), plan.repeats_instances())
    };
    assert_eq!(settings(Some(&policy), true), (5, Some(70), Some(9), true));
    assert_eq!(settings(Some(&policy), false), (5, None, None, false));
    assert_eq!(settings(None, true), (3, None, None, false));
}

#[test]
fn backoff_doubles_with_jitter_within_the_deadline() {
    let plan = RetryPlan::new(None, true, 3);
    assert_eq!([1, 2, 3, 5, 100].map(|attempts| plan.backoff_us(attempts, None, 0) / 500), [25, 50, 100, 250, 250]);
    assert_eq!(plan.backoff_us(1, None, 12_500), 25_000);
    assert_eq!(plan.backoff_us(1, Some(8_000), 0), 2_000);
}

#[test]
fn one_failure_is_forgotten_after_two_successes() {
    let rate = FailureRate::default().with(true);
    assert_eq!(
        [rate, rate.with(false), rate.with(false).with(false)].map(FailureRate::is_failing),
        [true, true, false]
    );
    assert_eq!((0..100).fold(rate, |rate, _| rate.with(false)), FailureRate(0));
    let not_found = |every: u32| {
        (1..=30)
            .fold(FailureRate(0), |rate, n| if n % every == 0 { rate.with_client_error() } else { rate.with(false) })
    };
    assert!(not_found(1).is_failing() && !not_found(2).is_failing());
}

#[test]
fn paths_name_a_service_and_a_method() {
    let table = [
        ("/shop.Cart/Get", Some(("shop.Cart", "Get"))),
        ("/Cart/Get", Some(("Cart", "Get"))),
        ("/Get", None),
        ("//Get", None),
        ("/shop.Cart/", None),
        ("/a/b/c", None),
        ("shop.Cart/Get", None),
        ("", None),
        ("*", None),
    ];
    for (path, wanted) in table {
        assert_eq!(method_of(path), wanted, "{path}");
    }
}

proptest! {
    #[test]
    fn an_open_one_is_chosen_while_there_is_one(
        open in prop::collection::vec(any::<bool>(), 1..12),
        balance in 0i32..6,
        key in any::<Option<u64>>(),
        weights in prop::collection::vec(0u32..10_000, 12),
        flights in prop::collection::vec(0u32..1_000_000, 12),
        latencies in prop::collection::vec(any::<u64>(), 12),
        turn in any::<u64>(),
        rng in any::<u64>(),
    ) {
        let balance = Balance::try_from(balance).expect("in range");
        let look = |index: usize| Candidate {
            open: open[index],
            failing: flights[index] % 3 == 0,
            weight: weights[index],
            in_flight: flights[index],
            latency_us: latencies[index],
            hash: latencies[index],
        };
        let chosen = choose(balance, key, open.len(), look, turn, rng).expect("there are some");
        prop_assert!(chosen < open.len());
        prop_assert!(open[chosen] || open.iter().all(|open| !open) || open.len() == 1);
        prop_assert_eq!(Some(chosen), choose(balance, key, open.len(), look, turn, rng), "a pure function");
    }

    #[test]
    fn latency_never_overflows_and_stays_between(samples in prop::collection::vec((any::<u64>(), any::<u64>()), 1..50)) {
        let mut latency = Latency::default();
        let mut least = u64::MAX;
        let mut most = 0;
        for (now, sample) in samples {
            latency = latency.with(now, sample);
            (least, most) = (least.min(sample.max(1)), most.max(sample.max(1)));
            prop_assert!((least..=most).contains(&latency.average_us));
            prop_assert!(latency.at(now) <= latency.average_us);
        }
    }
}
