//! A restored cluster replays the stored responses, and makes the calls that were still queued.

use anyhow::{Result, ensure};
use serde_json::json;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};

use super::bank::{ASYNC, Bank, transfer};

pub(super) async fn check(node: &str) -> Result<()> {
    let bank = Bank::start("restored", node)?;
    let site = &bank.site;
    let body = |id| transfer(id, json!({}));
    bank.register(node)?;
    let first = site.post(node, "keyed", &[], &body("keyed")).await?;
    let done = site.post(node, "done", &[ASYNC], &body("done")).await?.location()?;
    site.ended(node, &done).await?;
    bank.deregister(node)?;
    let waiting = site.post(node, "waiting", &[ASYNC], &body("waiting")).await?.location()?;

    let directory = tempfile::tempdir()?;
    let backup = directory.path().to_string_lossy();
    weft(&["--server", node, "backup", "create", "--to", &backup])?;
    let restored = Cluster::start_with(1, &SMALL_DATA_DIRS).await?;
    let node = &restored.addresses()[0];
    weft(&["--server", node, "backup", "restore", "--from", &backup, "--takeover"])?;
    bank.register(node)?;

    let again = site.post(node, "keyed", &[], &body("keyed")).await?;
    ensure!(again.is_replay() && again.body == first.body, "{first:?} was replayed as {again:?}");
    for location in [done, waiting] {
        ensure!(site.ended(node, &location).await?["state"] == "CALL_STATE_COMPLETED");
    }
    let applied = bank.ledger().await?.applied;
    ensure!(applied == ["keyed", "done", "waiting"], "the bank applied {applied:?}");
    let exported = weft(&["--server", node, "export"])?;
    ensure!(exported.contains("idempotency_window = \"1h\"") && !exported.contains("_weft."), "{exported}");
    Ok(())
}
