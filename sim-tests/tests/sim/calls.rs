//! Calls under chosen faults. Every run checks P8; these tests also check latency, cancellation and availability.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::RunReport;
use weft_sim::workload::calls::{LONG_WORK_MS, NOT_SENT};

use super::scenarios::{fault_time, ms, plan, run_checked, seeds};

/// One call, reconstructed from the history. Times are simulated.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Call {
    pub(crate) who: String,
    pub(crate) work_ms: u64,
    timeout_ms: u64,
    pub(crate) invoked: Duration,
    pub(crate) ended: Option<Duration>,
    pub(crate) ran: Vec<(Duration, String)>,
    pub(crate) cancelled: Option<Duration>,
    pub(crate) answered: bool,
    pub(crate) error: String,
}

impl Call {
    pub(crate) fn took(&self) -> Duration {
        self.ended.expect("every call has an outcome") - self.invoked
    }
}

pub(crate) fn calls(verdict: &RunReport) -> Vec<Call> {
    let mut calls: BTreeMap<u64, Call> = BTreeMap::new();
    for entry in &verdict.history {
        let at = Duration::from_micros(entry.at_us);
        let mut end = |call: &u64, answered: bool, error: &str| {
            let call = calls.entry(*call).or_default();
            (call.ended, call.answered, call.error) = (Some(at), answered, error.to_owned());
        };
        match &entry.what {
            HistoryEvent::CallOk { call } => end(call, true, ""),
            HistoryEvent::CallFail { call, error } | HistoryEvent::CallUnknown { call, error } => {
                end(call, false, error)
            }
            HistoryEvent::CallInvoke { call, work_ms, timeout_ms, .. } => {
                let call = calls.entry(*call).or_default();
                call.who.clone_from(&entry.who);
                (call.invoked, call.work_ms, call.timeout_ms) = (at, *work_ms, *timeout_ms);
            }
            HistoryEvent::CallRan { call, instance } => {
                calls.entry(*call).or_default().ran.push((at, instance.clone()))
            }
            HistoryEvent::CallCancelled { call } => calls.entry(*call).or_default().cancelled = Some(at),
            _ => {}
        }
    }
    calls.into_values().collect()
}

/// Counts the successful calls that an instance ran between two times.
pub(crate) fn answered_by(calls: &[Call], instance: &str, from: Duration, to: Duration) -> usize {
    let ran = |call: &&Call| call.ran.iter().any(|(at, name)| name == instance && *at > from && *at < to);
    calls.iter().filter(|call| call.answered).filter(ran).count()
}

/// Runs a plan without idempotent producers, so that calls are the main load.
fn run(plan: Plan) -> RunReport {
    run_checked(Plan { producers: 0, ..plan })
}

#[test]
fn healthy_cluster_serves_calls_and_propagates_cancellation() {
    let calls = calls(&run(Plan::calm(11)));
    let (long, short): (Vec<Call>, Vec<Call>) = calls.into_iter().partition(|call| call.work_ms == LONG_WORK_MS);
    // The first calls arrive before the service is registered.
    let known = short.iter().skip_while(|call| call.error.contains("UnknownService")).collect::<Vec<_>>();
    assert!(known.len() > 40, "{} calls", known.len());
    for call in known {
        assert!(call.answered && call.took() < ms(500), "{call:?}");
    }
    let long: Vec<Call> = long.into_iter().filter(|call| !call.ran.is_empty()).collect();
    assert!(long.iter().any(|call| call.error.contains("Deadline")), "a deadline has passed: {long:?}");
    assert!(long.iter().any(|call| call.error.contains("abandoned")), "a call was abandoned: {long:?}");
    for call in &long {
        assert!(call.took() < ms(400), "its deadline holds over two hops: {call:?}");
        let cancelled = call.cancelled.expect("the instance sees the cancellation");
        assert!(cancelled < call.ended.expect("an outcome") + ms(300), "{call:?}");
    }
}

#[test]
fn instances_are_called_again_while_their_home_node_is_down() {
    // The first instance is registered through the first node.
    let faults = vec![(ms(3_000), Fault::Kill { node: 0, away: ms(9_000) })];
    let verdict = run(plan(12, ms(13_000), faults));
    let killed = fault_time(&verdict, "Kill").expect("the kill was recorded");
    let calls = calls(&verdict);
    assert!(answered_by(&calls, "i1", killed - ms(2_000), killed) > 5);
    assert!(answered_by(&calls, "i2", killed + ms(300), killed + ms(4_000)) > 5, "the other instance keeps serving");
    assert!(answered_by(&calls, "i1", killed + ms(5_000), killed + ms(9_000)) > 5, "it has found another home");
}

#[test]
fn flapping_instance_is_avoided_until_it_recovers() {
    let away = ms(2_000);
    let flap = |at| (ms(at), Fault::Instance { instance: 0, away });
    let verdict = run(plan(13, ms(13_000), vec![flap(2_000), flap(6_000)]));
    let killed = fault_time(&verdict, "Instance").expect("the fault was recorded");
    let calls = calls(&verdict);
    let after = killed + ms(200);
    let back = killed + away;
    assert!(answered_by(&calls, "i2", after, back) > 10);
    let refused = |call: &&Call| call.invoked > after && call.invoked < back && call.error.contains("Unreachable");
    assert_eq!(calls.iter().filter(refused).count(), 0, "calls go to the healthy instance");
    assert!(answered_by(&calls, "i1", killed + ms(9_000), killed + ms(11_000)) > 5, "it is called again");
}

#[test]
fn calls_over_a_cut_link_meet_their_deadline_and_others_succeed() {
    let mut with_deadline = 0;
    let mut answered = 0;
    for seed in seeds([14, 24, 34]) {
        // Clients reach the node, but no node does.
        let faults = vec![(ms(3_000), Fault::Partition { side: vec![0], clients: false, lasts: ms(4_000) })];
        let verdict = run(plan(seed, ms(8_000), faults));
        let calls = calls(&verdict);
        let cut = fault_time(&verdict, "Partition").expect("the fault was recorded");
        let during = |call: &&Call| call.invoked > cut && call.invoked < cut + ms(4_000) && call.timeout_ms > 0;
        for call in calls.iter().filter(during) {
            assert!(call.took() < ms(call.timeout_ms + 200), "the client's node keeps the deadline: {call:?}");
            with_deadline += 1;
        }
        answered += answered_by(&calls, "i2", cut + ms(1_500), cut + ms(4_000));
    }
    assert!(with_deadline > 5, "{with_deadline} calls had a deadline");
    assert!(answered > 5, "{answered} calls were answered by the other instance");
}

/// The node that dies is the home of all instances. Calls wait while the registry's leader assigns new home nodes.
#[test]
fn calls_wait_for_instances_to_get_a_new_home_node() {
    for seed in seeds([15, 16, 18]) {
        let faults = vec![(ms(3_000), Fault::Kill { node: 0, away: ms(2_000) })];
        let verdict = run(Plan { one_home: true, ..plan(seed, ms(8_000), faults) });
        let killed = fault_time(&verdict, "Kill").expect("the fault was recorded");
        let calls = calls(&verdict);
        let after: Vec<&Call> = calls.iter().filter(|call| call.invoked > killed).collect();
        let waited = |call: &Call| call.timeout_ms > 0 && call.took() >= ms(call.timeout_ms);
        let refused =
            |call: &&&Call| (call.error.contains("NoInstance") || call.error.contains("Unreachable")) && !waited(call);
        assert_eq!(after.iter().find(refused), None, "seed {seed}: calls wait, they are not refused");
        let known = |call: &&&Call| !call.error.contains("UnknownService");
        let known = after.iter().filter(known).count();
        let answered = ["i1", "i2"].map(|instance| answered_by(&calls, instance, killed, killed + ms(5_000)));
        assert!(
            known > 40 && answered.iter().all(|count| *count > 5),
            "seed {seed}: {known}, {answered:?}: {after:#?}"
        );
    }
}

/// Each node is restarted gracefully, including the instances' home nodes.
#[test]
fn rolling_restart_fails_no_call() {
    let stop = |node| (ms(3_000 + 5_000 * node as u64), Fault::Stop { node });
    let verdict = run(plan(17, ms(18_000), vec![stop(0), stop(1), stop(2)]));
    let first = fault_time(&verdict, "Stop").expect("it was noted");
    for node in ["n1 ended: stopped", "n2 ended: stopped", "n3 ended: stopped"] {
        assert!(fault_time(&verdict, node).is_some(), "{node}");
    }
    let calls = calls(&verdict);
    let short = |call: &&Call| call.invoked > first && call.work_ms != LONG_WORK_MS;
    // A GOAWAY appears with one of these error texts.
    let not_taken = [NOT_SENT, "NO_ERROR", "not a result of an error"];
    let failed = |call: &&Call| !call.answered && !not_taken.iter().any(|text| call.error.contains(text));
    assert_eq!(calls.iter().filter(short).find(failed), None, "calls in flight and calls to other nodes succeed");
    for instance in ["i1", "i2"] {
        assert!(answered_by(&calls, instance, first, first + ms(15_000)) > 50, "{instance} keeps serving");
    }
}
