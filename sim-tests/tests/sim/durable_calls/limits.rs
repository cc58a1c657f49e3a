//! Durable calls with the features that they meet: limits, expiry, quotas and access control.

use tokio::time::sleep;
use weft_sdk::calls::CallState;
use weft_sdk::{Client, DurableCalls, ErrorCode, Permission, Quota, Role, StartAt, Token};
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use super::for_an_hour;
use super::service::{self, SERVICE, Transfer};
use crate::scenarios::{ms, run_scenario};

const KEYS_TOPIC: &str = "_weft.calls.grpc.sim.Bank";

/// Makes a keyed call, and returns its run, or the error's code and limit.
async fn call(shared: &WorkloadContext, key: u64, token: Option<&str>) -> Result<u64, (ErrorCode, String)> {
    let server = &shared.servers[key as usize % shared.servers.len()];
    let outcome = service::call(server, Transfer::new(key), token, ms(9_000)).await.expect("the node responds");
    outcome.map_err(|error| (error.code(), error.limit))
}

fn code<T>(result: Result<T, weft_sdk::Error>) -> Option<ErrorCode> {
    result.err().map(|error| error.code())
}

async fn full_service(shared: WorkloadContext) -> turmoil::Result {
    let durable =
        DurableCalls { idempotency_window_ms: 5_000, queue_ttl_ms: 2_000, keys_max: 8, ..DurableCalls::default() };
    let client = service::start(&shared, durable).await?;
    shared.phase.send_replace(Phase::Storm);
    let unsent = service::call(&shared.servers[0], Transfer::new(0), None, ms(20_000)).await?;
    assert_eq!(unsent.map_err(|error| error.code()), Err(ErrorCode::NoInstance));
    let queued = client.calls().submit_request(Transfer::new(100).queued(0)).await?;
    assert_eq!(client.calls().wait(&queued.id, ms(6_000)).await?.state(), CallState::Expired);
    service::register(&shared).await;
    sleep(ms(12_000)).await;
    assert_eq!(code(client.calls().get(&queued.id).await), Some(ErrorCode::NotFound), "its window has ended");
    assert_eq!(service::runs(&shared, 100), 0);

    let mut outcomes = Vec::new();
    for key in 0..32 {
        outcomes.push(call(&shared, key, None).await);
    }
    assert!(outcomes[0].is_ok(), "a call that reached no instance leaves its key free");
    assert_eq!(outcomes.iter().flatten().count(), 8, "{outcomes:?}");
    for (key, first) in (0..).zip(&outcomes) {
        assert!(first.is_ok() || *first == Err((ErrorCode::Overloaded, "durable.keys_max".into())), "{first:?}");
        assert_eq!(&call(&shared, key, None).await, first, "a full service forgets no key");
        assert_eq!(service::runs(&shared, key), usize::from(first.is_ok()));
    }
    assert_eq!(code(client.topics().delete(KEYS_TOPIC).await), Some(ErrorCode::FailedPrecondition));

    sleep(ms(6_000)).await;
    assert!(call(&shared, 31, None).await.is_ok(), "expired keys make space");
    assert!(call(&shared, 0, None).await.is_ok() && service::runs(&shared, 0) == 2, "the window has ended");
    Ok(())
}

#[test]
fn a_full_service_rejects_new_keys_until_old_ones_expire() {
    run_scenario(Plan::calm(592), full_service);
}

async fn full_namespace(shared: WorkloadContext) -> turmoil::Result {
    let client = service::start(&shared, for_an_hour()).await?;
    service::register(&shared).await;
    shared.phase.send_replace(Phase::Storm);
    let first = call(&shared, 0, None).await;
    assert!(first.is_ok());
    client.access().set_quota(Quota { namespace: "default".into(), stored_bytes_max: 1, ..Quota::default() }).await?;
    sleep(ms(15_000)).await;
    assert_eq!(call(&shared, 1, None).await, Err((ErrorCode::Overloaded, "quota.stored_bytes_max".into())));
    assert!(client.calls().submit_request(Transfer::new(2).queued(0)).await.is_err());
    assert_eq!(call(&shared, 0, None).await, first);
    assert_eq!([0, 1, 2].map(|key| service::runs(&shared, key)), [1, 0, 0]);

    client.access().set_quota(Quota { namespace: "default".into(), calls_per_second: 3, ..Quota::default() }).await?;
    sleep(ms(1_000)).await;
    let replays = futures::future::join_all((0..20).map(|_| call(&shared, 0, None))).await;
    assert!(
        replays.contains(&first) && replays.contains(&Err((ErrorCode::Overloaded, "quota.calls_per_second".into())))
    );
    Ok(())
}

#[test]
fn quotas_stop_new_keys_and_count_replays() {
    run_scenario(Plan::calm(593), full_namespace);
}

/// Creates a principal that may call the service, and use every topic of its namespace.
async fn user(shared: &WorkloadContext, admin: &Client, name: &str) -> anyhow::Result<(String, Client)> {
    let allows = [Permission::Call, Permission::Subscribe, Permission::Publish, Permission::Admin].map(i32::from);
    admin.access().set_role(Role { name: "user".into(), allows: allows.to_vec(), ..Role::default() }).await?;
    admin.access().grant("user", name).await?;
    let token = admin.access().create_token(name, Vec::new(), None).await?.text;
    sleep(ms(300)).await;
    let client = shared.connect_as(1, &Token::new(&token)?).await?;
    Ok((token, client))
}

async fn two_users(shared: WorkloadContext) -> turmoil::Result {
    let admin = service::start(&shared, for_an_hour()).await?;
    shared.phase.send_replace(Phase::Storm);
    let (alice_token, alice) = user(&shared, &admin, "alice").await?;
    let (bob_token, bob) = user(&shared, &admin, "bob").await?;
    let of_alice = alice.calls().submit_request(Transfer::new(1).queued(0)).await?;
    let of_bob = bob.calls().submit_request(Transfer::new(2).queued(0)).await?;
    assert_eq!(code(bob.calls().get(&of_alice.id).await), Some(ErrorCode::NotFound));
    assert_eq!(code(bob.calls().cancel(&of_alice.id).await), Some(ErrorCode::NotFound));
    let observed = bob.subscriber(KEYS_TOPIC).start(StartAt::Earliest).observe().await;
    assert_eq!(code(observed), Some(ErrorCode::PermissionDenied));
    assert_eq!(code(bob.key_value(KEYS_TOPIC).put("key", "forged").await), Some(ErrorCode::PermissionDenied));

    admin.access().revoke("user", "bob").await?;
    service::register(&shared).await;
    assert_eq!(alice.calls().wait(&of_alice.id, ms(9_000)).await?.state(), CallState::Completed);
    sleep(ms(2_000)).await;
    admin.access().grant("user", "bob").await?;
    sleep(ms(300)).await;
    assert_eq!(bob.calls().get(&of_bob.id).await?.state(), CallState::Failed, "a call is authorized when it runs");
    assert_eq!(service::runs(&shared, 2), 0);
    assert_eq!(code(bob.calls().list_failed(SERVICE).await), Some(ErrorCode::PermissionDenied));
    assert_eq!(code(bob.calls().redrive(&of_bob.id).await), Some(ErrorCode::PermissionDenied));
    assert_eq!(admin.calls().list_failed(SERVICE).await?[0].principal, "bob");
    admin.calls().redrive(&of_bob.id).await?;
    assert_eq!(bob.calls().wait(&of_bob.id, ms(9_000)).await?.state(), CallState::Completed);
    assert_eq!(admin.calls().list_failed(SERVICE).await?, []);
    assert_eq!(code(admin.calls().redrive(&of_bob.id).await), Some(ErrorCode::FailedPrecondition));

    let first = call(&shared, 3, Some(&alice_token)).await;
    assert!(first.is_ok() && call(&shared, 3, Some(&bob_token)).await.is_ok_and(|run| Ok(run) != first));
    let renewed = admin.access().create_token("alice", Vec::new(), None).await?.text;
    sleep(ms(300)).await;
    assert_eq!(call(&shared, 3, Some(&renewed)).await, first, "a key belongs to the principal, not to its token");
    admin.access().revoke("user", "alice").await?;
    sleep(ms(300)).await;
    assert_eq!(call(&shared, 3, Some(&alice_token)).await.map_err(|it| it.0), Err(ErrorCode::PermissionDenied));
    assert_eq!(call(&shared, 3, None).await.map_err(|it| it.0), Err(ErrorCode::Unauthenticated));
    Ok(())
}

#[test]
fn callers_see_only_their_own_calls_and_only_while_they_may_call() {
    run_scenario(Plan { enforces_access: true, ..Plan::calm(594) }, two_users);
}
