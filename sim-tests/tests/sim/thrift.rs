//! Thrift calls under chosen faults, alongside gRPC calls. Every run also checks P8.

use std::time::Duration;

use weft_sim::mix::Activity;
use weft_sim::plan::{Expectation, Fault, Plan};
use weft_sim::run::RunReport;
use weft_sim::workload::thrift::{ABANDONED, CLOSED, LONG_WORK_MS, ONEWAY};

use super::calls::{Call, answered_by, calls};
use super::scenarios::{fault_time, ms, plan, run_checked};

/// Runs a plan with Thrift clients and no idempotent producers. Returns the report and the Thrift calls.
fn run(plan: Plan) -> (RunReport, Vec<Call>) {
    let verdict = run_checked(Plan { thrift: true, producers: 0, ..plan });
    let calls = calls(&verdict).into_iter().filter(|call| call.who == "thrift-caller").collect();
    (verdict, calls)
}

#[test]
fn healthy_cluster_serves_thrift_calls_and_propagates_cancellation() {
    let (_, calls) = run(Plan { storm: ms(10_000), ..Plan::calm(71) });
    // The first calls arrive before the service is registered.
    let mut known = calls.iter().skip_while(|call| !call.answered).peekable();
    assert!(known.peek().is_some());
    let mut answered = 0;
    let mut oneway = 0;
    let mut abandoned = 0;
    for call in known {
        match call.error.as_str() {
            "" => answered += 1,
            ONEWAY => oneway += 1,
            ABANDONED => {
                let cancelled = call.cancelled.expect("the instance sees the cancellation");
                assert!(cancelled < call.ended.expect("an outcome") + ms(300), "{call:?}");
                abandoned += 1;
            }
            _ => panic!("{call:?}"),
        }
        assert_eq!(call.ran.len(), 1, "{call:?}");
        assert!(call.work_ms == LONG_WORK_MS || call.took() < ms(500), "{call:?}");
    }
    assert!(answered > 60 && oneway > 3 && abandoned > 0, "{answered}, {oneway}, {abandoned}");
}

#[test]
fn thrift_calls_continue_after_a_home_node_crash() {
    let faults = vec![(ms(3_000), Fault::Kill { node: 0, away: ms(9_000) })];
    let (verdict, calls) = run(plan(72, ms(13_000), faults));
    let killed = fault_time(&verdict, "Kill").expect("the kill was recorded");
    assert!(answered_by(&calls, "i1", Duration::ZERO, killed) > 5);
    assert!(answered_by(&calls, "i2", killed + ms(300), killed + ms(4_000)) > 5, "the other instance keeps serving");
    assert!(answered_by(&calls, "i1", killed + ms(5_000), killed + ms(9_000)) > 5, "it has found another home");
}

/// The instance's host is down too, so connection attempts are not refused, and a call waits for each to time out.
#[test]
fn flapping_thrift_instance_is_avoided_until_it_recovers() {
    let away = ms(4_000);
    let flap = |at| (ms(at), Fault::Instance { instance: 0, away });
    let (verdict, calls) = run(plan(73, ms(27_000), vec![flap(3_000), flap(9_000)]));
    let killed = fault_time(&verdict, "Instance").expect("the fault was recorded");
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

/// A oneway call's outcome is never reported, so it runs at most once (P8). Most must still run.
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

/// `thrift.call_timeout` substitutes for the deadline that the framed binary protocol cannot carry.
#[test]
fn thrift_call_ends_at_the_listeners_timeout() {
    let (_, calls) = run(Plan { thrift_timeout: ms(100), storm: ms(10_000), ..Plan::calm(75) });
    let late: Vec<&Call> = calls.iter().filter(|call| call.error.starts_with("DEADLINE")).collect();
    assert!(!late.is_empty());
    for call in late {
        assert!(call.took() < ms(200) && call.ran.len() <= 1, "{call:?}");
        assert!(call.ran.is_empty() || call.cancelled.is_some(), "{call:?}");
    }
}

/// The clients assert that all their calls share one server connection.
#[test]
fn a_session_ends_with_its_instance_and_never_moves() {
    let faults = vec![
        (ms(3_000), Fault::Kill { node: 0, away: ms(3_000) }),
        (ms(9_000), Fault::Instance { instance: 0, away: ms(500) }),
        (ms(9_000), Fault::Instance { instance: 1, away: ms(500) }),
    ];
    let (verdict, calls) = run(Plan { thrift_sessions: true, ..plan(76, ms(18_000), faults) });
    let lost = fault_time(&verdict, "Instance").expect("the fault was recorded");
    assert!(calls.iter().any(|call| call.error == CLOSED && call.ended >= Some(lost)), "{calls:#?}");
    let answered = |from, to| answered_by(&calls, "i1", from, to) + answered_by(&calls, "i2", from, to);
    assert!(answered(Duration::ZERO, lost) > 30 && answered(lost + ms(3_000), lost + ms(9_000)) > 20);
}

/// P10's checker requires every oneway call to run, unless its socket was closed before it arrived.
#[test]
fn a_rolling_restart_loses_no_thrift_call_in_either_mode() {
    for thrift_sessions in [false, true] {
        let plan = Plan { storm: ms(30_000), expects: Expectation::NoErrors, ..Plan::calm(77) };
        let (_, calls) = run(Plan { thrift_sessions, ..plan.with_activities([Activity::RestartNodes]) });
        assert!(calls.iter().filter(|call| call.error == ONEWAY).count() > 30);
    }
}

#[test]
fn a_session_continues_after_a_quota_has_rejected_a_oneway_call() {
    let plan = Plan { storm: ms(60_000), thrift_sessions: true, ..Plan::calm(78) };
    let (_, calls) = run(plan.with_activities([Activity::ChangeQuotas]));
    assert!(calls.iter().any(|call| call.error == ONEWAY && call.ran.is_empty()), "no oneway call was rejected");
}
