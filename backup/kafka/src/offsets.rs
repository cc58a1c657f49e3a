//! Queries partitions' leaders for offsets.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use weft_kafka_wire::messages::list_offsets::{
    EARLIEST, LATEST, ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use weft_kafka_wire::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};

use crate::brokers::BrokerPool;
use crate::error::{SourceError, check, omitted};
use crate::topics::{ClusterLayout, TopicPartition};

/// The replica ID of a consumer.
const CONSUMER: i32 = -1;

pub(crate) type PartitionOffsets = BTreeMap<TopicPartition, u64>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Boundary {
    Start,
    /// The first offset of an open transaction, or else the end.
    Stable,
    End,
}

/// Returns an offset for every partition in the layout.
pub(crate) async fn list_offsets(
    pool: &BrokerPool,
    layout: &ClusterLayout,
    boundary: Boundary,
) -> Result<PartitionOffsets, SourceError> {
    let leaders = layout.leaders.iter().filter(|(_, led)| !led.is_empty());
    let offsets = try_join_all(leaders.map(|(address, led)| list_at(pool, address, led, boundary))).await?;
    Ok(offsets.into_iter().flatten().collect())
}

async fn list_at(
    pool: &BrokerPool,
    address: &str,
    led: &BTreeMap<TopicPartition, i32>,
    boundary: Boundary,
) -> Result<PartitionOffsets, SourceError> {
    let timestamp = if boundary == Boundary::Start { EARLIEST } else { LATEST };
    let mut topics: Vec<ListOffsetsTopic> = Vec::new();
    for (id, &current_leader_epoch) in led {
        let partition = ListOffsetsPartition { partition_index: id.index, current_leader_epoch, timestamp };
        match topics.last_mut() {
            Some(topic) if topic.name == id.topic => topic.partitions.push(partition),
            _ => topics.push(ListOffsetsTopic { name: id.topic.clone(), partitions: vec![partition] }),
        }
    }
    let isolation_level = (boundary == Boundary::Stable).into();
    let request = ListOffsetsRequest { replica_id: CONSUMER, isolation_level, topics, ..Default::default() };

    let mut offsets = PartitionOffsets::new();
    // From version 5 on, a new leader returns an error instead of an end that is too low (KIP-207).
    for topic in pool.call(address, 5..=7, &request).await?.topics {
        for partition in topic.partitions {
            let id = TopicPartition { topic: topic.name.clone(), index: partition.partition_index };
            check(partition.error_code, &id)?;
            offsets.extend(u64::try_from(partition.offset).ok().map(|offset| (id, offset)));
        }
    }
    led.keys().map(|id| offsets.remove_entry(id).ok_or_else(|| omitted(id))).collect()
}

/// Returns the offset after the last record of `leader_epoch` (KIP-320), unless the leader does not know that epoch.
pub(crate) async fn end_of_epoch(
    pool: &BrokerPool,
    address: &str,
    id: &TopicPartition,
    current_leader_epoch: i32,
    leader_epoch: i32,
) -> Result<Option<u64>, SourceError> {
    let partitions = vec![OffsetForLeaderPartition { partition: id.index, current_leader_epoch, leader_epoch }];
    let topics = vec![OffsetForLeaderTopic { topic: id.topic.clone(), partitions }];
    let response = pool.call(address, 3..=4, &OffsetForLeaderEpochRequest { replica_id: CONSUMER, topics }).await?;

    let result = response.topics.first().and_then(|topic| topic.partitions.first()).ok_or_else(|| omitted(id))?;
    check(result.error_code, id)?;
    Ok(u64::try_from(result.end_offset).ok())
}
