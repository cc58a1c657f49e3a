//! Measures a group with many holes: unacked events between acked ones.

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;
use weft_proto::v1::GroupOrder;
use weft_sdk::{Client, GroupSettings, StartAt};

use super::pushed::{CREDIT, STORED, fill};
use crate::figure::{CostMeter, Figure};
use crate::parts::waits_for;
use crate::process::resident_bytes;

pub(super) const HOLES: &str = "consumer, 1,000,000 holes in 40 partitions";

const COUNT: u64 = 1_000_000;
/// Gives each partition about 25,000 holes. Above `aside_events_max`, a partition stops delivering until some are
/// acked.
const PARTITIONS: u32 = 40;
/// Long enough that nothing is redelivered during the measurement.
const ACK_DEADLINE_MS: u32 = 600_000;

/// Measures the largest node's memory with the holes, and the cost of acking later events. Compare the latter with the
/// plain consumer figure.
pub(super) async fn holes(cluster: &Cluster, client: &Client) -> Result<Figure> {
    let topic = "holes";
    client.topics().create(topic, PARTITIONS).await.context("make the topic")?;
    fill(client, topic, 2 * COUNT).await?;
    // With ordering, the next event for a key would wait for the previous one's ack.
    let settings = GroupSettings {
        ack_deadline_ms: Some(ACK_DEADLINE_MS),
        order: Some(GroupOrder::None.into()),
        ..GroupSettings::default()
    };
    client.groups().create(topic, "bench", StartAt::Earliest, settings).await.context("make the group")?;
    let mut consumer = client.subscriber(topic).credit(CREDIT).group("bench").await.context("join")?;
    waits_for("the events with the holes");
    let mut holes = 0;
    for _ in 0..2 * COUNT {
        let delivery = consumer.next().await?;
        if delivery.offset % 2 == 0 {
            // A dropped delivery returns only after the ack deadline.
            holes += 1;
        } else {
            delivery.handle.ack();
        }
    }
    consumer.flush_acks().await?;
    let mut figure = Figure::new(HOLES);
    figure.count("holes", holes);
    let resident = cluster.pids().into_iter().map(resident_bytes).collect::<Result<Vec<u64>>>()?;
    figure.set("resident_mib_max", resident.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20));

    fill(client, topic, STORED).await?;
    waits_for("the events behind the holes");
    let meter = CostMeter::begin(cluster)?;
    for _ in 0..STORED {
        consumer.next().await?.handle.ack();
    }
    consumer.flush_acks().await?;
    meter.end()?.of(STORED, &mut figure);
    Ok(figure)
}
