//! Calls with idempotency keys, and queued calls. Several clients always have a call in each of its steps.

pub mod service;

use std::time::Duration;

use futures::future::{join, join_all};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::{Instant, sleep, timeout};
use weft_sdk::calls::CallState;
use weft_sdk::{DurableCalls, ErrorCode};

use self::service::{HOUR_MS, Transfer};
use super::calls::SLOW_WORK_MS;
use super::{Phase, WorkloadContext, ms};
use crate::history::HistoryEvent;
use crate::mix::Activity;

/// How long the last calls may take to end after the storm.
const DRAIN: Duration = ms(120_000);
/// Clients have numbers below this, and each number has its own keys.
pub const CLIENTS: u64 = 6;

/// Returns a window that outlasts any run.
pub fn for_an_hour() -> DurableCalls {
    DurableCalls { idempotency_window_ms: HOUR_MS, ..DurableCalls::default() }
}

fn random_transfer(shared: &WorkloadContext, key: u64, rng: &mut StdRng) -> Transfer {
    let is_slow = shared.plan.has(Activity::SlowCalls) && rng.random_bool(0.1);
    Transfer {
        key,
        work_ms: rng.random_range(if is_slow { SLOW_WORK_MS } else { 0..120 }),
        aborts: rng.random_bool(0.03),
        idempotent: rng.random_bool(0.25),
        ready_at_ms: 0,
    }
}

/// Sends one request, and records it. Returns whether its outcome is final.
async fn request(shared: &WorkloadContext, transfer: Transfer, node: usize, patience: Duration) -> bool {
    let request = shared.next_id();
    let Transfer { key, idempotent, .. } = transfer;
    shared.history.add("client", HistoryEvent::KeyedInvoke { request, key, idempotent });
    let result = service::call(&shared.servers[node % shared.servers.len()], transfer, None, patience).await;
    if let Ok(Err(error)) = &result
        && !transfer.aborts
        && error.code() != ErrorCode::CallInProgress
    {
        shared.client_error("keyed-caller", format!("key {key}: {:?}: {}", error.code(), error.message));
    }
    let run = match result {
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
pub async fn keyed_client(shared: WorkloadContext, number: u64) {
    let mut rng = StdRng::seed_from_u64(shared.seed() * 100 + number);
    let mut retries = Vec::new();
    for key in (number..).step_by(CLIENTS as usize).take_while(|_| shared.phase() == Phase::Storm) {
        let transfer = random_transfer(&shared, key, &mut rng);
        let node = rng.random_range(0..shared.servers.len());
        let impatient = request(&shared, transfer, node + 1, ms(rng.random_range(10..150)));
        join(request(&shared, transfer, node, ms(600)), impatient).await;
        let context = shared.clone();
        retries.push(tokio::task::spawn_local(async move {
            let mut outcomes = 0;
            // The node repeats an idempotent call that aborts, so its outcome takes several runs.
            let patience = ms(7_000 + if transfer.aborts { 3 * transfer.work_ms } else { 0 });
            for node in node + 2.. {
                outcomes += u32::from(request(&context, transfer, node, patience).await);
                if outcomes == 2 {
                    return;
                }
                sleep(ms(500)).await;
            }
        }));
        shared.pause(150).await;
    }
    for retry in timeout(DRAIN, join_all(retries)).await.expect("every key gets an outcome") {
        retry.expect("a retry does not panic");
    }
}

/// Submits the calls of one `weft-key`, each until it is accepted, and cancels some. Returns how many completed.
pub async fn queue_client(shared: WorkloadContext, order: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(shared.seed() * 100 + order);
    let calls = shared.connect_with_retry(order as usize).await.calls();
    let mut accepted = Vec::new();
    for key in (order..).step_by(CLIENTS as usize).take_while(|_| shared.phase() == Phase::Storm) {
        let transfer = random_transfer(&shared, key, &mut rng);
        let id = loop {
            match calls.submit_request(transfer.queued(order)).await {
                Ok(queued) => break queued.id,
                Err(error) => record_retriable(&shared, &error),
            }
            sleep(ms(100)).await;
        };
        shared.history.add("client", HistoryEvent::QueuedAccepted { key, order, idempotent: transfer.idempotent });
        if rng.random_bool(0.15) {
            // The final state shows whether it was in time.
            let _ = calls.cancel(&id).await;
        }
        accepted.push((transfer, id));
        sleep(ms(rng.random_range(0..500))).await;
    }

    let deadline = Instant::now() + DRAIN;
    let mut completed = 0;
    for (Transfer { key, aborts, .. }, id) in accepted {
        let call = loop {
            match calls.get(&id).await {
                Ok(call) if !matches!(call.state(), CallState::Queued | CallState::Running) => break call,
                Ok(call) if Instant::now() > deadline => break call,
                Ok(_) => {}
                Err(error) => record_retriable(&shared, &error),
            }
            sleep(ms(1_000)).await;
        };
        if !aborts && !matches!(call.state(), CallState::Completed | CallState::Cancelled) {
            shared.client_error("queue-client", format!("{call:?}"));
        }
        completed += usize::from(call.state() == CallState::Completed);
        let state = format!("{:?}", call.state());
        shared.history.add("client", HistoryEvent::QueuedEnded { key, state, run: service::run_of(&call) });
    }
    completed
}

fn record_retriable(shared: &WorkloadContext, error: &weft_sdk::Error) {
    assert_ne!(error.retry(), weft_sdk::Retry::Never, "{error}");
    shared.client_error("queue-client", error);
}
