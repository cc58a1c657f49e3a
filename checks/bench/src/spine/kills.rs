//! Measures failover: the time from `kill -9` of a partition's owner to the next committed publish on that partition.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use weft_batch::hashing::partition_with;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client, Partitioner};

use crate::events::{Events, KEYS, PARTITIONS, topic};
use crate::figure::{Figure, micros};
use crate::parts::waits_for;

pub(super) const NAME: &str = "kill";

/// The time budget for one kill, including the restart, in a healthy cluster.
pub(super) const EACH_MAX: Duration = Duration::from_secs(10);

/// How long a restarted node may take to catch up.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// Kills the owner of each partition in turn, while a client of the other nodes publishes to that partition.
pub(super) async fn kills(cluster: &mut Cluster, count: u32) -> Result<Figure> {
    let topic = topic(&Client::connect(cluster.addresses()).await?, "kills").await?;
    kills_at(cluster, &topic, PARTITIONS, count).await
}

/// Like [`kills`], but uses an existing topic.
pub(crate) async fn kills_at(cluster: &mut Cluster, topic: &str, partitions: u32, count: u32) -> Result<Figure> {
    let servers = cluster.addresses();
    let events = Events::of(128);
    let mut histogram = micros();
    for kill in 0..count {
        let partition = kill % partitions;
        let victim = owner(cluster, topic, partition).await?;
        let others = (1..servers.len()).map(|step| servers[(victim + step) % servers.len()].clone());
        let client = Client::builder().servers(others).timeout(CATCH_UP_MAX).connect().await?;
        let of_partition =
            |number: &u64| partition_with(Partitioner::Murmur2, &events.make(*number).key, partitions) == partition;
        let number = (0..KEYS).find(of_partition).context("a key of the partition")?;
        waits_for("a receipt before a kill");
        publish(&client, topic, &events, number).await.context("before the kill")?;
        cluster.kill(victim)?;
        let killed = Instant::now();
        waits_for("a receipt after a kill");
        while let Err(error) = publish(&client, topic, &events, number).await {
            anyhow::ensure!(killed.elapsed() < CATCH_UP_MAX, "nothing is committed after kill {kill}: {error}");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let took = killed.elapsed();
        eprintln!("kill {kill}: {} owned partition {partition}; {took:?}", cluster.names()[victim]);
        histogram.saturating_record(took.as_micros() as u64);
        waits_for("the killed node to catch up");
        cluster.start_node(victim)?;
        cluster.wait_healthy(CATCH_UP_MAX).await.with_context(|| format!("after kill {kill}"))?;
    }
    let mut figure = Figure::new(NAME);
    figure.percentiles(&histogram);
    figure.count("kills", histogram.len());
    Ok(figure)
}

async fn publish(client: &Client, topic: &str, events: &Events, number: u64) -> Result<()> {
    for result in client.publish(topic, vec![events.make(number)], Ack::Committed).await? {
        result?;
    }
    Ok(())
}

/// Returns the index of the node that owns a partition.
async fn owner(cluster: &Cluster, topic: &str, partition: u32) -> Result<usize> {
    let client = Client::connect(cluster.addresses()).await?;
    let described = client.topics().describe(topic).await?;
    let placement = described.partitions.iter().find(|it| it.partition == partition).context("the partition")?;
    let index = cluster.names().iter().position(|name| *name == placement.owner);
    index.with_context(|| format!("partition {partition} has no owner"))
}
