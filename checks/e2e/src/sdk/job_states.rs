//! A job's state and result, its cancellation, and its postponement.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Suite;
use weft_e2e::driver::{DriverClient, Language, Operation, directed, encoded, event, position};

/// Returns the arguments that name the job of a receipt.
fn job_of(topic: &str, receipt: &Value) -> Value {
    let (partition, offset) = position(receipt);
    match receipt["ticket"].as_u64() {
        Some(ticket) => json!({ "topic": topic, "group": "g", "partition": partition, "ticket": ticket }),
        None => json!({ "topic": topic, "group": "g", "partition": partition, "offset": offset }),
    }
}

fn wait(client: &DriverClient<'_>, mut job: Value, wait_ms: u32) -> Operation {
    job["wait_ms"] = json!(wait_ms);
    client.start("wait_job", job)
}

/// Starts a worker with one handler.
fn worker(client: &DriverClient<'_>, topic: &str) -> Operation {
    client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler" }))
}

async fn expect_state(operation: Operation, state: &str) -> Result<Value> {
    let job = operation.result().await?;
    ensure!(job["state"] == state, "the job is {job}, not {state}");
    Ok(job)
}

/// A wait returns the current state at its timeout, and otherwise the end with the result. An ID names the same job.
pub(super) async fn result(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 4 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "keep_results_ms": 60_000 })).await?;
    let report = json!({ "id": "report-7", "source": "shop", "headers": { "result": "12 pages" } });
    let job = job_of(topic, &client.publish(topic, &[report]).await?[0]);
    expect_state(wait(client, job.clone(), 200), "WAITING").await?;

    let waiting = wait(client, job, 30_000);
    let worker = worker(client, topic);
    let done = expect_state(waiting, "DONE").await?;
    ensure!(done["result"] == encoded("12 pages"), "the job is {done}");

    let named = |id: &str| json!({ "topic": topic, "group": "g", "event": { "id": id, "source": "shop" } });
    ensure!(client.call("describe_job", named("report-7")).await? == done, "the ID names another job");
    expect_state(client.start("cancel_job", named("report-7")), "DONE").await?;
    client.start("describe_job", named("report-8")).fails_with("NOT_FOUND").await?;
    client.stop(worker).await
}

/// A job whose result is too large for its group to keep does not read as done.
pub(super) async fn large_result(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    // A Rust handler returns no result, and gets the error of `ack_with` itself.
    if client.driver.language == Language::Rust {
        return Ok(());
    }
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "keep_results_ms": 60_000 })).await?;
    let job = job_of(topic, &client.publish(topic, &[directed("a", "result-bytes", "4097")]).await?[0]);
    let worker = worker(client, topic);
    expect_state(wait(client, job, 30_000), "PARKED").await?;
    client.stop(worker).await
}

/// Cancelling stops a running handler, keeps a waiting or delayed job from starting, and frees the worker.
pub(super) async fn cancellation(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
    let events =
        [directed("a", "sleep-ms", "600000"), event("b", ""), event("a", ""), json!({ "delay_ms": 3_600_000 })];
    let jobs: Vec<Value> = client.publish(topic, &events).await?.iter().map(|it| job_of(topic, it)).collect();
    let mut worker = worker(client, topic);
    worker.next("started").await?;
    expect_state(client.start("describe_job", jobs[0].clone()), "RUNNING").await?;
    expect_state(client.start("describe_job", jobs[3].clone()), "DELAYED").await?;

    for index in [3, 1, 0] {
        expect_state(client.start("cancel_job", jobs[index].clone()), "CANCELLED").await?;
    }
    let cancelled = worker.next("cancelled").await?;
    ensure!(position(&cancelled).1 == 0, "the wrong handler was cancelled: {cancelled}");
    let started = worker.next("started").await?;
    ensure!(position(&started).1 == 2, "a cancelled job has started: {started}");
    client.stop(worker).await?;
    expect_state(client.start("describe_job", jobs[0].clone()), "CANCELLED").await.map(drop)
}

/// A job can be postponed more often than its group allows deliveries.
pub(super) async fn postponement(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "max_deliveries": 1 })).await?;
    let events = [directed("a", "postpone-ms", "3600000"), directed("b", "postpone-ms", "100")];
    let receipts = client.publish(topic, &events).await?;
    let mut worker = worker(client, topic);
    for expected in [0, 1, 1, 1] {
        let started = worker.next("started").await?;
        ensure!(position(&started).1 == expected && started["attempt"] == 1, "unexpected job {started}");
    }
    expect_state(client.start("describe_job", job_of(topic, &receipts[0])), "DELAYED").await?;
    client.stop(worker).await
}
