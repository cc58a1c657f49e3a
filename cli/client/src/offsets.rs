//! Offsets on the command line. In a restored or recreated topic, Kafka clients see other offsets than Weft's.

use weft_cli_base::failure::Failure;
use weft_cluster_base::kafka_offsets::{KafkaNumbering, check_outside_gaps};
use weft_proto::v1::OffsetHistory;
use weft_sdk::Client;

/// Returns Weft's offset for one that Kafka clients see. `partition` may be omitted if the topic has only one.
pub(crate) async fn from_kafka(
    client: &Client,
    topic: &str,
    partition: Option<u32>,
    kafka_offset: u64,
) -> Result<u64, Failure> {
    if partition.is_none() && client.topics().describe(topic).await?.partitions.len() > 1 {
        return Err(Failure::invalid("a Kafka offset applies to one partition; specify --partition"));
    }
    let partition = partition.unwrap_or(0);
    Ok(KafkaNumbering::new(&histories(client, topic, partition).await?, partition).record_at(kafka_offset))
}

/// Rejects an offset that is inside a gap hidden from Kafka clients, in `partition` or else in every partition.
///
/// The API accepts such offsets, because programs that outlive a restore continue from them.
pub(crate) async fn check(client: &Client, topic: &str, partition: Option<u32>, offset: u64) -> Result<(), Failure> {
    // The command may not need the permission to read histories, and it reports other errors itself.
    let Ok(histories) = histories(client, topic, partition.unwrap_or(0)).await else { return Ok(()) };
    let partitions = match partition {
        Some(partition) => partition..=partition,
        None => 0..=client.topics().describe(topic).await?.partitions.len().saturating_sub(1) as u32,
    };
    check_outside_gaps(&histories, partitions, offset)
        .map_err(|error| Failure::invalid(error.message).and("--kafka-offset translates a Kafka offset"))
}

async fn histories(client: &Client, topic: &str, partition: u32) -> Result<Vec<OffsetHistory>, Failure> {
    // From the largest ticket, the export has no delayed events.
    Ok(client.backups().export_partition(topic, partition, u64::MAX).await?.histories)
}
