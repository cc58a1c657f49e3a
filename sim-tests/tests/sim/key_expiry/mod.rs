//! Keys that expire or that retention deletes, locks, and keys that Kafka clients put into other partitions.

mod locks;
mod misplaced;
mod retention;
mod ttl;

use std::time::Duration;

use weft_sdk::{Client, Error, KeyValue, Retention};
use weft_sim::guarantees::p13_key_expiry;
use weft_sim::workload::WorkloadContext;

const TOPIC: &str = "state";

/// Creates a compacted topic.
async fn create(client: &Client, partitions: u32, retention: Retention) -> Result<KeyValue, Error> {
    let retention = Retention { compacted: Some(true), ..retention };
    client.topics().create_kept(TOPIC, partitions, 0, Duration::ZERO, retention).await?;
    Ok(client.key_value(TOPIC))
}

fn assert_guarantee(shared: &WorkloadContext) {
    let broken = p13_key_expiry::check(&shared.history.entries());
    assert!(broken.is_empty(), "P13, {} violations: {:#?}", broken.len(), &broken[..broken.len().min(10)]);
}
