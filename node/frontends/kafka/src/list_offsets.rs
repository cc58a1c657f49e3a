//! ListOffsets: a partition's first offset, its end offset, the first record at or after a timestamp, or the latest record.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_cluster_base::kafka_offsets::KafkaNumbering;
use weft_cluster_registry::access;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::list_offsets::{
    EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED, ListOffsetsPartition, ListOffsetsPartitionResponse,
    ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse, MAX_TIMESTAMP,
};
use weft_proto::internal::v1::{PartitionQuery, PartitionRead};

use crate::context::RequestContext;
use crate::fetch::READ_COMMITTED;
use crate::fetch::topics::{ResolvedTopic, TopicResolver, UNAVAILABLE, read_error_code};

/// How long partitions without a leader are retried. Several tools fail on the first error, so this covers a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A partition that a leader has yet to report.
struct OffsetLookup<'a> {
    query: PartitionQuery,
    numbering: KafkaNumbering,
    timestamp: i64,
    response: &'a mut ListOffsetsPartitionResponse,
}

/// Serves a ListOffsets request. The offsets reflect every record that was acknowledged before it.
pub(crate) async fn list_offsets(context: &RequestContext, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut mentions = BTreeMap::<(&str, i32), usize>::new();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for &ListOffsetsPartition { partition_index, .. } in &topic.partitions {
            *mentions.entry((topic.name.as_str(), partition_index)).or_default() += 1;
            partitions.push(ListOffsetsPartitionResponse { partition_index, ..Default::default() });
        }
        topics.push(ListOffsetsTopicResponse { name: topic.name.clone(), partitions });
    }

    let view = context.view();
    let resolver = TopicResolver::new(context);
    let mut lookups = Vec::new();
    for (topic, responses) in request.topics.iter().zip(&mut topics) {
        let resolved = match access::check_topic_metadata(&view, &context.caller, &context.namespace, &topic.name) {
            Ok(()) => resolver.resolve(&topic.name).await,
            Err(denial) => Err(read_error_code(&denial)),
        };
        for (partition, response) in topic.partitions.iter().zip(&mut responses.partitions) {
            let is_repeated = mentions[&(topic.name.as_str(), partition.partition_index)] > 1;
            let resolved =
                if is_repeated { Err(ErrorCode::INVALID_REQUEST) } else { resolved.as_ref().map_err(|code| *code) };
            match partition_query(context, resolved, partition) {
                Ok((query, numbering)) => {
                    let query =
                        PartitionQuery { is_committed_only: request.isolation_level == READ_COMMITTED, ..query };
                    lookups.push(OffsetLookup { query, numbering, timestamp: partition.timestamp, response });
                }
                Err(code) => response.error_code = code,
            }
        }
    }
    look_up(context, lookups).await;
    ListOffsetsResponse { topics, ..ListOffsetsResponse::default() }
}

fn partition_query(
    context: &RequestContext,
    topic: Result<&ResolvedTopic, ErrorCode>,
    partition: &ListOffsetsPartition,
) -> Result<(PartitionQuery, KafkaNumbering), ErrorCode> {
    // The result does not depend on a position from an earlier epoch, and some clients do not set the epoch.
    let (query, numbering) = topic?.partition(partition.partition_index, -1)?;
    let query = match (partition.timestamp, context.version) {
        (LATEST | EARLIEST, _) | (EARLIEST_LOCAL, 8..) | (LATEST_TIERED, 9..) => Ok(query),
        (MAX_TIMESTAMP, 7..) => Ok(PartitionQuery { finds_latest_time: true, ..query }),
        (time_ms @ 0.., _) => Ok(PartitionQuery { time_ms: Some(time_ms), ..query }),
        _ => Err(ErrorCode::UNSUPPORTED_VERSION),
    };
    Ok((query?, numbering))
}

/// Fills in the responses.
async fn look_up(context: &RequestContext, mut lookups: Vec<OffsetLookup<'_>>) {
    let frontend = &context.frontend;
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let queries: Vec<PartitionQuery> = lookups.iter().map(|lookup| lookup.query).collect();
        let reads = frontend.backends.forward.read_offsets(&queries).await;
        for (lookup, read) in lookups.iter_mut().zip(reads) {
            match read {
                Ok(read) => lookup.complete(&read),
                Err(error) => lookup.response.error_code = read_error_code(&error),
            }
        }
        lookups.retain(|lookup| lookup.response.error_code == UNAVAILABLE);
        if lookups.is_empty() || Instant::now() >= deadline || frontend.stop.is_cancelled() {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

impl OffsetLookup<'_> {
    fn complete(&mut self, read: &PartitionRead) {
        self.response.error_code = ErrorCode::NONE;
        let offset = match (self.timestamp, read.found) {
            (LATEST, _) if self.query.is_committed_only => read.stable_offset.unwrap_or(read.end_offset),
            (LATEST, _) => read.end_offset,
            (EARLIEST | EARLIEST_LOCAL, _) => read.start_offset,
            (_, Some(event)) => {
                self.response.timestamp = event.time_ms;
                event.offset
            }
            // Offset -1 without an error means that no record matches.
            (_, None) => return,
        };
        let offset = self.numbering.to_kafka(offset);
        self.response.offset = offset.cast_signed();
        self.response.leader_epoch = self.numbering.epoch_at(offset);
    }
}
