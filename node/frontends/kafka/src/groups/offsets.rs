//! OffsetCommit, OffsetFetch and OffsetDelete.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use weft_control::metadata::kafka_groups::{CommittedOffsets, ConsumableTopic};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use weft_kafka_wire::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use weft_kafka_wire::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use weft_proto::internal::v1::KafkaOffset;
use weft_proto::v1::Error;

use super::added_partitions::start_added_partitions;
use super::admin::CONCURRENT_GROUPS;
use super::errors::{coordinator_code, group_code, offset_fetch_code, partition_code};
use super::membership::member_ref;
use super::{backend, group_id};
use crate::context::RequestContext;
use crate::transactions::{mark_unstable, pending_offsets};

/// The first OffsetFetch version that has a list of groups.
const BATCHED_FETCH_VERSION: i16 = 8;

pub(crate) async fn offset_commit(context: &RequestContext, request: OffsetCommitRequest) -> OffsetCommitResponse {
    let mut rejections = Vec::new();
    let outcome = commit(context, &request, &mut rejections).await.unwrap_or_else(|code| code);
    let mut rejections = rejections.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| OffsetCommitResponsePartition {
            partition_index: partition.partition_index,
            error_code: rejections.next().flatten().unwrap_or(outcome),
        });
        OffsetCommitResponseTopic { name: topic.name, partitions: partitions.collect() }
    });
    OffsetCommitResponse { topics: topics.collect(), ..OffsetCommitResponse::default() }
}

/// Commits the valid offsets, and returns their common result. `rejections` gets one entry per partition, in request order.
async fn commit(
    context: &RequestContext,
    request: &OffsetCommitRequest,
    rejections: &mut Vec<Option<ErrorCode>>,
) -> Result<ErrorCode, ErrorCode> {
    // A consumer without a membership can repeat its commit at the other cluster.
    let is_member = request.generation_id_or_member_epoch >= 0;
    super::check_not_redirected(context).map_err(|code| if is_member { code } else { ErrorCode::NOT_COORDINATOR })?;
    let group = group_id(context, &request.group_id)?;
    let names: Vec<&str> = request.topics.iter().map(|topic| topic.name.as_str()).collect();
    let topics = backend(context).consumable_topics(&context.caller, group, &names).await.map_err(group_code)?;
    let mut offsets = Vec::new();
    for (requested, topic) in request.topics.iter().zip(&topics) {
        for partition in &requested.partitions {
            let metadata = partition.committed_metadata.clone().unwrap_or_default();
            let offset = validate(topic, partition.partition_index, partition.committed_offset, metadata);
            rejections.push(offset.as_ref().err().copied());
            let leader_epoch = Some(partition.committed_leader_epoch).filter(|epoch| *epoch >= 0);
            offsets.extend(offset.map(|offset| KafkaOffset { leader_epoch, ..offset }));
        }
    }
    if offsets.is_empty() {
        return Ok(ErrorCode::NONE);
    }
    let member =
        member_ref(request.member_id.clone(), request.group_instance_id.clone(), request.generation_id_or_member_epoch);
    backend(context).commit(&context.caller, group, member, offsets).await.map(coordinator_code).map_err(group_code)
}

fn validate(
    topic: &Result<ConsumableTopic, Error>,
    partition: i32,
    offset: i64,
    metadata: String,
) -> Result<KafkaOffset, ErrorCode> {
    let topic = topic.as_ref().map_err(partition_code)?;
    let partition = u32::try_from(partition).map_err(|_| ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)?;
    topic.offset(partition, offset, metadata).map_err(|error| partition_code(&error))
}

pub(crate) async fn offset_fetch(context: &RequestContext, request: OffsetFetchRequest) -> OffsetFetchResponse {
    if context.version < BATCHED_FETCH_VERSION {
        return fetch_group(context, &request.group_id, request.topics, request.require_stable).await;
    }
    // The member epoch is not checked. A read harms nobody, and some clients reset their offsets after STALE_MEMBER_EPOCH.
    let require_stable = request.require_stable;
    let mut requested = request.groups;
    let mut seen = BTreeSet::new();
    requested.retain(|group| seen.insert(group.group_id.clone()));
    let fetch_one = |group: OffsetFetchRequestGroup| async move {
        let OffsetFetchResponse { topics, error_code, .. } =
            fetch_group(context, &group.group_id, group.topics, require_stable).await;
        OffsetFetchResponseGroup { group_id: group.group_id, topics, error_code }
    };
    let groups = futures::stream::iter(requested).map(fetch_one).buffered(CONCURRENT_GROUPS);
    OffsetFetchResponse { groups: groups.collect().await, ..OffsetFetchResponse::default() }
}

async fn fetch_group(
    context: &RequestContext,
    name: &str,
    topics: Option<Vec<OffsetFetchRequestTopic>>,
    require_stable: bool,
) -> OffsetFetchResponse {
    // Duplicates are merged, because each one would repeat up to 4 KiB of metadata.
    let requested = topics.map(|topics| {
        let mut partitions = BTreeMap::<String, BTreeSet<i32>>::new();
        for topic in topics {
            partitions.entry(topic.name).or_default().extend(topic.partition_indexes);
        }
        partitions
    });
    let names: Option<Vec<&str>> = requested.as_ref().map(|topics| topics.keys().map(String::as_str).collect());
    let pending = if require_stable { pending_offsets(context, name).await } else { Ok(BTreeSet::new()) };
    let committed = match pending.as_ref().map_err(|code| *code).and(group_id(context, name)) {
        Ok(group) => {
            backend(context).committed(&context.caller, group, names.as_deref()).await.map_err(offset_fetch_code)
        }
        Err(code) => Err(code),
    };
    let committed = match (committed, &requested) {
        (Ok(committed), Some(requested)) => {
            start_added_partitions(context, requested, committed).await.map_err(offset_fetch_code)
        }
        (committed, _) => committed,
    };
    let mut response = fetch_response(requested, committed);
    mark_unstable(&mut response, &pending.unwrap_or_default());
    response
}

/// A failure is repeated on every partition, because a client takes a partition without an error for "no committed offset", and
/// version 1 has no other place for it.
pub(super) fn fetch_response(
    requested: Option<BTreeMap<String, BTreeSet<i32>>>,
    committed: Result<CommittedOffsets, ErrorCode>,
) -> OffsetFetchResponse {
    let requested = requested.unwrap_or_else(|| {
        let indexes = |offsets: &BTreeMap<u32, KafkaOffset>| offsets.keys().map(|index| index.cast_signed()).collect();
        let topics = committed.iter().flatten();
        topics.filter_map(|(name, offsets)| Some((name.clone(), indexes(offsets.as_ref().ok()?)))).collect()
    });
    let topics = requested.into_iter().map(|(name, indexes)| {
        let offsets = match &committed {
            Ok(topics) => topics.get(&name).map(Result::as_ref).transpose().map_err(partition_code),
            Err(code) => Err(*code),
        };
        let partitions = indexes.into_iter().map(|partition_index| {
            let absent = OffsetFetchResponsePartition { partition_index, ..OffsetFetchResponsePartition::default() };
            match offsets.map(|offsets| offsets?.get(&u32::try_from(partition_index).ok()?)) {
                Ok(Some(KafkaOffset { offset, metadata, leader_epoch, .. })) => OffsetFetchResponsePartition {
                    committed_offset: *offset,
                    committed_leader_epoch: leader_epoch.unwrap_or(-1),
                    metadata: Some(metadata.clone()),
                    ..absent
                },
                Ok(None) => absent,
                Err(error_code) => OffsetFetchResponsePartition { error_code, ..absent },
            }
        });
        OffsetFetchResponseTopic { partitions: partitions.collect(), name }
    });
    let topics = topics.collect();
    OffsetFetchResponse { topics, error_code: committed.err().unwrap_or(ErrorCode::NONE), ..Default::default() }
}

pub(crate) async fn offset_delete(context: &RequestContext, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    match delete(context, &request).await {
        Ok(topics) => OffsetDeleteResponse { topics, ..OffsetDeleteResponse::default() },
        Err(error_code) => OffsetDeleteResponse { error_code, ..OffsetDeleteResponse::default() },
    }
}

async fn delete(
    context: &RequestContext,
    request: &OffsetDeleteRequest,
) -> Result<Vec<OffsetDeleteResponseTopic>, ErrorCode> {
    let group = group_id(context, &request.group_id)?;
    let names: Vec<&str> = request.topics.iter().map(|topic| topic.name.as_str()).collect();
    let topics = backend(context).consumable_topics(&context.caller, group, &names).await.map_err(group_code)?;
    let mut offsets = Vec::new();
    for (requested, topic) in request.topics.iter().zip(&topics) {
        offsets
            .extend(requested.partitions.iter().flat_map(|it| validate(topic, it.partition_index, 0, String::new())));
    }
    let deleted = backend(context).delete_offsets(&context.caller, group, offsets).await;
    let subscribed = deleted.map_err(group_code)?.map_err(coordinator_code)?;

    let results = request.topics.iter().zip(&topics).map(|(requested, topic)| {
        let partitions = requested.partitions.iter().map(|partition| OffsetDeleteResponsePartition {
            partition_index: partition.partition_index,
            error_code: match validate(topic, partition.partition_index, 0, String::new()) {
                Ok(offset) if subscribed.contains(&offset.topic) => ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC,
                Ok(_) => ErrorCode::NONE,
                Err(code) => code,
            },
        });
        OffsetDeleteResponseTopic { name: requested.name.clone(), partitions: partitions.collect() }
    });
    Ok(results.collect())
}
