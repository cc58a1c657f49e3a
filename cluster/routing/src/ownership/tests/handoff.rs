//! The calls of other keys while a slot moves or gets a new epoch.

use std::time::Duration;

use weft_proto::internal::v1::CallArrival;

use super::gate::Home;
use super::*;
use crate::ownership::Admission::{Outdated, Queued, Running};
use crate::ownership::CallEnd::{Finished, Unknown};
use crate::ownership::GateEffect::{Start, Stop};
use crate::ownership::{CallId, SETTLE_TIME, SlotGate};

const HOLD: Duration = Duration::from_millis(500);

/// Returns a home whose slot has begun to move while call 1 runs for key 7.
fn moving() -> Home {
    let mut home = Home::new();
    assert_eq!(home.enter(1, 7), Running);
    assert_eq!(home.change(register(2, 2, 10_000)), []);
    home
}

#[test]
fn a_call_with_an_unknown_end_gets_its_key_a_new_epoch_and_stops_no_other_call() {
    let mut home = Home::new();
    assert_eq!(
        [home.enter(1, 7), home.enter(2, 7), home.enter(3, 8), home.enter(4, 8)],
        [Running, Queued, Running, Queued]
    );
    assert_eq!(home.leave(1, 7, Unknown), []);

    let renewal = home.gate.releasable().pop().expect("the slot needs an epoch");
    assert_eq!((renewal.slots.len(), renewal.renewed.len()), (0, 1));
    assert_eq!(home.change(Command::ReleaseSlots(renewal)), [Start(CallId(2))]);
    let epoch = |call| home.gate.grant(CallId(call), home.registry.route(7)).expect("it is running").epoch;
    assert!(epoch(2) > home.epoch && epoch(3) == home.epoch);

    assert_eq!(home.tick_after(DRAIN_TIMEOUT * 9, true), []);
    assert_eq!(home.leave(3, 8, Unknown), [Start(CallId(4))], "the epoch is already higher than that of the call");
    assert_eq!(home.gate.releasable(), []);
}

#[test]
fn a_moving_slot_admits_a_nested_call_and_is_released_when_idle() {
    for is_deregistered in [false, true] {
        let mut home = moving();
        if is_deregistered {
            assert_eq!(home.change(deregister(1)), []);
        }
        assert_eq!([home.enter(2, 8), home.enter(3, 7)], [Queued, Queued]);
        assert_eq!(home.tick_after(HOLD, true), [Start(CallId(2))]);
        assert_eq!(home.leave(2, 8, Finished), []);
        assert_eq!(home.enter(4, 9), Running);
        assert_eq!(home.leave(4, 9, Finished), []);
        assert_eq!(home.leave(1, 7, Finished), [Stop(CallId(3))]);
        assert_eq!((home.enter(5, 9), home.gate.releasable().len()), (Outdated, 1));
    }
}

#[test]
fn a_frozen_instance_that_is_deregistered_gets_no_more_calls() {
    let mut home = moving();
    home.tick_after(Duration::from_secs(5), true);
    home.change(deregister(1));
    assert_eq!(home.enter(2, 8), Outdated);
}

#[test]
fn overlapping_calls_below_the_drain_timeout_are_never_cancelled() {
    const STEP: Duration = Duration::from_millis(100);
    for (steps_per_call, steps_max) in [(3, 5), (8, 20), (30, 70), (90, 300)] {
        let mut home = moving();
        // A call for a new key arrives in each step. These are the steps in which the running ones end.
        let mut running = vec![(1, 7, steps_per_call)];
        for step in 0.. {
            assert!(step <= steps_max, "calls of {steps_per_call} steps keep the slot");
            let mut effects = home.tick_after(STEP, true);
            for (call, key, _) in running.extract_if(.., |(_, _, end)| *end <= step).collect::<Vec<_>>() {
                effects.extend(home.leave(call, key, Finished));
            }
            if home.enter(100 + step, 100 + step) == Running {
                effects.push(Start(CallId(100 + step)));
            }
            for effect in effects {
                match effect {
                    Start(CallId(call)) => running.push((call, call, step + steps_per_call)),
                    other => {
                        assert!(running.iter().all(|it| other != Stop(CallId(it.0))), "{steps_per_call}: {other:?}")
                    }
                }
            }
            if !home.gate.releasable().is_empty() {
                break;
            }
        }
    }
}

#[test]
fn the_configured_drain_timeout_cancels_only_the_call_that_exceeds_it() {
    let mut home = Home::new();
    let ownership = Some(KeyOwnership { slots: 1, serial: true, drain_timeout_ms: 60_000 });
    home.change(set_balance(Balance::Owned, vec![Policy { ownership, ..Policy::default() }]));
    assert_eq!(home.enter(1, 7), Running);
    home.change(register(2, 2, 10_000));
    assert_eq!(home.tick_after(Duration::from_secs(59), true), []);
    assert_eq!(home.enter(2, 8), Running);
    assert_eq!(home.tick_after(Duration::from_secs(1), true), [Stop(CallId(1))]);
}

#[test]
fn redirected_calls_run_in_the_order_of_their_arrival() {
    let mut home = Home::new();
    home.gate = SlotGate::new(NodeId(1), 1);
    home.renew();
    // Calls 3 and 4 come from one node, and their times in transit would swap them.
    let arrival = |clock, at_us, waited_us| Some(CallArrival { clock, at_us, waited_us });
    let calls = [
        (5, None),
        (4, arrival(1, 9_010, 700)),
        (1, arrival(2, 5, 5_000)),
        (3, arrival(1, 9_000, 600)),
        (2, arrival(1, 7_000, 2_700)),
    ];
    for (call, arrival) in calls {
        assert_eq!(home.gate.enter(home.now, CallId(call), SlotRoute { arrival, ..home.registry.route(7) }), Queued);
    }
    assert_eq!(home.tick_after(SETTLE_TIME, true), [Start(CallId(1))]);
    for call in 1..5 {
        assert_eq!(home.leave(call, 7, Finished), [Start(CallId(call + 1))]);
    }
}
