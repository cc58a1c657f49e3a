//! The Rust SDK's producer, which packs batches and chooses partitions itself.

use anyhow::Result;
use tonic::async_trait;
use weft_sdk::Client;

use crate::behaviour::frontend::{Frontend, Publish, Rejection, Stored};

pub(super) struct RustProducer;

#[async_trait]
impl Frontend for RustProducer {
    fn name(&self) -> &'static str {
        "rust-producer"
    }

    async fn publish(&self, address: &str, publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        let client = Client::connect([address]).await?;
        let producer = client.producer(publish.topic).ack(publish.ack).open().await.map_err(Rejection::from)?;
        let mut pending = Vec::new();
        for event in publish.events {
            pending.push(producer.send(event.clone()).await);
        }

        let mut results = Vec::new();
        for sent in pending {
            let receipt = async { sent?.await }.await;
            results.push(receipt.map_err(Rejection::from).map(|receipt| Stored {
                partition: receipt.partition,
                offset: receipt.offset,
                ticket: receipt.ticket,
                duplicate: receipt.batch.duplicate,
            }));
        }
        Ok(results)
    }
}
