//! OffsetForLeaderEpoch. An epoch is a history of the topic, so a consumer that outlives a restore finds where to continue.

use weft_cluster_registry::access;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderTopicResult,
};

use crate::context::RequestContext;
use crate::fetch::topics::{TopicResolver, read_error_code};

pub(crate) async fn offset_for_leader_epoch(
    context: &RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let view = context.view();
    let resolver = TopicResolver::new(context);
    let mut topics = Vec::with_capacity(request.topics.len());
    // The current epoch ends with the partition, so its leader has to report that.
    let mut queries = Vec::new();
    let mut queried = Vec::new();
    for topic in request.topics {
        let resolved = match access::check_topic_metadata(&view, &context.caller, &context.namespace, &topic.topic) {
            Ok(()) => resolver.resolve(&topic.topic).await,
            Err(denial) => Err(read_error_code(&denial)),
        };
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for requested in topic.partitions {
            let mut result = EpochEndOffset { partition: requested.partition, ..EpochEndOffset::default() };
            let topic = resolved.as_ref().map_err(|code| *code);
            match topic.and_then(|topic| topic.partition(requested.partition, requested.current_leader_epoch)) {
                Ok((query, numbering)) => match numbering.end_of_epoch(requested.leader_epoch) {
                    (epoch, Some(end)) if requested.leader_epoch >= 0 => {
                        result.leader_epoch = epoch;
                        result.end_offset = end.cast_signed();
                    }
                    (epoch, None) if epoch == requested.leader_epoch => {
                        queries.push(query);
                        queried.push((topics.len(), partitions.len(), epoch, numbering));
                    }
                    // As in Kafka, an unknown epoch has the end -1.
                    _ => {}
                },
                Err(code) => result.error_code = code,
            }
            partitions.push(result);
        }
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic, partitions });
    }

    let reads = context.frontend.backends.forward.read_offsets(&queries).await;
    for ((topic, partition, epoch, numbering), read) in queried.into_iter().zip(reads) {
        let result: &mut EpochEndOffset = &mut topics[topic].partitions[partition];
        result.error_code = read.as_ref().map_or_else(read_error_code, |_| ErrorCode::NONE);
        if let Ok(read) = read {
            result.leader_epoch = epoch;
            result.end_offset = numbering.to_kafka(read.end_offset).cast_signed();
        }
    }
    OffsetForLeaderEpochResponse { topics, ..OffsetForLeaderEpochResponse::default() }
}
