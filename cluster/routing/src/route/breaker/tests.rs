//! Tests of when a circuit opens, for which calls, and when it closes.

use weft_common::rng;

use super::*;

const SECOND: u64 = 1_000_000;
const SUCCESS: CircuitOutcome = CircuitOutcome::Success { latency_us: 150_000 };
const DEFAULTS: CircuitBreaker = CircuitBreaker { failure_percent: 0, calls_min: 0, open_ms: 0 };

fn call(circuit: &mut Circuit, outcome: CircuitOutcome, now_us: u64) -> Option<CircuitChange> {
    let pass = circuit.admit(&DEFAULTS, CallTraits::default(), now_us).expect("the call is admitted");
    circuit.record(&DEFAULTS, pass, outcome, now_us)
}

fn opened_at_zero() -> Circuit {
    let mut circuit = Circuit::default();
    let change = (0..20).find_map(|_| call(&mut circuit, CircuitOutcome::Failure, 0));
    assert!(matches!(change, Some(CircuitChange::Opened { failures: 20, calls: 20, .. })));
    circuit
}

#[test]
fn opens_if_half_of_enough_recent_calls_fail() {
    use CircuitOutcome::{Failure, Neutral};
    for (calls, is_open) in [
        (&[(19, Failure, 0)][..], false),
        (&[(10, SUCCESS, 0), (10, Failure, 0)], true),
        (&[(11, SUCCESS, 0), (10, Failure, 0)], false),
        (&[(100, Neutral, 0), (19, Failure, 0)], false),
        (&[(19, Failure, 0), (1, Failure, 9)], true),
        (&[(19, Failure, 0), (19, Failure, 10)], false),
        (&[(1_000, SUCCESS, 0), (20, Failure, 13)], true),
    ] {
        let mut circuit = Circuit::default();
        for (count, outcome, second) in calls {
            for _ in 0..*count {
                call(&mut circuit, *outcome, second * SECOND);
            }
        }
        assert_eq!(circuit.is_open(), is_open, "{calls:?}");
    }
}

#[test]
fn the_probe_decides_what_the_next_call_gets() {
    let rejected = Err(Duration::from_secs(5));
    for (outcome, change, next_is_probe) in [
        (SUCCESS, Some(CircuitChange::Closed), Ok(false)),
        (CircuitOutcome::Failure, Some(CircuitChange::ProbeFailed), rejected),
        (CircuitOutcome::Neutral, None, Ok(true)),
    ] {
        let mut circuit = opened_at_zero();
        assert_eq!(circuit.admit(&DEFAULTS, CallTraits::default(), 2 * SECOND), Err(Duration::from_secs(3)));
        let probe = circuit.admit(&DEFAULTS, CallTraits::default(), 5 * SECOND).expect("the open time is over");
        assert!(circuit.admit(&DEFAULTS, CallTraits::default(), 5 * SECOND).is_err(), "one probe at a time");
        assert_eq!(circuit.record(&DEFAULTS, probe, outcome, 6 * SECOND), change);
        assert_eq!(
            circuit.admit(&DEFAULTS, CallTraits::default(), 6 * SECOND).map(|pass| pass.is_probe()),
            next_is_probe
        );
    }
}

#[test]
fn a_hanging_probe_is_replaced_and_its_late_failure_is_ignored() {
    let mut circuit = opened_at_zero();
    let hanging = circuit.admit(&DEFAULTS, CallTraits::default(), 5 * SECOND).expect("the open time is over");
    assert_eq!(call(&mut circuit, SUCCESS, 10 * SECOND), Some(CircuitChange::Closed));
    assert_eq!(circuit.record(&DEFAULTS, hanging, CircuitOutcome::Failure, 11 * SECOND), None);
    assert!(!circuit.is_open());
}

#[test]
fn a_shorter_open_time_applies_to_an_open_circuit() {
    let shorter = CircuitBreaker { open_ms: 100, ..DEFAULTS };
    assert_eq!(opened_at_zero().admit(&shorter, CallTraits::default(), SECOND), Err(Duration::from_millis(100)));
}

#[test]
fn an_open_circuit_admits_only_probes_and_always_recovers() {
    for seed in 0..100_u64 {
        let mut rolls = (0_u64..).map(|step| rng::mix((seed << 32 | step).wrapping_mul(rng::STEP)));
        let mut roll = |bound: u64| rolls.next().expect("the sequence is endless") % bound;
        let mut circuit = Circuit::default();
        let mut in_flight = Vec::new();
        let mut now_us = 0;
        for _ in 0..500 {
            now_us += roll(SECOND / 5);
            let was_open = circuit.is_open();
            if let Ok(pass) = circuit.admit(&DEFAULTS, CallTraits::default(), now_us) {
                assert_eq!(pass.is_probe(), was_open, "seed {seed}");
                assert!(!was_open || circuit.admit(&DEFAULTS, CallTraits::default(), now_us).is_err(), "seed {seed}");
                in_flight.push(pass);
            }
            if !in_flight.is_empty() && roll(4) > 0 {
                let pass = in_flight.swap_remove(roll(in_flight.len() as u64) as usize);
                let outcomes = [SUCCESS, CircuitOutcome::Neutral, CircuitOutcome::Failure, CircuitOutcome::Failure];
                let outcome = outcomes[roll(4) as usize];
                circuit.record(&DEFAULTS, pass, outcome, now_us);
                let may_close = pass.is_probe() && outcome == SUCCESS;
                assert!(!was_open || circuit.is_open() || may_close, "seed {seed}");
            }
        }
        call(&mut circuit, SUCCESS, now_us + 5 * SECOND);
        assert!(!circuit.is_open(), "seed {seed}");
    }
}

fn origin(caller: u64, address: u64, key: u64) -> CallTraits {
    CallTraits { origin: CallOrigin { caller, address, key }, ..CallTraits::default() }
}

/// Makes a call at time 0 if it is admitted.
fn offer(circuit: &mut Circuit, traits: CallTraits, outcome: CircuitOutcome) {
    if let Ok(pass) = circuit.admit(&DEFAULTS, traits, 0) {
        circuit.record(&DEFAULTS, pass, outcome, 0);
    }
}

#[test]
fn opens_only_for_the_party_whose_calls_fail() {
    use CircuitOutcome::{Failure, MissedDeadline};
    type Calls = fn(u64) -> CallTraits;
    let table: [(Calls, CircuitOutcome, Calls); 6] = [
        (|n| origin(1, n, n), Failure, |n| origin(2, n, n)),
        (|n| origin(n, 1, n), Failure, |n| origin(n, 2, n)),
        (|n| origin(n, n, 7), Failure, |n| origin(n, n, n + 8)),
        (|n| CallTraits { subset: 1, ..origin(n, n, n) }, Failure, |n| CallTraits { subset: 2, ..origin(n, n, n) }),
        (
            |_| CallTraits { timeout_us: Some(200_000), ..origin(1, 1, 0) },
            MissedDeadline,
            |n| CallTraits { timeout_us: (n % 2 == 0).then_some(300_000), ..origin(1, 1, 0) },
        ),
        (
            |_| CallTraits { timeout_us: Some(200_000), target: 1, ..origin(1, 1, 0) },
            MissedDeadline,
            |_| CallTraits { timeout_us: Some(200_000), target: 2, ..origin(1, 1, 0) },
        ),
    ];
    for (row, (culprit, outcome, bystander)) in table.into_iter().enumerate() {
        for bystanders_every in [3, 1_000] {
            let mut circuit = Circuit::default();
            for number in 1..100 {
                offer(&mut circuit, culprit(number), outcome);
                if number % bystanders_every == 0 {
                    offer(&mut circuit, bystander(number), SUCCESS);
                }
            }
            assert!(circuit.admit(&DEFAULTS, culprit(100), 0).is_err(), "row {row}");
            assert!((0..100).all(|number| circuit.admit(&DEFAULTS, bystander(number), 0).is_ok()), "row {row}");
        }
    }
}

#[test]
fn a_deadline_below_the_usual_latency_is_no_evidence() {
    let mut circuit = Circuit::default();
    offer(&mut circuit, CallTraits::default(), SUCCESS);
    for _ in 0..100 {
        offer(
            &mut circuit,
            CallTraits { timeout_us: Some(50_000), ..CallTraits::default() },
            CircuitOutcome::MissedDeadline,
        );
    }
    assert!(!circuit.is_open());
}

#[test]
fn an_outage_opens_it_for_all_and_one_failing_client_cannot_keep_it_open() {
    let mut circuit = Circuit::default();
    (1..=20).for_each(|number| offer(&mut circuit, origin(number, number, number), CircuitOutcome::Failure));
    assert!(circuit.admit(&DEFAULTS, origin(99, 99, 99), 0).is_err());

    let mut probe = |caller, outcome, second| {
        let pass = circuit.admit(&DEFAULTS, origin(caller, 0, 0), second * SECOND).ok()?;
        circuit.record(&DEFAULTS, pass, outcome, second * SECOND)
    };
    assert_eq!(probe(1, CircuitOutcome::Failure, 5), Some(CircuitChange::ProbeFailed));
    assert_eq!(probe(1, SUCCESS, 5), None);
    assert_eq!(probe(2, CircuitOutcome::Failure, 5), Some(CircuitChange::ProbeFailed));
    assert_eq!(probe(3, SUCCESS, 5), None, "at most two probes in one open time");
    assert_eq!(probe(1, CircuitOutcome::Failure, 10), Some(CircuitChange::ProbeFailed));
    assert_eq!(probe(2, SUCCESS, 10), Some(CircuitChange::Closed));
}
