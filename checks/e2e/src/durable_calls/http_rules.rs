//! The rules of `Idempotency-Key` and `Prefer: respond-async` for HTTP services.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::bank::{ASYNC, Bank, Reply, Site, transfer};

pub(super) async fn check(nodes: &[String], bank: &Bank) -> Result<()> {
    Box::pin(queue_during_outage(nodes, bank)).await?;
    Box::pin(replays(nodes, bank)).await?;
    Box::pin(callers(nodes, bank)).await?;
    Box::pin(idempotent_methods(&nodes[0], bank)).await?;
    Box::pin(slow_and_large_calls(nodes, bank)).await?;
    Box::pin(disabled(nodes, bank)).await
}

async fn queue_during_outage(nodes: &[String], bank: &Bank) -> Result<()> {
    let site = &bank.site;
    let mut locations = Vec::new();
    for (number, node) in nodes.iter().cycle().take(6).enumerate() {
        let headers = [("Prefer", "respond-async, return=minimal"), ("weft-key", "a"), ("x-note", "kept")];
        let body = transfer(&format!("q{number}"), json!({}));
        locations.push(site.send(node, "POST /bank/transfers?note=a%20b", &headers, &body).await?.location()?);
    }
    let pending = site.send(&nodes[1], &format!("GET {}/response", locations[0]), &[], "").await?;
    ensure!(pending.status == 202 && pending.body["state"] == "CALL_STATE_QUEUED", "{pending:?}");
    let cancelled = site.send(&nodes[2], &format!("DELETE {}", locations[2]), &[], "").await?;
    ensure!(cancelled.body["state"] == "CALL_STATE_CANCELLED", "{cancelled:?}");
    let keyed = transfer("q6", json!({}));
    let headers = [ASYNC, ("weft-key", "a")];
    let last = site.post(&nodes[0], "q6", &headers, &keyed).await?.location()?;
    ensure!(site.post(&nodes[1], "q6", &headers, &keyed).await?.location()? == last, "a retry got another ID");
    site.post(&nodes[1], "q6", &headers, &transfer("other", json!({})))
        .await?
        .expect_error(422, "IDEMPOTENCY_KEY_REUSED")?;
    site.post(&nodes[2], "unsent", &[], &transfer("unsent", json!({}))).await?.expect_error(503, "NO_INSTANCE")?;
    let unrouted = Box::pin(submit(&nodes[0], "http:missing")).await?;
    unrouted.expect_error(404, "UNKNOWN_SERVICE")?;

    bank.register(&nodes[0])?;
    ensure!(site.ended(&nodes[2], &last).await?["state"] == "CALL_STATE_COMPLETED");
    let applied = bank.ledger().await?.applied;
    ensure!(applied == ["q0", "q1", "q3", "q4", "q5", "q6"], "the queue applied {applied:?}");
    let first = site.send(&nodes[1], &format!("GET {}/response", locations[0]), &[], "").await?;
    let seen = &first.body["headers"];
    ensure!(first.status == 201 && first.body["path"] == "/bank/transfers?note=a%20b", "{first:?}");
    ensure!(seen["x-note"] == "kept" && seen["prefer"] == "return=minimal", "the instance received {seen}");
    site.send(&nodes[0], &format!("DELETE {last}"), &[], "").await?.expect_error(409, "FAILED_PRECONDITION")?;
    site.send(&nodes[0], "GET /v1/calls/weftcall_AAAA", &[], "").await?.expect_error(404, "NOT_FOUND")?;
    ensure!(site.post(&nodes[2], "q6", &[("weft-key", "a")], &keyed).await?.is_replay(), "a queued call is replayed");

    let waited = site.post(&nodes[0], "w", &[("Prefer", "respond-async, wait=30")], &transfer("w", json!({}))).await?;
    ensure!(waited.status == 201, "`wait` did not return the response: {waited:?}");
    let submitted = Box::pin(submit(&nodes[0], &bank.service)).await?;
    let ended =
        site.ended(&nodes[1], &format!("/v1/calls/{}", submitted.body["id"].as_str().unwrap_or_default())).await?;
    ensure!(ended["response"]["status"] == 201, "{submitted:?} ended as {ended}");
    Ok(())
}

/// Submits a transfer through Weft's own API.
async fn submit(node: &str, service: &str) -> Result<Reply> {
    // {"id":"api","from":"a","to":"b","amount":1}
    let body = "eyJpZCI6ImFwaSIsImZyb20iOiJhIiwidG8iOiJiIiwiYW1vdW50IjoxfQ==";
    let request = json!({"service": service, "method": "POST", "path": "/bank/transfers", "body": body}).to_string();
    Site::of_weft().send(node, "POST /v1/calls", &[("content-type", "application/json")], &request).await
}

async fn replays(nodes: &[String], bank: &Bank) -> Result<()> {
    let site = &bank.site;
    let unsent = site.post(&nodes[0], "unsent", &[], &transfer("unsent", json!({}))).await?;
    ensure!(unsent.status == 201 && !unsent.is_replay(), "a call that reached no instance kept its key: {unsent:?}");
    for status in [201, 400, 500] {
        let id = format!("status-{status}");
        let body = transfer(&id, json!({"status": status}));
        let first = site.post(&nodes[0], &id, &[], &body).await?;
        ensure!(
            first.status == status && !first.is_replay() && first.body["headers"]["idempotency-key"] == id,
            "{first:?}"
        );
        for node in nodes {
            let again = site.post(node, &format!("\"{id}\""), &[], &body).await?;
            let is_same =
                again.status == status && again.body == first.body && again.headers["location"] == "/bank/ledger";
            ensure!(is_same && again.is_replay(), "{first:?} was replayed as {again:?}");
        }
        let key = [("Idempotency-Key", id.as_str())];
        for (target, body) in [
            ("POST /bank/transfers", "{}"),
            ("POST /bank/other", body.as_str()),
            ("PUT /bank/transfers", body.as_str()),
        ] {
            site.send(&nodes[1], target, &key, body).await?.expect_error(422, "IDEMPOTENCY_KEY_REUSED")?;
        }
        ensure!(bank.times_applied(&id).await? == 1);
    }
    site.post(&nodes[0], &"k".repeat(256), &[], "{}").await?.expect_error(400, "INVALID_ARGUMENT")
}

async fn callers(nodes: &[String], bank: &Bank) -> Result<()> {
    let body = transfer("shared", json!({}));
    for header in ["Authorization", "Cookie", "Private-Token"] {
        ensure!(bank.site.post(&nodes[0], header, &[(header, "alice")], &body).await?.status == 201);
        let other = bank.site.post(&nodes[1], header, &[(header, "bob")], &body).await?;
        other.expect_error(422, "IDEMPOTENCY_KEY_REUSED")?;
        let retry = bank.site.post(&nodes[2], header, &[(header, "alice"), ("X-Request-Id", "2")], &body).await?;
        ensure!(retry.is_replay(), "a retry with the same {header} got {retry:?}");
    }
    Ok(())
}

/// A PUT is retried after a failure, unless it has a key and does not allow that.
async fn idempotent_methods(node: &str, bank: &Bank) -> Result<()> {
    bank.configure(node, &["--attempts", "2"])?;
    for (id, headers, runs) in [
        ("put", &[][..], 2),
        ("put-once", &[("Idempotency-Key", "put-once")], 1),
        ("put-again", &[("Idempotency-Key", "put-again"), ("weft-idempotent", "true")], 2),
    ] {
        let body = transfer(id, json!({"status": 500}));
        let reply = bank.site.send(node, "PUT /bank/transfers", headers, &body).await?;
        let applied = bank.times_applied(id).await?;
        ensure!(reply.status == 500 && applied == runs, "{id} ran {applied} times, and got {reply:?}");
    }
    bank.configure(node, &["--clear", "retry"])
}

async fn slow_and_large_calls(nodes: &[String], bank: &Bank) -> Result<()> {
    let site = &bank.site;
    let body = transfer("race", json!({"seconds": 0.3}));
    let racing = nodes.iter().cycle().take(9).map(|node| site.post(node, "race", &[], &body));
    let replies = futures::future::try_join_all(racing).await?;
    let firsts = replies.iter().filter(|reply| reply.status == 201 && !reply.is_replay()).count();
    ensure!(firsts == 1 && bank.times_applied("race").await? == 1, "concurrent duplicates got {replies:?}");

    let body = transfer("slow", json!({"seconds": 2}));
    site.post(&nodes[0], "slow", &[("weft-timeout", "500ms")], &body).await?.expect_error(504, "DEADLINE")?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let later = site.post(&nodes[1], "slow", &[], &body).await?;
    ensure!(later.status == 201 && bank.times_applied("slow").await? == 1, "a retry after a timeout got {later:?}");

    let fits = transfer("fits", json!({"padding": 1_000_000, "note": "x".repeat(1_000_000)}));
    let large = transfer("large", json!({"padding": 1 << 20}));
    for node in &nodes[..2] {
        ensure!(site.post(node, "fits", &[], &fits).await?.status == 201, "a call of 1 MB failed");
        site.post(node, "large", &[], &large).await?.expect_error(502, "OUTCOME_UNKNOWN")?;
    }
    ensure!(bank.times_applied("fits").await? == 1 && bank.times_applied("large").await? == 1);
    site.post(&nodes[0], "huge", &[], &"x".repeat((1 << 20) + 1)).await?.expect_error(413, "TOO_LARGE")
}

/// Without the settings, both headers are the instance's business.
async fn disabled(nodes: &[String], bank: &Bank) -> Result<()> {
    bank.configure(&nodes[0], &["--queue", "off"])?;
    let direct = bank.site.post(&nodes[0], "direct", &[ASYNC], &transfer("direct", json!({}))).await?;
    ensure!(direct.status == 201 && direct.body["headers"]["prefer"] == ASYNC.1, "{direct:?}");
    bank.configure(&nodes[0], &["--idempotency-window", "0s"])?;
    bank.site.post(&nodes[0], "direct", &[], &transfer("direct", json!({}))).await?;
    ensure!(bank.times_applied("direct").await? == 2, "a service without a window got no duplicate");
    Ok(())
}
