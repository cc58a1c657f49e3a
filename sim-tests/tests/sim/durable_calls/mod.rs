//! Idempotency keys (P14) and queued calls (P15) under faults. Several clients always have a call in each of its steps, and delays
//! stretch the steps, so that every crash falls between all of them.

mod deployments;
mod limits;
mod service;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures::future::{join, join_all};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::{Instant, sleep, sleep_until};
use weft_sdk::calls::CallState;
use weft_sdk::{DurableCalls, ErrorCode, Policy, RateLimit};
use weft_sim::guarantees::{p14_keyed_calls, p15_queued_calls};
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan, YEAR_MS};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, random, run_scenario, seeds};
use service::{HOUR_MS, SERVICE, Transfer};

/// How long clients begin new calls.
const STORM: Duration = ms(14_000);
/// How long the last calls may then take to end.
const DRAIN: Duration = ms(120_000);
const CLIENTS: u64 = 6;

fn for_an_hour() -> DurableCalls {
    DurableCalls { idempotency_window_ms: HOUR_MS, ..DurableCalls::default() }
}

/// Kills each node, and holds requests back in a paused node, behind a partition and on slow links.
fn faults(seed: u64) -> Plan {
    let faults = vec![
        (ms(200), Fault::Delay { up_to: ms(40), lasts: ms(6_000) }),
        (ms(1_000), Fault::Kill { node: 0, away: ms(700) }),
        (ms(2_500), Fault::Kill { node: 1, away: ms(700) }),
        (ms(4_000), Fault::Kill { node: 2, away: ms(700) }),
        (ms(6_000), Fault::Partition { side: vec![1], clients: false, lasts: ms(3_000) }),
        // Longer than a claim lasts.
        (ms(10_000), Fault::Pause { node: 0, lasts: ms(12_000) }),
    ];
    plan(seed, STORM, faults)
}

fn random_transfer(key: u64, rng: &mut StdRng) -> Transfer {
    Transfer {
        key,
        work_ms: rng.random_range(0..120),
        aborts: rng.random_bool(0.03),
        idempotent: rng.random_bool(0.25),
        ready_at_ms: 0,
    }
}

/// Sends one request, and records it. Returns whether its outcome is final.
async fn request(
    shared: &WorkloadContext,
    next: &Cell<u64>,
    transfer: Transfer,
    node: usize,
    patience: Duration,
) -> bool {
    let request = next.replace(next.get() + 1);
    let Transfer { key, idempotent, .. } = transfer;
    shared.history.add("client", HistoryEvent::KeyedInvoke { request, key, idempotent });
    let run = match service::call(&shared.servers[node % shared.servers.len()], transfer, None, patience).await {
        Ok(Ok(run)) => Some(run),
        Ok(Err(error)) if error.code() == ErrorCode::OutcomeUnknown => None,
        Ok(Err(error)) => {
            assert_eq!(error.retry(), weft_sdk::Retry::Same, "{error:?}");
            return false;
        }
        Err(_) => return false,
    };
    shared.history.add("client", HistoryEvent::KeyedOutcome { request, run });
    true
}

/// Sends every call to two nodes at once, one of them impatiently, and then repeats it until it has had two final outcomes.
async fn keyed_client(shared: WorkloadContext, next: Rc<Cell<u64>>, number: u64, until: Instant) {
    let mut rng = StdRng::seed_from_u64(shared.seed() * 100 + number);
    let mut retries = Vec::new();
    for key in (number..).step_by(CLIENTS as usize).take_while(|_| Instant::now() < until) {
        let transfer = random_transfer(key, &mut rng);
        let node = rng.random_range(0..shared.servers.len());
        let impatient = request(&shared, &next, transfer, node + 1, ms(rng.random_range(10..150)));
        join(request(&shared, &next, transfer, node, ms(600)), impatient).await;
        let shared = shared.clone();
        let next = next.clone();
        retries.push(tokio::task::spawn_local(async move {
            let mut outcomes = 0;
            for node in node + 2.. {
                outcomes += u32::from(request(&shared, &next, transfer, node, ms(7_000)).await);
                if outcomes == 2 {
                    return;
                }
                assert!(Instant::now() < until + DRAIN, "key {key} has no outcome");
                sleep(ms(500)).await;
            }
        }));
        sleep(ms(150)).await;
    }
    for retry in join_all(retries).await {
        retry.expect("every key gets an outcome");
    }
}

async fn keyed_calls(shared: WorkloadContext) -> turmoil::Result {
    service::start(&shared, for_an_hour()).await?;
    service::register(&shared).await;
    shared.phase.send_replace(Phase::Storm);
    let next = Rc::default();
    let until = Instant::now() + STORM;
    join_all((0..CLIENTS).map(|number| keyed_client(shared.clone(), Rc::clone(&next), number, until))).await;

    let entries = shared.history.entries();
    assert_eq!(p14_keyed_calls::check(&entries), [""; 0]);
    let responses = entries.iter().filter(|it| matches!(it.what, HistoryEvent::KeyedOutcome { run: Some(_), .. }));
    assert!(responses.count() > 100, "few calls succeeded");
    Ok(())
}

#[test]
fn keyed_calls_start_at_most_once_through_crashes_and_delays() {
    for seed in seeds([571, 572, 573]) {
        run_scenario(faults(seed), keyed_calls);
    }
}

#[test]
fn keyed_calls_start_at_most_once_through_random_faults_and_clock_jumps() {
    for seed in seeds([574, 575, 576, 577]) {
        let mut plan = random(seed);
        // Shorter than the window, which follows the clocks, and longer than a claim lasts.
        let by_ms = YEAR_MS / (365 * 24 * 60);
        plan.faults.extend([
            (ms(2_000), Fault::Clock { node: 0, by_ms }),
            (ms(5_000), Fault::Clock { node: 1, by_ms: -by_ms }),
        ]);
        run_scenario(plan, keyed_calls);
    }
}

/// Submits the calls of one `weft-key`, each until it is accepted, and cancels some. Returns how many completed.
async fn queue_client(shared: WorkloadContext, order: u64, until: Instant) -> usize {
    let mut rng = StdRng::seed_from_u64(shared.seed() * 100 + order);
    let calls = shared.connect_with_retry(order as usize).await.calls();
    let mut accepted = Vec::new();
    for key in (order..).step_by(CLIENTS as usize).take_while(|_| Instant::now() < until) {
        let transfer = random_transfer(key, &mut rng);
        let id = loop {
            match calls.submit_request(transfer.queued(order)).await {
                Ok(queued) => break queued.id,
                Err(error) => assert_ne!(error.retry(), weft_sdk::Retry::Never, "{error}"),
            }
            sleep(ms(100)).await;
        };
        shared.history.add("client", HistoryEvent::QueuedAccepted { key, order, idempotent: transfer.idempotent });
        if rng.random_bool(0.15) {
            // The final state shows whether it was in time.
            let _ = calls.cancel(&id).await;
        }
        accepted.push((key, id));
        sleep(ms(rng.random_range(0..500))).await;
    }

    let mut completed = 0;
    for (key, id) in accepted {
        let call = loop {
            match calls.get(&id).await {
                Ok(call) if !matches!(call.state(), CallState::Queued | CallState::Running) => break call,
                Ok(call) if Instant::now() > until + DRAIN => break call,
                Ok(_) => {}
                Err(error) => assert_ne!(error.retry(), weft_sdk::Retry::Never, "{error}"),
            }
            sleep(ms(1_000)).await;
        };
        completed += usize::from(call.state() == CallState::Completed);
        let state = format!("{:?}", call.state());
        shared.history.add("client", HistoryEvent::QueuedEnded { key, state, run: service::run_of(&call) });
    }
    completed
}

async fn queued_calls(shared: WorkloadContext) -> turmoil::Result {
    let client = service::start(&shared, for_an_hour()).await?;
    // The limit makes workers return calls to the queue.
    let rate_limits = vec![RateLimit { calls_per_second: 12, caller: String::new() }];
    client.services().set_policy(SERVICE, Policy { rate_limits, ..Policy::default() }, &["rate_limits"]).await?;
    shared.phase.send_replace(Phase::Storm);
    let began = Instant::now();
    let clients = join_all((0..CLIENTS).map(|order| queue_client(shared.clone(), order, began + STORM)));
    let deployment = async {
        sleep_until(began + ms(700)).await;
        service::register(&shared).await;
    };
    let (completed, ()) = join(clients, deployment).await;

    assert_eq!(p15_queued_calls::check(&shared.history.entries()), [""; 0]);
    assert!(completed.iter().sum::<usize>() > 30, "few calls completed: {completed:?}");
    Ok(())
}

#[test]
fn queued_calls_keep_their_order_and_are_not_lost_through_crashes_and_delays() {
    for seed in seeds([581, 582, 583]) {
        run_scenario(faults(seed), queued_calls);
    }
}

#[test]
fn queued_calls_keep_their_order_and_are_not_lost_through_random_faults() {
    for seed in seeds([584, 585, 586, 587]) {
        run_scenario(random(seed), queued_calls);
    }
}

async fn slow_calls(shared: WorkloadContext) -> turmoil::Result {
    let client = service::start(&shared, for_an_hour()).await?;
    service::register(&shared).await;
    shared.phase.send_replace(Phase::Storm);
    // Longer than a claim lasts, and than the queue's ack deadline.
    let slow = |key| Transfer { work_ms: 35_000, ..Transfer::new(key) };
    let queued = client.calls().submit_request(slow(1).queued(0)).await?;
    assert!(service::call(&shared.servers[0], slow(2), None, ms(300)).await.is_err(), "the client gives up");
    sleep(ms(15_000)).await;
    let duplicate = service::call(&shared.servers[1], slow(2), None, ms(9_000)).await?;
    assert_eq!(duplicate.map_err(|error| error.code()), Err(ErrorCode::CallInProgress));
    assert_eq!(client.calls().cancel(&queued.id).await.map_err(|it| it.code()), Err(ErrorCode::FailedPrecondition));

    assert_eq!(client.calls().wait(&queued.id, ms(20_000)).await?.state(), CallState::Completed);
    assert!(service::call(&shared.servers[2], slow(2), None, ms(9_000)).await?.is_ok());
    assert_eq!([1, 2].map(|key| service::runs(&shared, key)), [1, 1]);
    Ok(())
}

#[test]
fn a_slow_call_outlives_its_client_and_its_first_claim() {
    run_scenario(Plan::calm(591), slow_calls);
}
