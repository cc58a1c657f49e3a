//! Resets the offsets of a Kafka group.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use weft_cli_base::args::SeekKafkaGroup;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_sdk::kafka_groups::KafkaGroupOffset;
use weft_sdk::{Client, PartitionDescription, StartAt};

use crate::offsets;

/// Number of partitions that are searched for a time concurrently.
const CONCURRENT_SEARCHES: usize = 8;

pub(super) async fn run(seek: &SeekKafkaGroup, client: &Client, output: &mut Output) -> Result<(), Failure> {
    let group = &seek.group;
    let topics: BTreeSet<String> = match &seek.topic {
        Some(topic) => [topic.clone()].into(),
        None => client.kafka_groups().describe(group).await?.offsets.into_iter().map(|offset| offset.topic).collect(),
    };
    if topics.is_empty() {
        return Err(Failure::invalid(format!(
            "Kafka group {group} has no committed offsets; name a topic with --topic"
        )));
    }
    // Resolved once, so that all partitions move to the same instant.
    let time_ms = seek.to_time.map(|since| since.ms());
    let mut offsets = Vec::new();
    for topic in &topics {
        let partitions = select_partitions(client, topic, seek.partition).await?;
        let targets = partitions.iter().map(|partition| target_offset(client, topic, partition, seek, time_ms));
        let targets = futures::stream::iter(targets).buffered(CONCURRENT_SEARCHES);
        offsets.extend(targets.try_collect::<Vec<_>>().await?);
    }
    client.kafka_groups().set_offsets(group, offsets.clone()).await?;

    if output.json {
        let object = |it: &KafkaGroupOffset| json!({"topic": it.topic, "partition": it.partition, "offset": it.offset});
        return output.line(Value::from_iter(offsets.iter().map(object)));
    }
    output.line(format_args!("moved Kafka group {group} to:\n"))?;
    let row = |it: KafkaGroupOffset| vec![it.topic, it.partition.to_string(), it.offset.to_string()];
    output.table(&["topic", "partition", "offset"], offsets.into_iter().map(row).collect())
}

async fn select_partitions(
    client: &Client,
    topic: &str,
    only: Option<u32>,
) -> Result<Vec<PartitionDescription>, Failure> {
    let mut partitions = client.topics().describe(topic).await?.partitions;
    let Some(only) = only else { return Ok(partitions) };
    let last = partitions.len().saturating_sub(1);
    partitions.retain(|partition| partition.partition == only);
    if partitions.is_empty() {
        return Err(Failure::invalid(format!("topic {topic} has no partition {only}; its partitions are 0 to {last}")));
    }
    Ok(partitions)
}

async fn target_offset(
    client: &Client,
    topic: &str,
    description: &PartitionDescription,
    seek: &SeekKafkaGroup,
    time_ms: Option<i64>,
) -> Result<KafkaGroupOffset, Failure> {
    let partition = description.partition;
    let Some((start, end)) = description.start_offset.zip(description.end_offset) else {
        return Err(Failure::no_owner(format!(
            "the leader of partition {partition} of topic {topic} is not responding, so no offset was changed; see `weft \
             cluster status`"
        )));
    };
    let to_offset = match seek.to_offset {
        Some(offset) if seek.kafka_offset => Some(offsets::from_kafka(client, topic, Some(partition), offset).await?),
        Some(offset) => {
            offsets::check(client, topic, seek.partition, offset).await?;
            Some(offset)
        }
        None => None,
    };
    let offset = match time_ms {
        Some(time_ms) => {
            let subscriber = client.subscriber(topic).partition(partition).start(StartAt::Time(time_ms)).until_end();
            subscriber.observe().await?.next().await?.map_or(end, |event| event.offset)
        }
        // A consumer would replace an offset outside the partition according to its `auto.offset.reset`.
        None => to_offset.unwrap_or(if seek.to_end { end } else { start }).max(start).min(end),
    };
    let offset = i64::try_from(offset).unwrap_or(i64::MAX);
    Ok(KafkaGroupOffset { topic: topic.to_owned(), partition, offset, ..KafkaGroupOffset::default() })
}
