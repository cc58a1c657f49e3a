//! Service registration, calls through an SDK's channel, and the key ownership callbacks.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::driver::{DriverClient, Operation, encoded};
use super::{Suite, TIMEOUT};

/// The gRPC service that a client serves.
pub(super) fn service_name(client: &DriverClient<'_>) -> String {
    format!("conformance.{}.Echo", client.name.replace('-', "_"))
}

pub(super) async fn serve(client: &DriverClient<'_>) -> Result<Operation> {
    let mut server = client.start("serve", json!({ "service": service_name(client) }));
    server.next("registered").await?;
    Ok(server)
}

/// Calls the client's service until the outcome satisfies `is_expected`. Health checks and registrations take a moment.
async fn call_until(client: &DriverClient<'_>, is_expected: impl Fn(&Value) -> bool) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let call = json!({ "service": service_name(client), "data": encoded("hello"), "key": "alice" });
        let outcome = client.start("call", call).outcome().await?;
        if is_expected(&outcome) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "after {TIMEOUT:?}, a call still gives {outcome}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(super) async fn wait_for_echo(client: &DriverClient<'_>) -> Result<()> {
    call_until(client, |outcome| outcome["ok"]["data"] == encoded("hello")).await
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
