//! The driver's `consume` operation, in each of its modes.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use weft_sdk::{
    Client, ConsumerBuilder, Delivery, HandlerError, Json, PauseSwitch, event, output, route_deletions, typed,
};

use super::command::Command;
use super::events::event_json;
use super::{Signal, error_json, print};

pub(super) async fn consume(client: Client, command: Command, switch: PauseSwitch, stop: Signal) -> Result<Value> {
    let id = command.id;
    let mut consumer =
        client.consumer(command.topics, &command.group).concurrency(command.concurrency).paused_by(&switch);
    if let Some(limit_ms) = command.handler_timeout_ms {
        consumer = consumer.timeout(Duration::from_millis(limit_ms));
    }
    if command.prioritize {
        consumer = consumer.prioritize();
    }
    if command.update_group {
        consumer = consumer.filter(&command.filter).update_group();
    }
    match command.mode.as_str() {
        "iterator" => iterate(consumer, id, stop).await?,
        "batch" => {
            let consumer = consumer.batch(command.max_events, Duration::from_millis(command.max_wait_ms));
            consumer
                .run_batch_until(stop, move |batch| async move {
                    print(id, "batch", batch.iter().map(delivery_json).collect());
                    batch.iter().try_for_each(fail_if_directed)
                })
                .await?;
        }
        mode @ ("typed" | "deletions") => {
            let handler = typed(Json, move |value: Value, delivery: Delivery| async move {
                println!("{}", json!({ "id": id, "value": value, "content_type": delivery.event.datacontenttype }));
                Ok(())
            });
            let on_delete = move |delivery: Delivery| async move {
                print(id, "deleted", delivery_json(&delivery));
                Ok(())
            };
            match mode {
                "typed" => consumer.run_until(stop, handler).await?,
                _ => consumer.run_until(stop, route_deletions(handler, on_delete)).await?,
            }
        }
        _ => consumer.run_until(stop, move |delivery| handle(client.clone(), id, delivery)).await?,
    }
    Ok(json!({}))
}

fn delivery_json(delivery: &Delivery) -> Value {
    let mut value = event_json(&delivery.event, delivery.topic(), delivery.partition, delivery.offset);
    value["attempt"] = delivery.attempt.into();
    value
}

fn fail_if_directed(delivery: &Delivery) -> Result<(), HandlerError> {
    match delivery.event.headers.get("fail-attempts") {
        Some(attempts) if delivery.attempt <= attempts.parse::<u32>()? => Err("the event asks for a failure".into()),
        _ => Ok(()),
    }
}

/// Prints `started`, and returns the delivery's position.
fn print_started(id: u64, delivery: &Delivery) -> Value {
    print(id, "started", delivery_json(delivery));
    json!({ "topic": delivery.topic(), "partition": delivery.partition, "offset": delivery.offset })
}

async fn iterate(consumer: ConsumerBuilder, id: u64, mut stop: Signal) -> Result<()> {
    let mut consumer = consumer.open().await?;
    loop {
        let delivery = tokio::select! { delivery = consumer.next() => delivery?, _ = &mut stop => break };
        let position = print_started(id, &delivery);
        if fail_if_directed(&delivery).is_err() {
            break;
        }
        delivery.handle.ack();
        print(id, "finished", position);
    }
    Ok(consumer.close().await?)
}

/// Prints `cancelled` if it is dropped while it holds a position.
struct CancellationGuard {
    id: u64,
    position: Option<Value>,
}

impl Drop for CancellationGuard {
    fn drop(&mut self) {
        if let Some(position) = self.position.take() {
            print(self.id, "cancelled", position);
        }
    }
}

async fn handle(client: Client, id: u64, delivery: Delivery) -> Result<(), HandlerError> {
    let position = print_started(id, &delivery);
    let headers = &delivery.event.headers;
    if let Some(sleep_ms) = headers.get("sleep-ms").filter(|_| delivery.attempt == 1) {
        let sleep = tokio::time::sleep(Duration::from_millis(sleep_ms.parse()?));
        let mut guard = CancellationGuard { id, position: Some(position.clone()) };
        sleep.await;
        guard.position.take();
    }
    fail_if_directed(&delivery)?;
    if let Some(delay_ms) = headers.get("postpone-ms") {
        delivery.handle.postpone(Duration::from_millis(delay_ms.parse()?))?;
    }
    if headers.contains_key(weft_batch::REPLY_TO) {
        client.reply(&delivery.event, event("", delivery.event.data.clone())).await?;
    }
    if let Some(topic) = headers.get("output-topic") {
        let copy = event(delivery.event.key.clone(), delivery.event.data.clone());
        delivery.handle.ack_and_publish([output(topic, copy.clone())])?;
        if headers.contains_key("ack-again") {
            let error = delivery.handle.ack_and_publish([output(topic, copy)]).err();
            print(id, "acked_again", json!({ "error": error.map(|error| error_json(&error.into())) }));
        }
    }
    if let Some(result) = headers.get("result") {
        delivery.handle.ack_with(result.clone())?;
    }
    if let Some(bytes) = headers.get("result-bytes") {
        // A Rust handler returns no result. If this one is too large, returning `Ok` acks without it.
        let _ = delivery.handle.ack_with(vec![b'r'; bytes.parse()?]);
    }
    print(id, "finished", position);
    Ok(())
}
