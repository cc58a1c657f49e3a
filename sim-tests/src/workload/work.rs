//! A publisher that waits until the group has handled its events, and one that relies on deduplication to resend
//! safely.

use std::time::Duration;

use rand::RngExt as _;
use weft_sdk::producer::EventReceipt;
use weft_sdk::{Ack, Event, HandledAs};

use super::consume::GROUP;
use super::publish::{invoke, of_event, record_result, result_entry};
use super::{Phase, RETRY_DELAY, TOPIC, WorkloadContext, event};
use crate::history::HistoryEvent;

/// How long a batch is retried; longer than any fault lasts.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a publish waits for the group, which catches up once the faults have ended.
const HANDLED_TIMEOUT: Duration = Duration::from_secs(60);

/// A producer whose receipts come when the group has handled its events.
pub(super) async fn waiting(shared: WorkloadContext, number: usize) {
    let who = format!("waiting-{number}");
    let mut rng = shared.rng(40 + number as u64);
    let client = shared.connect_with_retry(number).await;
    while client.groups().describe(TOPIC, GROUP).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let producer = loop {
        match client.producer(TOPIC).timeout(TIMEOUT).handled(&[GROUP], HANDLED_TIMEOUT).open().await {
            Ok(producer) => break producer,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    while shared.phase() == Phase::Storm {
        let id = shared.next_id();
        let event = event(id, &mut rng);
        invoke(&shared, &who, id, String::from_utf8_lossy(&event.key).into_owned(), true);
        match producer.send(event).await {
            Ok(pending) => {
                let shared = shared.clone();
                let who = who.clone();
                tokio::spawn(async move {
                    let outcome = pending.await;
                    if let Ok(receipt) = &outcome {
                        record_handled(&shared, &who, id, receipt);
                    }
                    record_result(&shared, &who, id, outcome.map(|receipt| of_event(&receipt)));
                });
            }
            Err(error) => record_result(&shared, &who, id, Err(error)),
        }
        shared.pause(rng.random_range(20..150)).await;
    }
    let _ = producer.close().await;
    std::future::pending().await
}

fn record_handled(shared: &WorkloadContext, who: &str, id: u64, receipt: &EventReceipt) {
    let partition = receipt.partition;
    let offset = receipt.offset.unwrap_or(u64::MAX);
    if receipt.batch.ack() == Ack::Handled {
        let parked = receipt.handled.iter().any(|handled| handled.outcome() == HandledAs::Parked);
        shared.history.add(who, HistoryEvent::Handled { id, partition, offset, parked });
    }
}

/// Resends each event through any node until it has a receipt, and sometimes once more. The topic deduplicates by event
/// ID.
pub(super) async fn repeating(shared: WorkloadContext) {
    const WHO: &str = "repeating";
    let mut rng = shared.rng(50);
    while shared.phase() == Phase::Storm {
        let id = shared.next_id();
        let event = event(id, &mut rng);
        invoke(&shared, WHO, id, String::from_utf8_lossy(&event.key).into_owned(), false);
        let receipt = publish_with_retry(&shared, &event, rng.random_range(0..7)).await;
        record_result(&shared, WHO, id, Ok(receipt));
        if rng.random_bool(0.3) {
            let again = publish_with_retry(&shared, &event, rng.random_range(0..7)).await;
            shared.history.add(WHO, result_entry(WHO, id, Ok(again)));
        }
        shared.pause(rng.random_range(10..100)).await;
    }
    std::future::pending().await
}

async fn publish_with_retry(shared: &WorkloadContext, event: &Event, mut node: usize) -> weft_sdk::Receipt {
    loop {
        let client = shared.connect_with_retry(node).await;
        if let Ok(mut results) = client.publish(TOPIC, vec![event.clone()], Ack::Committed).await
            && let Some(Ok(receipt)) = results.pop()
        {
            return receipt;
        }
        node += 1;
    }
}
