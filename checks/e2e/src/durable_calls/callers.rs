//! Which HTTP clients share a key, and which responses use one.

use anyhow::{Result, ensure};
use serde_json::json;

use super::bank::{ASYNC, Bank, Site, transfer};

pub(super) async fn check(nodes: &[String], bank: &Bank) -> Result<()> {
    bank.register(&nodes[0])?;
    Box::pin(hosts(&nodes[0], bank)).await?;
    Box::pin(cookies(&nodes[0], bank)).await?;
    Box::pin(rejections(&nodes[0], bank)).await
}

async fn hosts(node: &str, bank: &Bank) -> Result<()> {
    let tenant = Site("tenant.example".into());
    bank.configure(node, &["--host", &bank.site.0, "--host", &tenant.0])?;
    for site in [&bank.site, &tenant, &bank.site, &tenant] {
        let reply = site.post(node, "host", &[], &transfer("host", json!({}))).await?;
        ensure!(reply.body["headers"]["host"] == site.0, "{} got {reply:?}", site.0);
    }
    ensure!(bank.times_applied("host").await? == 2);

    let location = tenant.post(node, "page", &[ASYNC], &transfer("page", json!({}))).await?.location()?;
    let polled = tenant.send(node, &format!("GET {location}"), &[("user-agent", "Mozilla/5.0")], "").await?;
    ensure!(polled.status == 200, "a browser got {polled:?}");
    Ok(())
}

async fn cookies(node: &str, bank: &Bank) -> Result<()> {
    bank.configure(node, &["--caller-cookie", "sid"])?;
    let body = transfer("cookie", json!({}));
    for (cookie, status, is_replay) in [
        ("sid=ann; seen=1", 201, false),
        ("sid=ann; seen=2", 201, true),
        ("sid=bob; seen=1", 201, false),
        ("guest=1", 201, false),
        ("guest=2", 422, false),
    ] {
        let reply = bank.site.post(node, "cookie", &[("cookie", cookie)], &body).await?;
        ensure!(reply.status == status && reply.is_replay() == is_replay, "{cookie} got {reply:?}");
    }
    Ok(())
}

async fn rejections(node: &str, bank: &Bank) -> Result<()> {
    let site = &bank.site;
    let body = transfer("login", json!({"status": 401}));
    let location = site.post(node, "login", &[ASYNC], &body).await?.location()?;
    ensure!(site.ended(node, &location).await?["state"] == "CALL_STATE_FAILED");
    let failed =
        Site::of_weft().send(node, &format!("GET /v1/services/{}/calls:failed", bank.service), &[], "").await?;
    ensure!(failed.status == 200, "{failed:?}");
    ensure!(site.post(node, "login", &[ASYNC], &body).await?.location()? != location, "a 401 used up its key");

    for (list, status, uses_key) in
        [("", 401, false), ("", 429, false), ("", 503, true), ("none", 429, true), ("4xx", 400, false)]
    {
        bank.configure(node, &["--not-run-on", list])?;
        let id = format!("{list}-{status}");
        let body = transfer(&id, json!({"status": status}));
        site.post(node, &id, &[], &body).await?;
        let again = site.post(node, &id, &[], &body).await?;
        ensure!(again.status == status && again.is_replay() == uses_key, "{id}: {again:?}");
    }
    Ok(())
}
