//! Publishers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt as _;
use weft_sdk::producer::EventReceipt;
use weft_sdk::{Ack, Compression, Error, Receipt, Retry};

use super::{Phase, RETRY_DELAY, TOPIC, WorkloadContext, event};
use crate::history::HistoryEvent;

/// How long a producer tries; longer than any fault lasts.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs an idempotent producer, whose events must be stored once and in order across failovers.
pub(super) async fn idempotent(shared: WorkloadContext, number: usize) {
    let who = format!("producer-{number}");
    let mut rng = shared.rng(number as u64);
    let client = shared.connect_with_retry(number).await;
    // Producers use different codecs, and every reader must decode all of them.
    let compression = [Compression::None, Compression::Lz4, Compression::Zstd][number % 3];
    let producer = loop {
        let producer = client.producer(TOPIC).timeout(TIMEOUT).linger(Duration::from_millis(5));
        match producer.compression(compression).open().await {
            Ok(producer) => break producer,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    while shared.phase() == Phase::Storm {
        for _ in 0..rng.random_range(1..6) {
            let id = shared.next_id();
            let event = event(id, &mut rng);
            let key = String::from_utf8_lossy(&event.key).into_owned();
            invoke(&shared, &who, id, key, true);
            match producer.send(event).await {
                Ok(pending) => {
                    let shared = shared.clone();
                    let who = who.clone();
                    tokio::spawn(async move {
                        record_result(&shared, &who, id, pending.await.map(|receipt| of_event(&receipt)))
                    });
                }
                Err(error) => record_result(&shared, &who, id, Err(error)),
            }
        }
        shared.pause(rng.random_range(5..80)).await;
    }
    let _ = producer.close().await;
    std::future::pending().await
}

/// Sends unary publishes through any node, without retries.
pub(super) async fn plain(shared: WorkloadContext, number: usize) {
    let who = format!("plain-{number}");
    let mut rng = shared.rng(10 + number as u64);
    let mut client = shared.connect_with_retry(number).await;
    while shared.phase() == Phase::Storm {
        if rng.random_bool(0.05) {
            client = shared.connect_with_retry(rng.random_range(0..7)).await;
        }
        let ids: Vec<u64> = (0..rng.random_range(1..4)).map(|_| shared.next_id()).collect();
        let events: Vec<_> = ids.iter().map(|id| event(*id, &mut rng)).collect();
        for (id, event) in ids.iter().zip(&events) {
            let key = String::from_utf8_lossy(&event.key).into_owned();
            invoke(&shared, &who, *id, key, false);
        }
        match client.publish(TOPIC, events, Ack::Committed).await {
            Ok(results) => ids.iter().zip(results).for_each(|(id, result)| record_result(&shared, &who, *id, result)),
            Err(error) => ids.iter().for_each(|id| record_result(&shared, &who, *id, Err(error.clone()))),
        }
        shared.pause(rng.random_range(10..120)).await;
    }
    std::future::pending().await
}

/// Converts the receipt of one event in a batch to a single-event receipt.
pub(super) fn of_event(receipt: &EventReceipt) -> Receipt {
    Receipt { offset: receipt.offset, count: 1, ..Receipt::clone(&receipt.batch) }
}

pub(super) fn invoke(shared: &WorkloadContext, who: &str, id: u64, key: String, idempotent: bool) {
    shared.open.fetch_add(1, Ordering::Relaxed);
    shared.history.add(who, HistoryEvent::PublishInvoke { id, key, idempotent });
}

pub(super) fn record_result(shared: &WorkloadContext, who: &str, id: u64, result: Result<Receipt, Error>) {
    shared.history.add(who, result_entry(who, id, result));
    shared.open.fetch_sub(1, Ordering::Relaxed);
}

/// Converts a publish's result to a history entry.
pub(super) fn result_entry(who: &str, id: u64, result: Result<Receipt, Error>) -> HistoryEvent {
    match result {
        Ok(Receipt { partition, offset: Some(offset), epoch, fsynced_nodes: fsynced, duplicate, .. }) => {
            HistoryEvent::PublishOk { id, partition, offset, epoch, fsynced, duplicate }
        }
        Ok(receipt) => HistoryEvent::PublishUnknown { id, error: format!("a receipt without an offset: {receipt:?}") },
        Err(error) if matches!(error.retry(), Retry::Never | Retry::Same) && who.starts_with("plain") => {
            HistoryEvent::PublishFail { id, error: error.to_string() }
        }
        Err(error) => HistoryEvent::PublishUnknown { id, error: error.to_string() },
    }
}
