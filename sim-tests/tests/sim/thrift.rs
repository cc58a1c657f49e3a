//! Thrift calls under chosen faults, beside those of gRPC. That each has one honest outcome is checked in every run (P8).

use std::time::Duration;

use weft_sim::plan::{Fault, Plan};
use weft_sim::run::Verdict;
use weft_sim::workload::thrift::{GIVEN_UP, LONG_WORK_MS, ONEWAY};

use super::calls::{Call, answered_by, calls};
use super::scenarios::{ms, noted, plan, sound};

/// A run with Thrift clients, and their calls. Little else happens.
fn run(plan: Plan) -> (Verdict, Vec<Call>) {
    let verdict = sound(Plan { thrift: true, producers: 0, ..plan });
    let calls = calls(&verdict).into_iter().filter(|call| call.who == "thrift-caller").collect();
    (verdict, calls)
}

#[test]
fn a_calm_cluster_answers_thrift_calls_and_tells_instances_when_nobody_waits() {
    let (_, calls) = run(Plan { storm: ms(10_000), ..Plan::calm(71) });
    // The first come before the service is registered.
    let mut known = calls.iter().skip_while(|call| !call.answered).peekable();
    assert!(known.peek().is_some());
    let mut answered = 0;
    let mut oneway = 0;
    let mut given_up = 0;
    for call in known {
        match call.error.as_str() {
            "" => answered += 1,
            ONEWAY => oneway += 1,
            GIVEN_UP => {
                let cancelled = call.cancelled.expect("its instance is told that nobody waits");
                assert!(cancelled < call.ended.expect("an outcome") + ms(300), "{call:?}");
                given_up += 1;
            }
            _ => panic!("{call:?}"),
        }
        assert_eq!(call.ran.len(), 1, "{call:?}");
        assert!(call.work_ms == LONG_WORK_MS || call.took() < ms(500), "{call:?}");
    }
    assert!(answered > 60 && oneway > 3 && given_up > 0, "{answered}, {oneway}, {given_up}");
}

#[test]
fn thrift_calls_go_on_when_a_home_dies_under_them() {
    let faults = vec![(ms(3_000), Fault::Kill { node: 0, away: ms(9_000) })];
    let (verdict, calls) = run(plan(72, ms(13_000), faults));
    let killed = noted(&verdict, "Kill").expect("the kill was noted");
    assert!(answered_by(&calls, "i1", Duration::ZERO, killed) > 5);
    assert!(answered_by(&calls, "i2", killed + ms(300), killed + ms(4_000)) > 5, "the other one goes on");
    assert!(answered_by(&calls, "i1", killed + ms(5_000), killed + ms(9_000)) > 5, "it has found another home");
}

/// Its host is gone with it: nobody refuses the connections that are tried, and a call waits for each.
#[test]
fn a_thrift_instance_that_flaps_is_left_alone_and_found_again() {
    let away = ms(4_000);
    let flap = |at| (ms(at), Fault::Instance { instance: 0, away });
    let (verdict, calls) = run(plan(73, ms(27_000), vec![flap(3_000), flap(9_000)]));
    let killed = noted(&verdict, "Instance").expect("it was noted");
    let after = killed + ms(2_000);
    let back = killed + away;
    let during: Vec<&Call> = calls.iter().filter(|call| call.invoked > after && call.invoked < back).collect();
    assert!(answered_by(&calls, "i2", after, back) > 15, "{during:#?}");
    assert!(!during.iter().any(|call| call.error.contains("UNREACHABLE")), "{during:#?}");
    // If its failures have ejected it, its share grows during the 10 s of slow start.
    let returned = answered_by(&calls, "i1", killed + ms(11_000), killed + ms(14_000));
    let warm = answered_by(&calls, "i1", killed + ms(21_000), killed + ms(24_000));
    assert!(returned > 0 && warm > 5, "it is called again: {returned} times at first, then {warm} times");
}

/// Nobody is told what became of a oneway call: so it runs once, or not at all (P8), and most run.
#[test]
fn oneway_calls_run_at_most_once_while_their_instances_and_homes_die() {
    let mut faults = Vec::new();
    for turn in 0..12 {
        faults.push((ms(2_000 + 2_000 * turn), Fault::Instance { instance: turn as usize % 2, away: ms(700) }));
        faults.push((ms(3_000 + 2_000 * turn), Fault::Kill { node: turn as usize % 3, away: ms(500) }));
    }
    let (_, calls) = run(plan(74, ms(28_000), faults));
    let oneway: Vec<&Call> = calls.iter().filter(|call| call.error == ONEWAY).collect();
    let ran = oneway.iter().filter(|call| !call.ran.is_empty()).count();
    assert!(oneway.len() > 10 && ran * 2 > oneway.len(), "{ran} of {} ran", oneway.len());
}

/// `thrift.call_timeout` stands for the deadline that framed binary cannot carry.
#[test]
fn a_thrift_call_ends_when_the_doors_timeout_is_over() {
    let (_, calls) = run(Plan { thrift_timeout: ms(100), storm: ms(10_000), ..Plan::calm(75) });
    let late: Vec<&Call> = calls.iter().filter(|call| call.error.starts_with("DEADLINE")).collect();
    assert!(!late.is_empty());
    for call in late {
        assert!(call.took() < ms(200) && call.ran.len() <= 1, "{call:?}");
        assert!(call.ran.is_empty() || call.cancelled.is_some(), "{call:?}");
    }
}
