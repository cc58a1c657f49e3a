//! Service registration, calls through an SDK's channel, and the key ownership callbacks.

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::net::TcpListener;

use super::Suite;
use super::driver::{DriverClient, Operation, encoded};

/// The gRPC service that a client serves.
pub(super) fn service_name(client: &DriverClient<'_>) -> String {
    format!("conformance.{}.Echo", client.name.replace('-', "_"))
}

pub(super) async fn serve(client: &DriverClient<'_>) -> Result<Operation> {
    let mut server = client.start("serve", json!({ "service": service_name(client) }));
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
