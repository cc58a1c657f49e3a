//! The driver's operations on topics, groups, events and keys, other than consuming.

use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use weft_sdk::{Ack, Client, CreateTopicRequest, GroupSettings, KeyValue, Partitioner, Receipt, Retention, StartAt};

use super::command::Command;
use super::events::{decode, encode, event_json, receipt_json};
use super::{Signal, error_json, print, services};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(client: Client, command: Command, stop: Signal) -> Result<Value> {
    let topic = &command.topic;
    match command.op.as_str() {
        "create_topic" => {
            let partitioner = if command.partitioner == "weft" { Partitioner::Weft } else { Partitioner::Murmur2 };
            let request = CreateTopicRequest {
                name: command.topic,
                partitions: command.partitions,
                event_bytes_max: command.event_bytes_max,
                dedup_window_ms: command.dedup_window_ms,
                retention: command.compacted.then(|| Retention { compacted: Some(true), ..Retention::default() }),
                partitioner: partitioner.into(),
                ..CreateTopicRequest::default()
            };
            client.topics().create_from(request).await?;
        }
        "describe_topic" => {
            return Ok(json!({ "partitions": client.topics().describe(topic).await?.partitions.len() }));
        }
        "set_partitions" => {
            let changed = client.topics().partitions(topic, command.partitions).await?;
            return Ok(json!({ "partitions": changed.partitions }));
        }
        "truncate" => {
            let before = command.offset.map_or(StartAt::Now, StartAt::Offset);
            let truncated = client.topics().truncate(topic, command.partition, before).await?;
            let starts: Value = truncated.iter().map(|it| (it.partition.to_string(), it.start_offset)).collect();
            return Ok(json!({ "starts": starts }));
        }
        "cancel_delayed" => {
            let event = command.event.into_event()?;
            return Ok(json!({ "cancelled": client.schedules().cancel_id(topic, &event.source, &event.id).await? }));
        }
        "list_delayed" => {
            let page = client.schedules().delayed(topic, &command.page_token).await?;
            let ids: Vec<&str> = page.events.iter().map(|event| event.id.as_str()).collect();
            return Ok(json!({ "ids": ids, "next_page_token": page.next_page_token }));
        }
        "create_group" => {
            let Command { ack_deadline_ms, max_deliveries, keep_results_ms, .. } = command;
            let settings =
                GroupSettings { ack_deadline_ms, max_deliveries, keep_results_ms, ..GroupSettings::default() };
            client.groups().create(topic, &command.group, StartAt::Earliest, settings).await?;
        }
        "describe_group" => {
            let group = client.groups().describe(topic, &command.group).await?.group;
            return Ok(json!({ "ack_deadline_ms": group.map(|group| group.ack_deadline_ms) }));
        }
        "describe_job" | "wait_job" | "cancel_job" => return job(client, command).await,
        "send_unread" => {
            let producer = client.producer(topic).open().await?;
            for input in command.events {
                drop(producer.send(input.into_event()?).await?);
            }
            if command.mode == "flush" {
                producer.flush().await?;
            } else {
                producer.close().await?;
            }
        }
        "request" => {
            let reply = client.request(topic, command.event.into_event()?, REPLY_TIMEOUT).await?;
            return Ok(json!({ "event": event_json(&reply, topic, 0, 0) }));
        }
        "observe" => tokio::select! { observed = observe(client, command) => observed?, _ = stop => {} },
        "kv_watch" => tokio::select! { watched = watch(client, command) => watched?, _ = stop => {} },
        "kv_get" | "kv_put" | "kv_delete" => return within(command.timeout_ms, key_value(client, command)).await,
        "lock" => return within(command.timeout_ms, lock(client, command, stop)).await,
        "submit_call" | "get_call" | "wait_call" | "cancel_call" => {
            return services::queued_call(client, command).await;
        }
        "serve" => services::serve(client, command, stop).await?,
        "call" => return services::call(client, command).await,
        other => bail!("unknown operation {other}"),
    }
    Ok(json!({}))
}

async fn job(client: Client, command: Command) -> Result<Value> {
    let Command { topic, group, partition, offset, ticket, .. } = command;
    let event = command.event.into_event()?;
    let handle = match partition {
        Some(partition) => {
            client.groups().job(&topic, &group, &Receipt { partition, offset, ticket, ..Receipt::default() })
        }
        None => client.groups().job_with_id(&topic, &group, &event.source, &event.id),
    };
    let job = match command.op.as_str() {
        "describe_job" => handle.describe().await?,
        "wait_job" => handle.wait(Duration::from_millis(command.wait_ms)).await?,
        _ => handle.cancel().await?,
    };
    let state = job.state().as_str_name().trim_start_matches("JOB_STATE_");
    Ok(json!({ "state": state, "result": encode(&job.result.unwrap_or_default()) }))
}

/// Submits the events after those of the `previous` command, and then drops `submitted`.
pub(super) async fn publish(
    client: Client,
    command: Command,
    previous: Option<Signal>,
    submitted: oneshot::Sender<()>,
) -> Result<Value> {
    if let Some(previous) = previous {
        let _ = previous.await;
    }
    let ack = if command.ack == "handled" { Ack::Handled } else { Ack::Committed };
    within(command.timeout_ms, submit(client, command, ack, submitted)).await
}

async fn within(timeout_ms: Option<u64>, operation: impl Future<Output = Result<Value>>) -> Result<Value> {
    let timeout = timeout_ms.map_or(Duration::MAX, Duration::from_millis);
    let outcome = tokio::time::timeout(timeout, Box::pin(operation)).await;
    outcome.unwrap_or_else(|elapsed| Err(weft_sdk::Error::Deadline(elapsed.to_string().into()).into()))
}

async fn submit(client: Client, command: Command, ack: Ack, submitted: oneshot::Sender<()>) -> Result<Value> {
    let mut submissions = Vec::new();
    for input in command.events {
        submissions.push(client.send_with(&command.topic, input.into_event()?, ack).await);
    }
    drop(submitted);

    let mut results = Vec::new();
    for submission in submissions {
        results.push(match async { submission?.await }.await {
            Ok(receipt) => receipt_json(&receipt),
            Err(error) => json!({ "error": error_json(&error.into()) }),
        });
    }
    Ok(json!({ "results": results }))
}

async fn observe(client: Client, command: Command) -> Result<()> {
    let start = if command.start == "earliest" { StartAt::Earliest } else { StartAt::Now };
    let subscriber = client.subscriber(&command.topic).start(start);
    let mut observer = if command.until_end { subscriber.until_end() } else { subscriber }.observe().await?;
    while let Some(observed) = observer.next().await? {
        print(command.id, "event", event_json(&observed.event()?, &command.topic, observed.partition, observed.offset));
    }
    Ok(())
}

fn store(client: &Client, command: &Command) -> KeyValue {
    let store = client.key_value(&command.topic);
    match command.ttl_ms {
        Some(ttl_ms) => store.with_ttl(Duration::from_millis(ttl_ms)),
        None => store,
    }
}

async fn lock(client: Client, command: Command, stop: Signal) -> Result<Value> {
    let builder = store(&client, &command).lock(decode(&command.key)?);
    let acquired = if command.r#try { builder.try_acquire().await? } else { Some(builder.acquire().await?) };
    let Some(lock) = acquired else { return Ok(json!({ "outcome": "busy" })) };
    print(command.id, "locked", json!({ "token": lock.token() }));
    tokio::select! { () = lock.lost() => {}, _ = stop => {} }
    let outcome = if lock.is_held() { "released" } else { "lost" };
    lock.release().await?;
    Ok(json!({ "outcome": outcome }))
}

async fn key_value(client: Client, command: Command) -> Result<Value> {
    let store = store(&client, &command);
    let key = decode(&command.key)?;
    let data = decode(&command.data)?;
    let offset = match (command.op.as_str(), command.if_offset) {
        ("kv_get", _) => {
            return Ok(match store.get(key).await? {
                Some(entry) => json!({ "found": true, "data": encode(&entry.event.data), "offset": entry.offset }),
                None => json!({ "found": false }),
            });
        }
        ("kv_delete", _) => store.delete(key).await?,
        (_, Some(offset)) => store.compare_and_set(key, offset, data).await?,
        (_, None) if command.if_absent => store.create(key, data).await?,
        (_, None) => store.put(key, data).await?,
    };
    Ok(json!({ "offset": offset }))
}

async fn watch(client: Client, command: Command) -> Result<()> {
    let mut watch = client.key_value(&command.topic).watch(decode(&command.key)?).await?;
    loop {
        let entry = watch.next().await?;
        let change = json!({
            "key": encode(&entry.key), "data": encode(&entry.event.data), "offset": entry.offset, "deleted": entry.is_deleted(),
        });
        print(command.id, "change", change);
    }
}
