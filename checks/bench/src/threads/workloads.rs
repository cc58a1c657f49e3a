//! The workloads of `bench threads`. Each has enough clients and partitions to keep 16 cores busy.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::{BoxFuture, try_join_all};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Consumer};

use super::kafka_fetcher::{KafkaFetcher, RECORDS_PER_REQUEST};
use crate::budget::publishers_of;
use crate::calls::{self, Process};
use crate::closed_loop::{LoadClient, run_closed_loop};
use crate::parts::waits_for;

const TOPIC: &str = "threads";
const PARTITIONS: u32 = 256;
const CLIENTS: usize = 48;
const SMALL_BYTES: usize = 128;
const SMALL_PUBLISHERS: usize = 1_024;
const BULK_BYTES: usize = 1 << 10;
const BULK_PUBLISHERS: usize = 12;
const BULK_EVENTS: u64 = 8_192;
/// The backlog that readers get, from each of [`BULK_PUBLISHERS`].
const STORED_EVENTS: u64 = 200_000;
/// Each group reads the whole backlog, so that it outlasts a run.
const GROUPS: usize = 3;
const CONSUMER_CREDIT: u64 = 2_000;
const ACKS_PER_REQUEST: u64 = 100;
const CALLS_IN_FLIGHT: usize = 512;
const CALL_BYTES: usize = 100;

#[derive(Clone, Copy)]
pub(super) enum Workload {
    BulkPublish,
    SmallPublish,
    /// All consumers connect to one node, which leads a third of the partitions.
    Consume,
    KafkaFetch,
    /// All callers connect to one node, which is not the instance's home.
    ForwardedCall,
}

impl Workload {
    pub(super) const ALL: [Workload; 5] = [
        Workload::BulkPublish,
        Workload::SmallPublish,
        Workload::Consume,
        Workload::KafkaFetch,
        Workload::ForwardedCall,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Workload::BulkPublish => "publish 1 KiB in bulk",
            Workload::SmallPublish => "publish 128 B singly",
            Workload::Consume => "consume with acks through one node",
            Workload::KafkaFetch => "fetch with Kafka clients",
            Workload::ForwardedCall => "call through another node",
        }
    }
}

/// A workload, with what it needs in its cluster.
pub(super) struct Load<'a> {
    workload: Workload,
    cluster: &'a Cluster,
    _echo: Option<Process>,
}

impl<'a> Load<'a> {
    pub(super) async fn prepare(workload: Workload, cluster: &'a Cluster) -> Result<Load<'a>> {
        if matches!(workload, Workload::ForwardedCall) {
            return Ok(Load { workload, cluster, _echo: Some(calls::start_behind(cluster).await?) });
        }
        let clients = connect(&cluster.addresses()).await?;
        clients[0].topics().create(TOPIC, PARTITIONS).await.context("create the topic")?;
        if matches!(workload, Workload::Consume | Workload::KafkaFetch) {
            waits_for("events to be stored");
            let mut publishers = publishers_of(&clients, TOPIC, BULK_PUBLISHERS, SMALL_BYTES, STORED_EVENTS).await?;
            try_join_all(publishers.iter_mut().map(|publisher| publisher.send_request(0))).await?;
        }
        Ok(Load { workload, cluster, _echo: None })
    }

    /// Connects new clients. The future runs them in a closed loop, and returns the number of their events or calls.
    pub(super) async fn connect(&self, time: Duration) -> Result<BoxFuture<'static, Result<u64>>> {
        waits_for("clients");
        let addresses = self.cluster.addresses();
        Ok(match self.workload {
            Workload::BulkPublish => {
                let clients = connect(&addresses).await?;
                count(
                    publishers_of(&clients, TOPIC, BULK_PUBLISHERS, BULK_BYTES, BULK_EVENTS).await?,
                    BULK_EVENTS,
                    time,
                )
            }
            Workload::SmallPublish => {
                let clients = connect(&addresses).await?;
                count(publishers_of(&clients, TOPIC, SMALL_PUBLISHERS, SMALL_BYTES, 1).await?, 1, time)
            }
            Workload::Consume => count(consumers(&addresses[..1]).await?, ACKS_PER_REQUEST, time),
            Workload::KafkaFetch => {
                let fetchers = KafkaFetcher::for_topic(&self.cluster.kafka_addresses()[0], TOPIC, CLIENTS).await?;
                count(fetchers, RECORDS_PER_REQUEST, time)
            }
            Workload::ForwardedCall => {
                count(calls::callers(&addresses[1], CLIENTS, CALLS_IN_FLIGHT, CALL_BYTES).await?, 1, time)
            }
        })
    }
}

fn count(clients: Vec<impl LoadClient>, events_per_request: u64, time: Duration) -> BoxFuture<'static, Result<u64>> {
    Box::pin(async move {
        waits_for("responses");
        Ok(run_closed_loop(clients, time).await?.len() * events_per_request)
    })
}

/// Returns [`CLIENTS`] clients, spread over `addresses`.
async fn connect(addresses: &[String]) -> Result<Vec<Client>> {
    let connecting = addresses.iter().cycle().take(CLIENTS).map(|address| Client::connect([address.clone()]));
    try_join_all(connecting).await.context("connect")
}

async fn consumers(addresses: &[String]) -> Result<Vec<AckingConsumer>> {
    let prefix = crate::events::unique_name("group");
    let mut all = Vec::new();
    for (client, number) in connect(addresses).await?.iter().zip(0..) {
        let subscriber = client.subscriber(TOPIC).credit(CONSUMER_CREDIT);
        all.push(AckingConsumer(subscriber.group(&format!("{prefix}-{}", number % GROUPS)).await.context("join")?));
    }
    Ok(all)
}

struct AckingConsumer(Consumer);

impl LoadClient for AckingConsumer {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        for _ in 0..ACKS_PER_REQUEST {
            self.0.next().await?.handle.ack();
        }
        Ok(())
    }
}
