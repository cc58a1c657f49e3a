//! The publish workloads. Events are sent in waves, and each wave starts on idle nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use weft_batch::hashing::partition_with;
use weft_sdk::{Client, Partitioner, Producer};

use super::nodes::{CountedNodes, SHARDS, STEP_TIMEOUT};
use crate::figure::Figure;

const TOPIC: &str = "counts";
/// Enough partitions to find [`PARTITIONS_PER_SHARD`] on every shard.
const TOPIC_PARTITIONS: u32 = 64;
const PARTITIONS_PER_SHARD: usize = 2;

/// A publish workload. An operation is one event.
pub(super) struct Workload {
    pub(super) name: &'static str,
    clients: usize,
    producers: usize,
    event_bytes: usize,
    /// In each wave, each producer spreads this many events over this many partitions.
    events: usize,
    partitions: usize,
    /// Waves before the count begins. They open the streams, wake the shards and size the buffers.
    warm_up_waves: usize,
    waves: usize,
}

const ONE: Workload = Workload {
    name: "one publish",
    clients: 1,
    producers: 1,
    event_bytes: 128,
    events: 1,
    partitions: 1,
    warm_up_waves: 2,
    waves: 20,
};
const MANY: Workload = Workload { producers: 64, events: 8, partitions: 5, waves: 2, ..ONE };

/// A shard writes its segments once it has buffered 128 KiB. With this order and these warm-ups, that happens during no count
/// of small events, which one such write would distort.
pub(super) const WORKLOADS: [Workload; 4] = [
    ONE,
    Workload { name: "many publishers, 64 clients", clients: 64, warm_up_waves: 1, ..MANY },
    Workload { name: "many publishers, 64 producers in 8 clients", clients: 8, warm_up_waves: 3, ..MANY },
    Workload { name: "bulk, 1 KiB", event_bytes: 1 << 10, events: 8 * 120, partitions: 8, waves: 4, ..ONE },
];

/// The node that clients connect to, and a key for each partition that they use.
pub(super) struct Layout {
    entry: usize,
    /// The entry node leads one shard, whose partitions come last. The first partition's leader leads no other shard.
    keys: Vec<Bytes>,
}

impl Layout {
    /// Creates the topic, and waits until the leaders are balanced, which makes the layout the same in every run.
    pub(super) async fn create(nodes: &CountedNodes<'_>) -> Result<Layout> {
        let client = connect(&nodes.cluster.addresses()[0]).await?;
        client.topics().create(TOPIC, TOPIC_PARTITIONS).await?;
        let began = Instant::now();
        loop {
            let mut leaders = BTreeMap::<String, BTreeMap<u32, Vec<u32>>>::new();
            for partition in client.topics().describe(TOPIC).await?.partitions {
                leaders
                    .entry(partition.owner)
                    .or_default()
                    .entry(partition.shard)
                    .or_default()
                    .push(partition.partition);
            }
            let mut leaders = Vec::from_iter(leaders);
            leaders.sort_by_key(|(_, shards)| shards.len());
            leaders.rotate_left(1);
            let is_balanced = leaders.iter().map(|(_, shards)| shards.len()).eq([1, SHARDS - 2, 1]);
            if is_balanced && leaders.iter().all(|(name, _)| !name.is_empty()) {
                let entry =
                    nodes.cluster.names().iter().position(|name| *name == leaders[2].0).context("a known leader")?;
                let shards = leaders.iter().flat_map(|(_, shards)| shards.values());
                let keys =
                    shards.flat_map(|partitions| partitions.iter().take(PARTITIONS_PER_SHARD)).map(|it| key_of(*it));
                return Ok(Layout { entry, keys: keys.collect::<Result<_>>()? });
            }
            ensure!(began.elapsed() < STEP_TIMEOUT, "the leaders are not balanced: {leaders:?}");
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }
}

fn key_of(partition: u32) -> Result<Bytes> {
    let mut keys = (10_000..100_000).map(|number| format!("key-{number}"));
    let key = keys.find(|key| partition_with(Partitioner::Murmur2, key.as_bytes(), TOPIC_PARTITIONS) == partition);
    Ok(key.context("no key has the partition")?.into())
}

/// Connects a client that tolerates the slow nodes and sends no pings.
async fn connect(address: &str) -> Result<Client> {
    let builder = Client::builder().servers([address]).seeds_only().seed(1);
    Ok(builder.timeout(STEP_TIMEOUT).connect_timeout(STEP_TIMEOUT).keep_alive(4 * STEP_TIMEOUT).connect().await?)
}

impl Workload {
    /// Counts the nodes' work per event. `repeats` is the number of waves that run for each one that is accounted for.
    pub(super) async fn count(&self, nodes: &mut CountedNodes<'_>, layout: &Layout, repeats: usize) -> Result<Figure> {
        let mut clients = Vec::new();
        for _ in 0..self.clients {
            clients.push(connect(&nodes.cluster.addresses()[layout.entry]).await?);
        }
        let open = clients
            .iter()
            .cycle()
            .take(self.producers)
            .map(|client| client.producer(TOPIC).timeout(STEP_TIMEOUT).open());
        let producers = futures::future::try_join_all(open).await?;
        for _ in 0..self.warm_up_waves {
            self.wave(nodes, layout, &producers).await?;
        }
        nodes.begin().await?;
        for _ in 0..self.waves * repeats {
            self.wave(nodes, layout, &producers).await?;
        }
        nodes.end(self.name, self.waves * self.producers * self.events).await
    }

    async fn wave(&self, nodes: &CountedNodes<'_>, layout: &Layout, producers: &[Producer]) -> Result<()> {
        nodes.settle().await?;
        let data = Bytes::from(vec![b'x'; self.event_bytes]);
        let send = async {
            for (number, producer) in producers.iter().enumerate() {
                for index in 0..self.events {
                    let key = &layout.keys[(number + index * self.partitions / self.events) % layout.keys.len()];
                    producer.push(weft_sdk::event(key.clone(), data.clone())).await?;
                }
            }
            anyhow::Ok(())
        };
        match self.producers {
            1 => send.await?,
            _ => nodes.while_suspended(layout.entry, send).await??,
        }
        for producer in producers {
            producer.flush().await?;
        }
        Ok(())
    }
}
