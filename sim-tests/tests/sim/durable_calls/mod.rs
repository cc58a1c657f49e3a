//! Idempotency keys (P14) and queued calls (P15) under faults. Several clients always have a call in each of its steps, and delays
//! stretch the steps, so that every crash falls between all of them.

mod deployments;
mod limits;
mod upgrade;

use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{Instant, sleep, sleep_until};
use weft_sdk::calls::CallState;
use weft_sdk::{ErrorCode, Policy, RateLimit};
use weft_sim::guarantees::{p14_keyed_calls, p15_queued_calls};
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan, YEAR_MS};
use weft_sim::workload::durable::{CLIENTS, for_an_hour, keyed_client, queue_client, service};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, random, run_scenario, seeds};
use service::{SERVICE, Transfer};

/// How long clients begin new calls.
const STORM: Duration = ms(14_000);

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

async fn keyed_calls(shared: WorkloadContext) -> turmoil::Result {
    service::start(&shared, for_an_hour()).await?;
    service::register(&shared).await;
    shared.begin_storm(STORM);
    join_all((0..CLIENTS).map(|number| keyed_client(shared.clone(), number))).await;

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

async fn queued_calls(shared: WorkloadContext) -> turmoil::Result {
    let client = service::start(&shared, for_an_hour()).await?;
    // The limit makes workers return calls to the queue.
    let rate_limits = vec![RateLimit { calls_per_second: 12, caller: String::new() }];
    client.services().set_policy(SERVICE, Policy { rate_limits, ..Policy::default() }, &["rate_limits"]).await?;
    shared.begin_storm(STORM);
    let began = Instant::now();
    let clients = join_all((0..CLIENTS).map(|order| queue_client(shared.clone(), order)));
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
