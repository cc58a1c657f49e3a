//! Checks the target of a new mirror before its first write, because a mirror replaces access rules and cannot undo that.

use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::{MirrorPhase, MirrorStatus, Topic};
use weft_sdk::ClusterStatus;

use super::standby::full_name;
use super::switch_checks::audit_topic;
use super::weft_source::identity_of;
use super::{MirrorHandle, MirrorOptions, MirrorSource};
use crate::error::Error;

/// Checks that a mirror of the source with `identity` may attach.
///
/// # Errors
/// `Stopped` if the clusters are the same, or if the mirror is new and the clusters or its name look mistaken.
pub(super) async fn check_target(
    mirror: &MirrorHandle,
    source: &mut impl MirrorSource,
    identity: &str,
    options: &MirrorOptions,
) -> Result<(), Error> {
    let target = mirror.client.cluster().status().await?;
    let target_identity = identity_of(target.cluster_id);
    if identity == target_identity {
        return Err(Error::Stopped(
            "the source and the standby are the same cluster; pass the standby with --server".into(),
        ));
    }
    if mirror.status().await?.is_some() {
        return Ok(());
    }

    let topics = mirror.client.in_namespace("*").topics().list().await?;
    let Some(source) = source.as_weft() else {
        // Several mirrors can divide the topics of a Kafka cluster.
        let selected = source.state().await?.topics;
        let shares_topic = |other: &&MirrorStatus| {
            topics.iter().any(|topic| topic.mirror == other.name && selected.contains(&full_name(topic)))
        };
        return followers(&target, identity).find(shares_topic).map_or(Ok(()), |other| Err(already_followed(other)));
    };

    if let Some(opposite) = followers(&source.client.cluster().status().await?, &target_identity).next() {
        return Err(Error::Stopped(format!(
            "the source is a standby of this cluster, through its mirror {}; exchange --server and --from",
            opposite.name
        )));
    }
    if let Some(other) = followers(&target, identity).next() {
        return Err(already_followed(other));
    }
    let mut own = topics.iter().filter(|topic| is_own(topic, &target)).map(full_name);
    match own.find(|name| !source.excluded.contains(name)) {
        Some(name) if !options.allows_own_topics => Err(Error::Stopped(format!(
            "the standby has its own topics, such as {name}, and the mirror would change its roles and credentials; check \
             --server, or pass --allow-own-topics"
        ))),
        _ => Ok(()),
    }
}

/// Returns the mirrors into a cluster that still copy `source`.
fn followers<'a>(cluster: &'a ClusterStatus, source: &'a str) -> impl Iterator<Item = &'a MirrorStatus> {
    cluster.mirrors.iter().filter(move |mirror| mirror.source == source && mirror.phase() != MirrorPhase::Promoted)
}

fn is_own(topic: &Topic, cluster: &ClusterStatus) -> bool {
    topic.mirror.is_empty() && !topic.name.starts_with(CHECKPOINTS_PREFIX) && full_name(topic) != audit_topic(cluster)
}

fn already_followed(other: &MirrorStatus) -> Error {
    Error::Stopped(format!("mirror {0} already follows this source; pass --name {0}", other.name))
}
