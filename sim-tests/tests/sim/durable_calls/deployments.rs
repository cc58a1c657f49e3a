//! Durable calls in ordinary operation: starting instances, busy services and changed settings.

use anyhow::Result;
use futures::future::join_all;
use tokio::time::sleep;
use weft_proto::v1::{Balance, ConcurrencyLimit, HeaderRoute, KeyOwnership, Subset};
use weft_sdk::calls::{CallState, SubmitCallRequest};
use weft_sdk::{Client, ConfigureServiceRequest, DurableCalls, ErrorCode, Policy};
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use super::for_an_hour;
use super::service::{self, SERVICE, Transfer};
use crate::scenarios::{ms, run_scenario};

async fn start(shared: &WorkloadContext) -> Result<Client> {
    let client = service::start(shared, for_an_hour()).await?;
    service::register(shared).await;
    shared.phase.send_replace(Phase::Storm);
    Ok(client)
}

async fn submit(client: &Client, requests: impl IntoIterator<Item = SubmitCallRequest>) -> Result<Vec<String>> {
    let calls = client.calls();
    let accepted = join_all(requests.into_iter().map(|request| calls.submit_request(request))).await;
    accepted.into_iter().map(|call| Ok(call?.id)).collect()
}

async fn expect_state(client: &Client, ids: &[String], state: CallState) -> Result<()> {
    for id in ids {
        let call = client.calls().wait(id, ms(40_000)).await?;
        assert_eq!(call.state(), state, "{call:?}");
    }
    Ok(())
}

async fn is_reported(client: &Client, reason: &str) -> Result<bool> {
    let status = client.cluster().status().await?;
    assert!(status.healthy, "{status:?}");
    Ok(status.blocked_queues.iter().any(|queue| queue.contains(reason)))
}

async fn declined_calls(shared: WorkloadContext) -> turmoil::Result {
    // More than the consumer holds at a time.
    const CALLS: u64 = 140;
    let client = start(&shared).await?;
    let ready_at_ms = turmoil::elapsed().as_millis() as u64 + 30_000;
    let declined = |key: u64| Transfer { ready_at_ms, idempotent: key.is_multiple_of(2), ..Transfer::new(key) };
    assert!(service::call(&shared.servers[0], declined(901), None, ms(9_000)).await?.is_err());
    let mut waiting = submit(&client, (0..CALLS).map(|key| declined(key).queued(key))).await?;
    waiting.extend(submit(&client, [Transfer::new(CALLS).queued(0)]).await?);

    let other = submit(&client, [Transfer::new(900).queued(900)]).await?;
    expect_state(&client, &other, CallState::Completed).await?;
    sleep(ms(14_000)).await;
    assert!(is_reported(&client, "status 14").await?);
    assert_eq!(service::runs(&shared, CALLS), 0, "a call waits for the earlier one of its key");

    expect_state(&client, &waiting, CallState::Completed).await?;
    assert!(service::call(&shared.servers[1], declined(901), None, ms(9_000)).await?.is_ok());
    assert!((0..=CALLS).chain([901]).all(|key| service::runs(&shared, key) == 1));
    Ok(())
}

#[test]
fn declined_calls_use_no_key_and_block_only_their_own_order() {
    run_scenario(Plan::calm(601), declined_calls);
}

async fn awaited_calls(shared: WorkloadContext) -> turmoil::Result {
    let client = start(&shared).await?;
    let mut overheads = Vec::new();
    for key in 0..9 {
        let work_ms = 2_000 + 130 * key;
        let ids = submit(&client, [Transfer { work_ms, ..Transfer::new(key) }.queued(key)]).await?;
        let submitted_at = tokio::time::Instant::now();
        expect_state(&client, &ids, CallState::Completed).await?;
        overheads.push(submitted_at.elapsed().saturating_sub(ms(work_ms)));
    }
    // The first call also starts the queue's consumer.
    assert!(overheads[1..].iter().all(|overhead| *overhead < ms(150)), "{overheads:?}");
    Ok(())
}

#[test]
fn a_client_learns_at_once_that_its_call_has_ended() {
    run_scenario(Plan::calm(607), awaited_calls);
}

async fn empty_subset(shared: WorkloadContext) -> turmoil::Result {
    let client = start(&shared).await?;
    let subset = Some(Subset { metadata: [("version".into(), "v2".into())].into() });
    let mut settings = ConfigureServiceRequest { allow_empty_subsets: true, ..service::settings(for_an_hour()) };
    settings.policies[0].header_routes = vec![HeaderRoute { header: "x-canary".into(), value: String::new(), subset }];
    client.services().update(settings).await?;
    sleep(ms(500)).await;

    let canary = |key| SubmitCallRequest {
        headers: [("x-canary".into(), "yes".into())].into(),
        ..Transfer::new(key).queued(key)
    };
    let waiting = submit(&client, (0..140).map(canary)).await?;
    let other = submit(&client, [Transfer::new(900).queued(900)]).await?;
    assert_eq!(client.calls().wait(&other[0], ms(3_000)).await?.state(), CallState::Completed);
    assert_eq!(service::runs(&shared, 0), 0);

    client.services().update(service::settings(for_an_hour())).await?;
    expect_state(&client, &waiting, CallState::Completed).await?;
    Ok(())
}

#[test]
fn calls_for_an_empty_subset_block_no_others() {
    run_scenario(Plan::calm(606), empty_subset);
}

async fn busy_service(shared: WorkloadContext) -> turmoil::Result {
    let client = start(&shared).await?;
    let concurrency = Some(ConcurrencyLimit { concurrent_max: 1, pending_max: 50 });
    let ownership = Some(KeyOwnership { serial: true, ..KeyOwnership::default() });
    let durable = Policy { durable: Some(for_an_hour()), ..Policy::default() };
    let waits = [
        (0_u64, Balance::LeastRequest, Policy { concurrency, ..durable.clone() }),
        (10, Balance::Owned, Policy { ownership, ..durable }),
    ];
    for (first, balance, policy) in waits {
        let settings = service::settings(for_an_hour());
        let settings = ConfigureServiceRequest {
            timeout_ms: Some(1_000),
            balance: balance.into(),
            policies: vec![policy],
            ..settings
        };
        client.services().update(settings).await?;
        sleep(ms(3_000)).await;

        let slow = |key: u64, work_ms| Transfer { work_ms, ..Transfer::new(first + key) };
        let queued = submit(&client, (6..9).map(|key| slow(key, 800).queued(0))).await?;
        let keyed = (0..6).map(|key| service::call(&shared.servers[key as usize % 3], slow(key, 800), None, ms(9_000)));
        // The clients time out, but their calls continue.
        join_all(keyed).await;
        expect_state(&client, &queued, CallState::Completed).await?;
        for key in 0..6 {
            let retry = service::call(&shared.servers[0], slow(key, 800), None, ms(9_000)).await?;
            assert!(retry.is_ok(), "{balance:?}: {retry:?}");
        }
        for (key, server) in (100..).zip(&shared.servers) {
            service::call(server, slow(key, 1_200), None, ms(9_000)).await?.expect_err("the call takes too long");
            sleep(ms(500)).await;
            let retry = service::call(server, slow(key, 1_200), None, ms(9_000)).await?;
            assert_eq!(retry.map_err(|error| error.code()), Err(ErrorCode::OutcomeUnknown));
        }
    }
    Ok(())
}

#[test]
fn the_timeout_covers_only_the_time_at_the_instance() {
    run_scenario(Plan::calm(602), busy_service);
}

async fn broken_calls(shared: WorkloadContext) -> turmoil::Result {
    let client = start(&shared).await?;
    let broken = |key| Transfer { aborts: true, idempotent: true, ..Transfer::new(key) }.queued(key);
    let once = |key| SubmitCallRequest { headers: [("weft-idempotent".into(), "false".into())].into(), ..broken(key) };
    // Enough for several pages in a partition.
    let ids = submit(&client, [broken(0)].into_iter().chain((1..210).map(once))).await?;
    expect_state(&client, &ids, CallState::OutcomeUnknown).await?;
    assert_eq!([0, 1].map(|key| service::runs(&shared, key)), [5, 1]);

    client.calls().redrive(&ids[1]).await?;
    expect_state(&client, &ids[1..2], CallState::OutcomeUnknown).await?;
    assert_eq!(service::runs(&shared, 1), 2);
    let failed = client.calls().list_failed(SERVICE).await?;
    let mut keys = failed.iter().map(|call| call.idempotency_key.parse()).collect::<Result<Vec<u64>, _>>()?;
    keys.sort_unstable();
    assert_eq!(keys, Vec::from_iter(0..210));
    Ok(())
}

#[test]
fn a_broken_call_gets_five_attempts_in_total_and_is_then_listed() {
    run_scenario(Plan::calm(603), broken_calls);
}

async fn shorter_window(shared: WorkloadContext) -> turmoil::Result {
    let client = service::start(&shared, for_an_hour()).await?;
    shared.phase.send_replace(Phase::Storm);
    let ids = submit(&client, (0..8).map(|key| Transfer::new(key).queued(key))).await?;
    client.services().update(service::settings(DurableCalls { idempotency_window_ms: 1_000, ..for_an_hour() })).await?;
    sleep(ms(40_000)).await;
    assert!(is_reported(&client, "no healthy instance").await?);

    service::register(&shared).await;
    expect_state(&client, &ids, CallState::Completed).await?;
    sleep(ms(3_000)).await;
    assert!(!is_reported(&client, "").await?);
    Ok(())
}

#[test]
fn accepted_calls_outlast_a_shorter_window_and_are_reported_while_they_wait() {
    run_scenario(Plan::calm(604), shorter_window);
}

async fn long_outage(shared: WorkloadContext) -> turmoil::Result {
    let short_window = DurableCalls { idempotency_window_ms: 1_000, ..DurableCalls::default() };
    let client = service::start(&shared, short_window.clone()).await?;
    shared.phase.send_replace(Phase::Storm);
    let waiting = submit(&client, [Transfer::new(0).queued(0)]).await?;
    client.services().update(service::settings(DurableCalls { queue_ttl_ms: 12_000, ..short_window })).await?;
    sleep(ms(500)).await;
    let expiring = submit(&client, (1..3).map(|key| Transfer::new(key).queued(key))).await?;
    // A client records the expiry of the first call, and the worker that of the second.
    expect_state(&client, &expiring[..1], CallState::Expired).await?;
    sleep(ms(7_000)).await;
    assert_eq!(client.calls().list_failed(SERVICE).await?.len(), 2);

    service::register(&shared).await;
    expect_state(&client, &waiting, CallState::Completed).await?;
    for id in expiring {
        client.calls().redrive(&id).await?;
        expect_state(&client, &[id], CallState::Completed).await?;
    }
    assert_eq!([0, 1, 2].map(|key| service::runs(&shared, key)), [1, 1, 1]);
    Ok(())
}

#[test]
fn queued_calls_outlast_their_window_and_expired_ones_can_be_redriven() {
    run_scenario(Plan::calm(608), long_outage);
}
