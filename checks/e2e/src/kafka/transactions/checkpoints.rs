//! The requests with which Flink's exactly-once sink recovers from a checkpoint.

use anyhow::{Context, Result, bail, ensure};

use super::super::endpoint::Endpoint;
use super::producer::{Protocol, RawProducer};
use super::read_committed;

/// `kafka` is a cluster of one node.
pub(super) async fn check(kafka: &Endpoint<'_>) -> Result<()> {
    for (topic, protocol) in [("sink.classic", Protocol::Classic), ("sink.kip-890", Protocol::Kip890)] {
        recover(kafka, topic, protocol).await.with_context(|| format!("recover {topic}"))?;
    }
    Ok(())
}

/// The sink uses one transactional ID per checkpoint. It fails with three open, of which only the first is in a checkpoint.
async fn recover(kafka: &Endpoint<'_>, topic: &str, protocol: Protocol) -> Result<()> {
    kafka.create_topic(topic, 1, &[]).await?;
    let init =
        async |checkpoint: i32| RawProducer::init(&kafka.bootstrap, &format!("{topic}-0-{checkpoint}"), protocol).await;
    let mut open = Vec::new();
    for checkpoint in 1..=3 {
        let mut producer = init(checkpoint).await?;
        producer.send(topic, &format!("checkpoint {checkpoint}")).await?;
        open.push(producer);
    }

    // Each recovery commits the checkpoint's transaction again, without InitProducerId.
    for recovery in 1..=2 {
        open[0].clone().end(true).await.with_context(|| format!("commit in recovery {recovery}"))?;
    }
    // The sink aborts later transactions by initializing their IDs, until an epoch of 0 shows an unused one.
    let mut epochs = Vec::new();
    for checkpoint in 2..=4 {
        epochs.push(init(checkpoint).await?.epoch);
    }
    ensure!(epochs[0] > 0 && epochs[1] > 0 && epochs[2] == 0, "two used IDs and a new one have the epochs {epochs:?}");
    let Err(error) = open[1].end(true).await else { bail!("the failed sink committed an aborted transaction") };
    ensure!(format!("{error:#}").contains("PRODUCER_FENCED"), "the failed sink's commit failed with {error:#}");

    let mut resumed = init(2).await?;
    resumed.send(topic, "resumed").await?;
    resumed.end(true).await?;
    let read = read_committed(kafka, topic).await?;
    ensure!(read == ["checkpoint 1", "resumed"], "a read_committed consumer read {read:?}");
    Ok(())
}
