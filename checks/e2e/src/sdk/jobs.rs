//! Jobs that take seconds: the prefetch window, pauses of a group, attempts, changed settings and reminders.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Suite, TIMEOUT};
use weft_e2e::driver::{DriverClient, Operation, directed, encoded, event, position};

/// Longer than any scenario.
const ENDLESS_MS: &str = "600000";

fn worker(client: &DriverClient<'_>, topic: &str, concurrency: usize) -> Operation {
    client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "handler", "concurrency": concurrency }))
}

/// Starts a job that never ends for each of `keys`, each on a handler of its own.
pub(super) async fn start_endless(client: &DriverClient<'_>, topic: &str, keys: &[&str]) -> Result<Operation> {
    let jobs: Vec<Value> = keys.iter().map(|key| directed(key, "sleep-ms", ENDLESS_MS)).collect();
    client.publish(topic, &jobs).await?;
    let mut worker = worker(client, topic, keys.len());
    for started in 0..keys.len() {
        worker.next("started").await.with_context(|| format!("{started} of {} handlers have a job", keys.len()))?;
    }
    Ok(worker)
}

/// Deletes the group, because closing a worker would wait for its endless jobs.
pub(super) async fn end_endless(suite: &Suite, topic: &str, worker: Operation) -> Result<()> {
    suite.cli(&["group", "delete", topic, "g", "--yes"])?;
    worker.fails_with("UNKNOWN_GROUP").await
}

/// The jobs of one partition fill all handlers, although the window is shared by several shards.
pub(super) async fn busy_partition(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 8 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
    suite.cli(&["group", "configure", topic, "g", "--order", "none"])?;
    let worker = start_endless(client, topic, &["a"; 12]).await?;
    end_endless(suite, topic, worker).await
}

/// A worker that has grown its window on short jobs gives up those behind a long one, which lose no attempt.
pub(super) async fn idle_worker(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let mut jobs: Vec<Value> = (0..100).map(|number| event(&number.to_string(), "")).collect();
    jobs[50] = directed("long", "sleep-ms", ENDLESS_MS);
    client.publish(topic, &jobs).await?;
    let mut busy = worker(client, topic, 1);
    let mut remaining: BTreeSet<u64> = (0..100).collect();
    while remaining.contains(&50) {
        remaining.remove(&position(&busy.next("started").await?).1);
    }

    let mut idle = worker(client, topic, 1);
    while !remaining.is_empty() {
        let started = idle.next("started").await.with_context(|| format!("{} jobs wait", remaining.len()))?;
        ensure!(remaining.remove(&position(&started).1) && started["attempt"] == 1, "unexpected job {started}");
    }
    client.stop(idle).await?;
    end_endless(suite, topic, busy).await
}

/// A paused group's workers return their prefetched jobs, and request no more.
pub(super) async fn paused_group(suite: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    let mut jobs: Vec<Value> = (0..40).map(|number| event(&number.to_string(), "")).collect();
    jobs[20] = directed("long", "sleep-ms", ENDLESS_MS);
    client.publish(topic, &jobs).await?;
    let mut worker = worker(client, topic, 1);
    while position(&worker.next("started").await?).1 != 20 {}

    suite.cli(&["group", "configure", topic, "g", "--pause"])?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let group = suite.admin.groups().describe(topic, "g").await?;
        let in_flight: u64 = group.cursors.iter().map(|cursor| cursor.in_flight).sum();
        if in_flight == 1 {
            break;
        }
        ensure!(Instant::now() < deadline, "the worker of a paused group holds {in_flight} jobs");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    end_endless(suite, topic, worker).await
}

/// Leaving a loop fails the delivery that it has, and no other.
pub(super) async fn abandoned_loop(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    client.call("create_group", json!({ "topic": topic, "group": "g", "max_deliveries": 2 })).await?;
    let mut jobs: Vec<Value> = (0..20).map(|number| event(&number.to_string(), "")).collect();
    jobs.extend([directed("a", "fail-attempts", "99"), event("a", "last")]);
    jobs.extend((0..20).map(|number| event(&format!("later-{number}"), "")));
    client.publish(topic, &jobs).await?;

    let iterate = || client.start("consume", json!({ "topics": [topic], "group": "g", "mode": "iterator" }));
    let mut consumer = iterate();
    let mut failures: u64 = 0;
    let mut remaining: BTreeSet<u64> = (0..42).filter(|offset| *offset != 20).collect();
    while !remaining.is_empty() {
        let started = consumer.next("started").await?;
        if position(&started).1 == 20 {
            failures += 1;
            ensure!(failures <= 2 && started["attempt"] == failures, "after {failures} loops, one got {started}");
            std::mem::replace(&mut consumer, iterate()).result().await?;
        } else {
            ensure!(remaining.remove(&position(&started).1) && started["attempt"] == 1, "unexpected job {started}");
        }
    }
    client.stop(consumer).await
}

/// A new release of an application widens its group's filter, and the old release does not narrow it again.
pub(super) async fn updated_group(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 1 })).await?;
    for (filter, key) in [("key = placed", "placed"), ("key in (placed, paid, sent)", "paid"), ("key = placed", "sent")]
    {
        let consume =
            json!({ "topics": [topic], "group": "g", "mode": "handler", "filter": filter, "update_group": true });
        let mut consumer = client.start("consume", consume);
        // Shards learn of a change shortly after the consumer has joined.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            ensure!(Instant::now() < deadline, "with the filter {filter}, the consumer gets no such event");
            client.publish(topic, &[event("other", ""), event(key, "")]).await?;
            let Ok(started) = tokio::time::timeout(Duration::from_millis(200), consumer.next("started")).await else {
                continue;
            };
            let started = started?;
            ensure!(started["key"] != encoded("other"), "with the filter {filter}, the consumer got {started}");
            if started["key"] == encoded(key) {
                break;
            }
        }
        client.stop(consumer).await?;
    }
    Ok(())
}

/// A worker with a backlog in both of its topics does the first one's jobs first, and then the others.
pub(super) async fn priorities(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topics = [format!("{}-urgent", client.name), format!("{}-bulk", client.name)];
    let jobs: Vec<Value> = (0..30).map(|number| directed(&number.to_string(), "sleep-ms", "20")).collect();
    for topic in &topics {
        client.call("create_topic", json!({ "topic": topic, "partitions": 1 })).await?;
        client.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
        client.publish(topic, &jobs).await?;
    }
    let consume = json!({ "topics": topics, "group": "g", "mode": "handler", "concurrency": 1, "prioritize": true });
    let mut worker = client.start("consume", consume);
    let mut urgent = 0;
    let mut overtaking = 0;
    for _ in 0..2 * jobs.len() {
        if worker.next("started").await?["topic"] == topics[0] {
            urgent += 1;
        } else if (1..jobs.len()).contains(&urgent) {
            overtaking += 1;
        }
    }
    // The second topic may answer first, and gets a turn whenever a busy node takes over 100 ms.
    ensure!(overtaking < jobs.len() / 2, "{overtaking} other jobs ran between the urgent ones");
    client.stop(worker).await
}

/// Reminders are rescheduled, listed over several pages, and cancelled by their IDs.
pub(super) async fn delayed_ids(_: &Suite, client: &DriverClient<'_>) -> Result<()> {
    let topic = client.create_topic(json!({ "partitions": 4, "dedup_window_ms": 60_000 })).await?;
    let reminder =
        |id: usize| json!({ "id": id.to_string(), "source": "shop", "delay_ms": 3_600_000, "replace": true });
    // A page has 1,000 events.
    let reminders: Vec<Value> = (0..1_004).chain([0, 1, 2]).map(reminder).collect();
    let receipts = client.publish(topic, &reminders).await?;
    ensure!(receipts.iter().all(|receipt| receipt["duplicate"] != true), "a replacement counts as a duplicate");

    for (source, expected) in [("", false), ("shop", true), ("shop", false)] {
        let cancel = json!({ "topic": topic, "event": { "id": "1", "source": source } });
        let result = client.call("cancel_delayed", cancel).await?;
        ensure!(result["cancelled"] == expected, "cancelling with the source {source:?} returned {result}");
    }

    let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
    client.publish(topic, &[json!({ "id": "2", "source": "shop", "replace": true })]).await?;
    let delivered = observer.next("event").await.context("a replacement without a delay is not delivered")?;
    ensure!(delivered["id"] == "2", "unexpected event {delivered}");
    client.stop(observer).await?;

    let first = client.call("list_delayed", json!({ "topic": topic })).await?;
    let last = client.call("list_delayed", json!({ "topic": topic, "page_token": first["next_page_token"] })).await?;
    ensure!(last["next_page_token"] == "", "the second page is not the last: {}", last["next_page_token"]);
    let pages = [&first, &last].into_iter().filter_map(|page| page["ids"].as_array());
    let mut listed: Vec<usize> = pages.flatten().filter_map(|id| id.as_str()?.parse().ok()).collect();
    listed.sort_unstable();
    ensure!(listed.iter().copied().eq([0].into_iter().chain(3..1_004)), "the waiting events are {listed:?}");
    Ok(())
}
