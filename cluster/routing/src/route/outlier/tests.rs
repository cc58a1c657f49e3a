//! Tests of ejection, probes and slow start.

use proptest::prelude::*;
use weft_common::rng;

use super::*;

const FIRST: InstanceId = InstanceId(0);

/// A detector with the counters that a node keeps for it.
struct Pool {
    detector: OutlierDetector,
    settings: OutlierSettings,
    successes: Vec<u64>,
    now_us: u64,
}

impl Pool {
    fn new(size: usize, policy: OutlierDetection) -> Pool {
        let settings = OutlierSettings::new(Some(&policy), true);
        Pool { detector: OutlierDetector::default(), settings, successes: vec![0; size], now_us: 1 }
    }

    /// Fails a call of a client that uses only this instance.
    fn fail(&mut self, index: usize, missed_deadline: bool) -> Option<EjectionChange> {
        self.fail_for(CallOrigin { caller: index as u64, ..CallOrigin::default() }, index, missed_deadline)
    }

    fn fail_for(&mut self, origin: CallOrigin, index: usize, is_inconclusive: bool) -> Option<EjectionChange> {
        let earlier_successes = std::mem::take(&mut self.successes[index]);
        let failure =
            InstanceFailure { instance: InstanceId(index as u64), earlier_successes, is_inconclusive, origin };
        self.detector.record_failure(&self.settings, self.successes.len(), failure, self.now_us)
    }

    fn fail_times(&mut self, index: usize, times: usize) -> Vec<EjectionChange> {
        (0..times).filter_map(|_| self.fail(index, false)).collect()
    }

    fn next_second(&mut self) -> Vec<EjectionChange> {
        self.now_us += SECOND_US;
        let pool: Vec<_> = (0..).map(InstanceId).zip(self.successes.iter_mut().map(std::mem::take)).collect();
        self.detector.evaluate(&self.settings, &pool, self.now_us)
    }

    /// Waits for the first instance's probe, and ends it.
    fn probe(&mut self, outcome: Outcome) -> Option<EjectionChange> {
        self.now_us = self.detector.probe_at_us(FIRST).expect("ejected");
        assert!(!self.detector.start_probe(FIRST, self.now_us - 1));
        assert!(self.detector.start_probe(FIRST, self.now_us));
        assert!(!self.detector.start_probe(FIRST, self.now_us), "one probe at a time");
        self.detector.finish_probe(&self.settings, FIRST, outcome, self.now_us)
    }

    /// Returns the second in which an instance is first ejected, with `calls` per instance and second.
    fn first_ejection(&mut self, percents: &[u64], calls: u64, missed_deadline: bool, seed: u64) -> Option<(u64, u64)> {
        let mut rolls = (0..).map(|step: u64| rng::mix(seed.wrapping_add(step.wrapping_mul(rng::STEP))) % 100);
        (1..=60).find_map(|second| {
            let mut changes = Vec::new();
            for (index, percent) in percents.iter().enumerate() {
                for roll in rolls.by_ref().take(calls as usize) {
                    match roll < *percent {
                        true => changes.extend(self.fail(index, missed_deadline)),
                        false => self.successes[index] += 1,
                    }
                }
            }
            changes.extend(self.next_second());
            changes.first().map(|change| (second, change.instance.0))
        })
    }
}

fn seconds(change: Option<EjectionChange>) -> Option<u64> {
    change?.ejected_for_us.map(|duration_us| duration_us / SECOND_US)
}

#[test]
fn five_consecutive_failures_eject() {
    let mut pool = Pool::new(3, OutlierDetection::default());
    assert_eq!(pool.fail_times(0, 4), []);
    pool.successes[0] += 1;
    assert_eq!(pool.fail_times(0, 4), [], "a success resets the count");
    let reason = EjectionReason::ConsecutiveFailures(5);
    assert_eq!(pool.fail_times(0, 9), [EjectionChange { instance: FIRST, ejected_for_us: Some(SECOND_US), reason }]);
}

#[test]
fn ejections_double_up_to_a_minute_and_are_forgiven() {
    let mut pool = Pool::new(3, OutlierDetection::default());
    pool.fail_times(0, 5);
    assert_eq!(pool.probe(Outcome::Neutral), None);
    let durations: Vec<_> = (0..8).filter_map(|_| seconds(pool.probe(Outcome::Failure))).collect();
    assert_eq!(durations, [2, 4, 8, 16, 32, 60, 60, 60]);
    for (healthy_seconds, expected) in [(0, 60), (90, 16), (600, 1)] {
        assert_eq!(pool.probe(Outcome::Success).map(|change| change.reason), Some(EjectionReason::ProbeSucceeded));
        pool.now_us += healthy_seconds * SECOND_US;
        assert_eq!(seconds(pool.fail_times(0, 5).pop()), Some(expected));
    }
}

#[test]
fn probes_that_never_end_do_not_block_readmission() {
    let mut pool = Pool::new(2, OutlierDetection::default());
    pool.fail_times(0, 5);
    pool.next_second();
    assert!(pool.detector.start_probe(FIRST, pool.now_us));
    pool.now_us += PROBE_TIMEOUT_US;
    assert!(pool.detector.start_probe(FIRST, pool.now_us), "the first probe hangs");
    pool.detector.probe_responded(FIRST, pool.now_us);
    assert_eq!(pool.next_second()[0].reason, EjectionReason::ProbeSucceeded, "the second one streams");
}

#[test]
fn ejects_at_most_the_allowed_share_and_never_the_last() {
    for (size, ejected_percent_max, expected) in [(1, 0, 0), (2, 0, 1), (3, 0, 1), (4, 0, 2), (4, 100, 3), (9, 10, 0)] {
        let mut pool = Pool::new(size, OutlierDetection { ejected_percent_max, ..OutlierDetection::default() });
        let ejected: usize = (0..size).map(|index| pool.fail_times(index, 10).len()).sum();
        assert_eq!(ejected, expected, "{size} instances, {ejected_percent_max}%");
    }
    let mut disabled = Pool::new(3, OutlierDetection { disabled: true, ..OutlierDetection::default() });
    assert_eq!(disabled.first_ejection(&[100, 0, 0], 10, false, 1), None);
}

#[test]
fn readmits_when_the_pool_shrinks() {
    for (ejected, reason) in [(0, EjectionReason::OverLimit), (1, EjectionReason::LeftPool)] {
        let mut pool = Pool::new(2, OutlierDetection::default());
        pool.fail_times(ejected, 5);
        pool.successes.pop();
        let instance = InstanceId(ejected as u64);
        assert_eq!(pool.next_second(), [EjectionChange { instance, ejected_for_us: None, reason }]);
    }
}

#[test]
fn failure_rates_eject_only_outliers() {
    let by_rate = OutlierDetection { consecutive_failures: u32::MAX, ..OutlierDetection::default() };
    for seed in (0..20).map(rng::mix) {
        for (percents, calls) in [(&[50, 0, 0][..], 5), (&[50, 0], 10), (&[50, 5, 5], 1_000), (&[100, 0, 0], 1)] {
            let mut pool = Pool::new(percents.len(), by_rate);
            assert_eq!(pool.first_ejection(&[0; 3][..percents.len()], calls, false, seed), None);
            let ejection = pool.first_ejection(percents, calls, false, seed);
            assert!(matches!(ejection, Some((..=10, 0))), "{percents:?} at {calls}/s: {ejection:?}");
        }
        for (percents, calls) in [([30, 30, 30], 10), ([100, 100, 100], 10), ([10, 0, 0], 300)] {
            assert_eq!(Pool::new(3, by_rate).first_ejection(&percents, calls, false, seed), None, "{percents:?}");
        }
    }
}

#[test]
fn missed_deadlines_eject_only_if_peers_meet_them() {
    let run = |percents: &[u64]| Pool::new(3, OutlierDetection::default()).first_ejection(percents, 20, true, 7);
    assert_eq!(run(&[100, 100, 100]), None);
    assert_eq!(run(&[70, 70, 70]), None);
    assert_eq!(run(&[0, 100, 0]), Some((1, 1)));
}

#[test]
fn a_client_that_fails_at_every_instance_ejects_none() {
    let client = |key| CallOrigin { caller: 7, address: 7, key };
    let mut pool = Pool::new(4, OutlierDetection::default());
    for call in 0..100 {
        assert_eq!(pool.fail_for(client(1), call % 4, false), None);
        pool.detector.record_success(FIRST, client(2));
    }
    assert_eq!(pool.next_second(), []);
    assert!(pool.detector.fails_alone(client(1)) && !pool.detector.fails_alone(client(2)));

    pool.detector.record_success(FIRST, client(1));
    assert!((0..5).any(|_| pool.fail_for(client(1), 2, false).is_some()), "its failures at one instance count again");
}

#[test]
fn a_client_that_reaches_only_broken_instances_ejects_them() {
    let client = |caller| CallOrigin { caller, ..CallOrigin::default() };
    let mut pool = Pool::new(4, OutlierDetection::default());
    for call in 0..10 {
        pool.fail_for(client(1), call % 2, false);
        pool.detector.record_success(InstanceId(3), client(2));
    }
    assert_eq!(pool.detector.ejected().count(), 2);
}

#[test]
fn a_split_with_a_fallback_can_lose_a_whole_subset() {
    for (ejected_percent_max, expected) in [(0, 3), (50, 2)] {
        let policy = OutlierDetection { ejected_percent_max, ..OutlierDetection::default() };
        let mut pool = Pool::new(4, policy);
        pool.settings = pool.settings.with_expendable(Some(&policy), 3);
        assert_eq!((0..4).map(|index| pool.fail_times(index, 5).len()).sum::<usize>(), expected);
    }
}

#[test]
fn slow_start_grows_from_a_tenth() {
    let admitted = |seconds: u64| (0..100).filter(|roll| slow_start_admits(5, 5 + seconds * SECOND_US, *roll)).count();
    assert_eq!([0, 5, 10, 1_000].map(admitted), [10, 55, 100, 100]);
}

proptest! {
    /// The model is the set of instances that the reported changes leave ejected.
    #[test]
    fn changes_describe_the_state_within_its_limits(
        ejected_percent_max in 0u32..=100,
        steps in prop::collection::vec((0u8..8, 0usize..6), 0..200),
    ) {
        let policy = OutlierDetection { consecutive_failures: 2, ejected_percent_max, ..OutlierDetection::default() };
        let mut pool = Pool::new(5, policy);
        let mut model = std::collections::BTreeSet::new();
        for (action, argument) in steps {
            let index = argument % pool.successes.len();
            let instance = InstanceId(index as u64);
            let mut changes = Vec::new();
            match action {
                0..=3 => changes.extend(pool.fail(index, action == 0)),
                4 => pool.successes[index] += 10,
                5 if pool.detector.start_probe(instance, pool.now_us) => {
                    let outcome = [Outcome::Success, Outcome::Failure, Outcome::Neutral][pool.now_us as usize % 3];
                    changes.extend(pool.detector.finish_probe(&pool.settings, instance, outcome, pool.now_us));
                }
                6 => {
                    pool.successes.resize(argument + 1, 0);
                    changes = pool.next_second();
                }
                _ => changes = pool.next_second(),
            }
            for change in changes {
                match change.ejected_for_us {
                    Some(duration_us) => {
                        prop_assert!((SECOND_US..=60 * SECOND_US).contains(&duration_us));
                        prop_assert_eq!(model.insert(change.instance), change.reason != EjectionReason::ProbeFailed);
                    }
                    None => prop_assert!(model.remove(&change.instance)),
                }
            }
            prop_assert!(pool.detector.ejected().eq(model.iter().copied()));
            prop_assert!(model.len() < pool.successes.len());
            prop_assert!(model.len() * 100 <= pool.successes.len() * pool.settings.ejected_percent_max);
        }
    }
}
