//! Service registration, calls through an SDK's channel, queued calls, and the key ownership callbacks.

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::net::TcpListener;

use super::Suite;
use weft_e2e::driver::{DriverClient, Operation, encoded};

pub(super) const LEASE_DEFAULT_MS: u32 = 10_000;

/// The gRPC service that a client serves.
pub(super) fn service_name(client: &DriverClient<'_>) -> String {
    format!("conformance.{}.Echo", client.name.replace('-', "_"))
}

pub(super) async fn serve(client: &DriverClient<'_>) -> Result<Operation> {
    serve_with_lease(client, LEASE_DEFAULT_MS).await
}

pub(super) async fn serve_with_lease(client: &DriverClient<'_>, lease_ms: u32) -> Result<Operation> {
    let mut server = client.start("serve", json!({ "service": service_name(client), "ttl_ms": lease_ms }));
    server.next("registered").await?;
    Ok(server)
}

/// Calls the client's service until it responds. Health checks and registrations take a moment.
pub(super) async fn wait_for_echo(client: &DriverClient<'_>) -> Result<()> {
    let call = json!({ "service": service_name(client), "data": encoded("hello"), "key": "alice" });
    client.call_until("call", call, |outcome| outcome["ok"]["data"] == encoded("hello")).await
}

pub(super) async fn registration_and_ownership(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let mut server = serve(client).await?;
    wait_for_echo(client).await?;

    suite.cli(&["service", "configure", &service_name(client), "--balance", "owned", "--slots", "8"])?;
    let mut gained = 0;
    while gained < 8 {
        gained += server.next("slots").await?["gained"].as_array().map_or(0, Vec::len);
    }
    ensure!(gained == 8, "the only instance gained {gained} of 8 slots");
    wait_for_echo(client).await?;

    client.stop(server).await?;
    let service = suite.admin.services().describe(&service_name(client)).await?;
    ensure!(service.instances.is_empty(), "the instance is still registered: {:?}", service.instances);
    Ok(())
}

/// An address that is registered twice stays in service until both registrations are closed.
pub(super) async fn shared_address(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let service = service_name(client);
    let serve = json!({ "service": service, "address": listener.local_addr()?.to_string() });
    let instances = async || match suite.admin.services().describe(&service).await {
        Err(error) if error.code() == weft_sdk::ErrorCode::UnknownService => Ok(Vec::new()),
        described => described.map(|service| service.instances.iter().map(|instance| instance.id).collect()),
    };
    // Both use one connection, so only their `weft-holder` tells them apart.
    let mut first = client.start("serve", serve.clone());
    first.next("registered").await?;
    let mut second = client.start("serve", serve);
    second.next("registered").await?;
    let registered: Vec<u64> = instances().await?;
    ensure!(registered.len() == 1, "one address has the instances {registered:?}");

    client.stop(first).await?;
    ensure!(instances().await? == registered, "closing one registration deregistered the other");
    client.stop(second).await?;
    ensure!(instances().await?.is_empty(), "the instance has outlived its last registration");
    Ok(())
}

/// Queued calls wait for an instance, and an idempotency key stands for one request.
pub(super) async fn durable_calls(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let service = service_name(client);
    suite.cli(&["service", "configure", &service, "--create", "--idempotency-window", "1h"])?;
    let keyed = |key: &str, data: &str| json!({ "service": service, "data": encoded(data), "idempotency_key": key });
    let unkeyed = json!({ "service": service, "data": encoded("unwanted") });
    client.call_until("submit_call", keyed("order-7", "hello"), |outcome| outcome["ok"].is_object()).await?;
    let queued = client.call("submit_call", keyed("order-7", "hello")).await?;
    client.start("submit_call", keyed("order-7", "other")).fails_with("IDEMPOTENCY_KEY_REUSED").await?;
    let unwanted = client.call("submit_call", unkeyed.clone()).await?;
    let again = client.call("submit_call", unkeyed).await?;
    ensure!(unwanted["call_id"] != again["call_id"], "two calls without a key share an ID");
    let cancelled = client.call("cancel_call", json!({ "call_id": unwanted["call_id"] })).await?;
    ensure!(cancelled["state"] == "CANCELLED", "cancelling gives {cancelled}");
    let wait = |wait_ms: u32| client.start("wait_call", json!({ "call_id": queued["call_id"], "wait_ms": wait_ms }));
    let early = wait(300).outcome().await?;
    ensure!(early["error"]["code"] == "DEADLINE", "waiting without an instance gives {early}");

    let waiting = wait(30_000);
    let server = serve(client).await?;
    let completed = waiting.result().await?;
    ensure!(completed["state"] == "COMPLETED" && completed["data"] == encoded("hello"), "the call is {completed}");
    ensure!(client.call("submit_call", keyed("order-7", "hello")).await? == completed, "the call was queued again");
    let unwanted = client.call("get_call", json!({ "call_id": unwanted["call_id"] })).await?;
    ensure!(unwanted["state"] == "CANCELLED", "the cancelled call is {unwanted}");

    wait_for_echo(client).await?;
    client.call("call", keyed("order-8", "direct")).await?;
    client.stop(server).await?;
    let replayed = client.call("call", keyed("order-8", "direct")).await?;
    ensure!(replayed["data"] == encoded("direct"), "without an instance, a repeated call gives {replayed}");
    client.start("call", keyed("order-8", "other")).fails_with("IDEMPOTENCY_KEY_REUSED").await
}
