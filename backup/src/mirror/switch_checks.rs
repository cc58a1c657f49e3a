//! The checks that keep a planned switch from leaving both clusters writable or neither, and from reporting a false success.

use std::collections::{BTreeMap, BTreeSet};

use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::{MirrorPhase, MirrorPromotion, MirrorStatus, WriteMode};
use weft_sdk::{Client, ClusterStatus, StartAt};

use super::standby::full_name;
use super::{Checkpoint, MirrorSource};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::source::reader::describe_fully;

/// Checks both clusters before a switch changes either.
pub(super) async fn check_can_begin(
    standby: &Client,
    source: &mut impl MirrorSource,
    mirror: Option<&MirrorStatus>,
) -> Result<(), Error> {
    check_standby_is_writable(standby).await?;

    source.identity().await?;
    let was_interrupted = mirror.is_some_and(|mirror| mirror.phase() == MirrorPhase::Switching);
    if !was_interrupted && source.state().await?.is_read_only == Some(true) {
        return Err(Error::Refused(
            "the source is read-only because of an earlier switch; use the standby of that switch as the source, or run \
             `weft mirror cancel` there"
                .into(),
        ));
    }

    let Some(source) = source.as_weft() else { return Ok(()) };
    for topic in source.client.in_namespace("*").topics().list().await? {
        let name = full_name(&topic);
        if !topic.mirror.is_empty() && !topic.name.starts_with(CHECKPOINTS_PREFIX) && !source.excluded.contains(&name) {
            return Err(Error::Refused(format!(
                "topic {name} of the source is itself a copy by mirror {}, so two clusters would accept its events; switch from \
                 its origin, or pass --exclude-topic",
                topic.mirror
            )));
        }
    }
    Ok(())
}

/// Checks that the promotion of a checkpoint can complete, because it cannot be cancelled.
pub(super) async fn check_can_promote(standby: &Client, checkpoint: &Checkpoint) -> Result<(), Error> {
    check_standby_is_writable(standby).await?;

    if checkpoint.topics.values().all(|topic| topic.saved.kafka_groups.is_empty()) {
        return Ok(());
    }
    for group in standby.in_namespace("*").kafka_groups().list().await? {
        let topics =
            Vec::from_iter(checkpoint.topics.values().map(|it| &it.saved).filter(|it| it.namespace == group.namespace));
        if !topics.iter().any(|topic| topic.kafka_groups.contains_key(&group.name)) {
            continue;
        }
        let current = standby.in_namespace(&group.namespace).kafka_groups().describe(&group.name).await?.offsets;
        for topic in topics {
            let saved = topic.kafka_groups.get(&group.name).into_iter().flatten();
            let saved = BTreeMap::from_iter(saved.map(|it| (it.partition, it.offset.cast_signed())));
            let own = current.iter().filter(|it| it.topic == topic.name && it.offset >= 0);
            let own = BTreeMap::from_iter(own.map(|it| (it.partition, it.offset)));
            if group.members > 0 && own != saved {
                return Err(Error::Refused(format!(
                    "Kafka group {:?} has members on the standby, so it cannot get the source's offsets; stop them",
                    group.name
                )));
            }
            // A promotion can replace an offset, but cannot remove one.
            if own.keys().any(|partition| !saved.contains_key(partition)) {
                return Err(Error::Refused(format!(
                    "Kafka group {:?} has offsets for topic {} that only the standby has, so it would skip records; delete the \
                     group on the standby",
                    group.name,
                    topic.full_name()
                )));
            }
        }
    }
    Ok(())
}

async fn check_standby_is_writable(standby: &Client) -> Result<(), Error> {
    if standby.cluster().status().await?.write_mode() != WriteMode::Unspecified {
        return Err(Error::Refused(
            "the standby is read-only, because it was the source of a switch to another cluster; switch to an empty cluster"
                .into(),
        ));
    }
    Ok(())
}

/// Checks that a mirror's promotion is the result of the switch that is being repeated.
pub(super) async fn check_is_repetition(
    standby: &Client,
    source: &mut impl MirrorSource,
    mirror: &MirrorStatus,
) -> Result<(), Error> {
    let name = &mirror.name;
    match find_difference(standby, source, mirror).await {
        Ok(None) => Ok(()),
        Ok(Some(difference)) => Err(Error::Refused(format!(
            "mirror {name} was already promoted, and {difference}; nothing was copied, so pass another --name for a new switch"
        ))),
        Err(error) => Err(Error::Refused(format!(
            "mirror {name} was already promoted, and cannot be compared with the source: {error}; `weft mirror promote \
             --takeover` completes an interrupted promotion without the source"
        ))),
    }
}

async fn find_difference(
    standby: &Client,
    source: &mut impl MirrorSource,
    mirror: &MirrorStatus,
) -> Result<Option<String>, Error> {
    let identity = source.identity().await?;
    if identity != mirror.source {
        return Ok(Some(format!("its source was {}, not {identity}", mirror.source)));
    }
    if mirror.promotion() != MirrorPromotion::Planned {
        return Ok(Some("that promotion did not stop the source".into()));
    }

    let state = source.state().await?;
    if state.is_read_only == Some(false) {
        return Ok(Some("the source accepts writes again".into()));
    }
    let present = topic_names(standby).await?;
    if let Some(topic) = state.topics.iter().find(|topic| !present.contains(*topic)) {
        return Ok(Some(format!("the standby lacks topic {topic}")));
    }

    // No process reports after the promotion has begun.
    let promoted_ms = mirror.reported_ms;
    let checks = state.ends.iter().map(|((topic, index), end)| has_copied(standby, topic, *index, *end, promoted_ms));
    let behind = state.ends.keys().zip(try_all(checks).await?).find(|(_, has_copied)| !has_copied);
    Ok(behind.map(|((topic, index), _)| {
        format!("the source has since received records in partition {index} of topic {topic}")
    }))
}

/// Whether a partition had reached the offset `end` before its promotion. The standby may have stored its own events since.
async fn has_copied(standby: &Client, topic: &str, index: u32, end: u64, promoted_ms: i64) -> Result<bool, Error> {
    if end == 0 {
        return Ok(true);
    }
    let (namespace, name) = topic.split_once('/').unwrap_or_default();
    let client = standby.in_namespace(namespace);
    let partitions = describe_fully(&client, name).await?.partitions;
    let Some(partition) = partitions.get(index as usize).filter(|it| it.end_offset() >= end) else { return Ok(false) };
    if partition.start_offset() >= end {
        return Ok(true);
    }

    let mut observer =
        client.subscriber(name).partition(index).start(StartAt::Offset(end - 1)).until_end().observe().await?;
    let Some(last) = observer.next_batch().await? else { return Ok(true) };
    Ok(last.batch.header().base_offset >= end || last.batch.header().log_time_ms <= promoted_ms)
}

/// Whether a switch has stopped a cluster's writes. It may have become a standby since.
pub(super) async fn is_read_only(client: &Client) -> Result<bool, Error> {
    let status = client.cluster().status().await?;
    Ok(status.write_mode() != WriteMode::Unspecified || status.redirect.is_some())
}

/// Returns a cluster's topics as `NAMESPACE/NAME`, without the checkpoints of its mirrors.
pub(super) async fn topic_names(client: &Client) -> Result<BTreeSet<String>, Error> {
    let mut topics = client.in_namespace("*").topics().list().await?;
    topics.retain(|topic| !topic.name.starts_with(CHECKPOINTS_PREFIX));
    Ok(topics.iter().map(|topic| format!("{}/{}", topic.namespace, topic.name)).collect())
}

/// Returns a cluster's audit topic as `NAMESPACE/NAME`. No topic has that name if auditing is off.
pub(super) fn audit_topic(status: &ClusterStatus) -> String {
    format!("default/{}", status.audit_topic)
}
