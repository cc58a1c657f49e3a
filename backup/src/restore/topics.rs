//! Creates the topics whose events keep their offsets, with their IDs and their histories of Kafka offsets.

use std::collections::BTreeSet;

use prost::Message;
use weft_proto::v1::{ConfigureTopicRequest, RestoreHistoriesRequest, RestoreTopicRequest, RestoredTopic};
use weft_sdk::{Client, ErrorCode};

use super::plan::{Method, TopicRestore};
use super::retry_unknown_outcome;
use crate::api;
use crate::concurrent::{commit_all, try_all};
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::format::message::read;

/// The cluster's limit on the topics of one request.
const BATCH_TOPICS_MAX: usize = 256;
/// A batch ends at this size, so that one commit does not hold up the registry.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// What a partition adds to that size, for the work of placing it.
const PARTITION_BYTES: usize = 64;

/// Creates the missing topics, in an order that lets as many as possible keep their IDs. Returns warnings.
pub(super) async fn create(client: &Client, targets: &[TopicRestore]) -> Result<Vec<String>, Error> {
    let mut targets: Vec<&TopicRestore> = targets.iter().filter(|target| target.method == Method::Exact).collect();
    if targets.is_empty() {
        return Ok(Vec::new());
    }
    // A cluster assigns IDs in ascending order. Topics whose IDs are taken go last, or they would take those of others.
    let highest = client.in_namespace("*").topics().list().await?.iter().map(|topic| topic.id).max();
    targets.sort_by_key(|target| (Some(target.source.id) <= highest, target.source.id));
    let (missing, mut without_histories): (Vec<_>, Vec<_>) = targets.into_iter().partition(|target| !target.exists);

    let mut rest = &missing[..];
    while !rest.is_empty() {
        let batch = next_batch(rest)?;
        let batched;
        (batched, rest) = rest.split_at(batch.len());
        // Single requests tell which topic is at fault, and whether that matters.
        if api::restore_topics(client, batch).await.is_err() {
            for target in batched {
                create_one(target).await?;
            }
            without_histories.extend(batched);
        }
    }
    Ok(try_all(without_histories.into_iter().map(restore_histories)).await?.into_iter().flatten().collect())
}

/// Gives topics their deduplication windows before their events. Without one, a shard soon forgets the restored IDs.
pub(super) async fn set_dedup_windows(targets: &[TopicRestore]) -> Result<(), Error> {
    let set = async |target: &TopicRestore| {
        let name = target.name.clone();
        let dedup_window_ms = Some(target.settings.dedup_window_ms);
        let request = ConfigureTopicRequest { name, dedup_window_ms, restored: true, ..Default::default() };
        let topics = target.client.topics();
        Ok(retry_unknown_outcome(|| topics.change(request.clone())).await.map(drop)?)
    };
    let has_ids = |target: &&TopicRestore| {
        target.method == Method::Exact
            && target.settings.dedup_window_ms > 0
            && target.source.objects().next().is_some()
    };
    commit_all(targets.iter().filter(has_ids).map(&set)).await.map(drop)
}

/// Makes the restored topics writable. Until then, the cluster reports the restore as unfinished, and it can be resumed.
pub(super) async fn release(client: &Client, targets: &[TopicRestore]) -> Result<(), Error> {
    let restoring = restoring(client).await?;
    let release = async |target: &TopicRestore| {
        let name = target.name.clone();
        let request = ConfigureTopicRequest { name, restored: true, ends_restore: true, ..Default::default() };
        let topics = target.client.topics();
        Ok(retry_unknown_outcome(|| topics.change(request.clone())).await.map(drop)?)
    };
    commit_all(targets.iter().filter(|target| restoring.contains(&target.full_name())).map(&release)).await.map(drop)
}

/// Returns `NAMESPACE/NAME` of the topics that a restore has created and not released.
pub(super) async fn restoring(client: &Client) -> Result<BTreeSet<String>, Error> {
    let topics = client.in_namespace("*").topics().list().await?;
    Ok(topics
        .iter()
        .filter(|topic| topic.restoring)
        .map(|topic| format!("{}/{}", topic.namespace, topic.name))
        .collect())
}

/// Returns the requests for the first of `targets`, at least one.
fn next_batch(targets: &[&TopicRestore]) -> Result<Vec<RestoredTopic>, Error> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for target in targets.iter().take(BATCH_TOPICS_MAX) {
        let RestoreHistoriesRequest { earlier, ends, .. } = histories_request(target)?;
        let restored = RestoredTopic { topic: Some(topic_request(target)), earlier, ends };
        bytes += restored.encoded_len() + PARTITION_BYTES * target.source.partitions.len();
        if bytes > BATCH_BYTES_MAX && !batch.is_empty() {
            break;
        }
        batch.push(restored);
    }
    Ok(batch)
}

fn topic_request(target: &TopicRestore) -> RestoreTopicRequest {
    RestoreTopicRequest {
        name: target.name.clone(),
        namespace: target.client.namespace().to_owned(),
        partitions: target.settings.partitions,
        earlier_partitions: target.settings.earlier_partitions.clone(),
        event_bytes_max: target.settings.event_bytes_max,
        partitioner: target.settings.partitioner,
        former_ids: [&[target.source.id][..], &target.source.former_ids].concat(),
    }
}

fn histories_request(target: &TopicRestore) -> Result<RestoreHistoriesRequest, Error> {
    Ok(RestoreHistoriesRequest {
        topic: target.name.clone(),
        earlier: target.source.histories.iter().map(read).collect::<Result<_, _>>().map_err(Error::Damaged)?,
        ends: target.source.partitions.iter().map(Partition::restored_end).collect(),
        ..RestoreHistoriesRequest::default()
    })
}

async fn create_one(target: &TopicRestore) -> Result<(), Error> {
    let backups = target.client.backups();
    match retry_unknown_outcome(|| backups.restore_topic(topic_request(target))).await {
        Err(error) if error.code() != ErrorCode::TopicExists => Err(error.into()),
        _ => Ok(()),
    }
}

/// Makes a topic's Kafka offsets continue those in the backup. Returns a warning if they cannot.
async fn restore_histories(target: &TopicRestore) -> Result<Option<String>, Error> {
    match api::restore_histories(&target.client, histories_request(target)?).await {
        // An earlier attempt has passed this step.
        Err(error) if error.code() == ErrorCode::FailedPrecondition => Ok(None),
        Err(error) if error.code() == ErrorCode::InvalidArgument => {
            Ok(Some(format!("Kafka clients will see other offsets in topic {}: {error}", target.full_name())))
        }
        restored => Ok(restored.map(|()| None)?),
    }
}
