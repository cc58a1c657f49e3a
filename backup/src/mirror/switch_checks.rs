//! The checks that keep a planned switch from leaving both clusters writable or neither, and from reporting a false success.

use std::collections::BTreeSet;

use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::{MirrorPhase, MirrorPromotion, MirrorStatus, WriteMode};
use weft_sdk::{Client, ClusterStatus};

use super::standby::full_name;
use super::{Checkpoint, KafkaOffset, MirrorSource};
use crate::error::Error;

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

    let topics = Vec::from_iter(checkpoint.topics.values().filter(|topic| !topic.saved.kafka_groups.is_empty()));
    if topics.is_empty() {
        return Ok(());
    }
    for group in standby.in_namespace("*").kafka_groups().list().await?.iter().filter(|group| group.members > 0) {
        let current = standby.in_namespace(&group.namespace).kafka_groups().describe(&group.name).await?.offsets;
        for topic in topics.iter().map(|topic| &topic.saved).filter(|topic| topic.namespace == group.namespace) {
            let is_committed = |saved: &KafkaOffset| {
                let mut offsets = current.iter().filter(|it| it.topic == topic.name && it.partition == saved.partition);
                offsets.any(|it| it.offset == saved.offset.cast_signed())
            };
            if !topic.kafka_groups.get(&group.name).is_none_or(|saved| saved.iter().all(is_committed)) {
                return Err(Error::Refused(format!(
                    "Kafka group {:?} has members on the standby, so it cannot get the source's offsets; stop them",
                    group.name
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
            "mirror {name} was already promoted, and cannot be compared with the source: {error}; `weft mirror promote` \
             completes an interrupted promotion without the source"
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
    let missing = state.topics.iter().find(|topic| !present.contains(*topic));
    Ok(missing.map(|topic| format!("the standby lacks topic {topic}")))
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
