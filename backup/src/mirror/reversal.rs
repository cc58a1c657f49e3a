//! Makes the source of a planned switch the standby of the cluster that it has switched to, without copying its events again.
//!
//! The reversal drops the old source's groups and timers. They are first saved as the mirror's checkpoint, so that the cluster can be
//! promoted even if the first round never completes. That checkpoint has the time of the switch, so the lag covers the whole backlog.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{
    self, AttachMirror, ClusterRedirect, MirrorFence, MirrorPhase, MirrorPromotion, MirrorStatus, ReverseMirror,
    WriteMode,
};
use weft_sdk::{Client, ErrorCode};

use super::described_cut::{DescribedCut, TopicAtCut, copy_delayed};
use super::drain::POLL_PAUSE;
use super::switch_checks::audit_topic;
use super::weft_source::identity_of;
use super::{CopiedCut, MirrorHandle, MirrorOptions, MirrorSource, Standby, StandbyTopic, WeftSource};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::restore::definitions::message;
use crate::source::cut::ConsistentCut;
use crate::source::reader::PartitionReader;

/// How long the shards can take to apply the reversal. It covers an election.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reverses the mirror if its standby was sealed by a switch to `source`. Changes nothing unless all topics are verified.
///
/// # Errors
/// `Stopped` if the standby has events that the source lacks, or for a switch, whose clusters may have been exchanged by mistake.
pub(super) async fn reverse_if_due(
    mirror: &MirrorHandle,
    source: &mut impl MirrorSource,
    options: &MirrorOptions,
    is_switch: bool,
) -> Result<(), Error> {
    let status = mirror.client.cluster().status().await?;
    let (Some(ClusterRedirect { cluster_id, is_planned, .. }), WriteMode::Sealed) =
        (&status.redirect, status.write_mode())
    else {
        return Ok(());
    };
    let identity = source.identity().await?;
    let (Some(source), true) = (source.as_weft(), identity == identity_of(*cluster_id)) else { return Ok(()) };
    if !is_planned {
        return Err(Error::Stopped(
            "the standby was fenced by an unplanned promotion, so it can have events that the source lacks; save those that you \
             need, and mirror into an empty cluster"
                .into(),
        ));
    }
    if is_switch {
        return Err(Error::Stopped(
            "the standby is read-only, because it has switched to the source; to return, first make it a standby with `weft mirror \
             run`"
                .into(),
        ));
    }

    let mut own = describe(&mirror.client).await?;
    let audit_topic = audit_topic(&status);
    let mut topics = Vec::new();
    for topic in std::mem::take(&mut own.topics) {
        let name = topic.snapshot.topic.full_name();
        let is_mirrored = !message::<v1::Topic>(&topic.snapshot.topic.settings)?.mirror.is_empty();
        if !is_mirrored && name != audit_topic && !source.excluded.contains(&name) {
            topics.push(topic);
        }
    }
    let source_topics = verify(&mirror.client, &topics, source, options).await?;

    let sealed_ms = time_of_switch(&source.client, status.cluster_id, &topics).await?;
    let standby = attach(mirror, identity.clone(), options).await?;
    let ids = Vec::from_iter(topics.iter().map(|topic| topic.snapshot.topic.id));
    let partitions =
        Vec::from_iter(topics.iter().flat_map(|topic| &topic.partitions).map(|it| (it.topic, it.partition)));
    let checkpoint = Box::pin(save(&standby, DescribedCut { topics, ..own }, sealed_ms, options)).await?;
    let count = ids.len();
    mirror.change(Change::Reverse(ReverseMirror { topics: ids, source_topics, checkpoint: Some(checkpoint) })).await?;
    standby.date_checkpoint(Some(checkpoint), sealed_ms).await?;
    (options.on_notice)(&format!(
        "this cluster is now the standby of {identity}, and has kept the events of {count} topics"
    ));

    let until = Instant::now() + APPLY_TIMEOUT;
    try_all(partitions.into_iter().map(|partition| wait_until_mirrored(&standby, partition, until))).await.map(drop)
}

async fn describe(client: &Client) -> Result<DescribedCut, Error> {
    Box::pin(DescribedCut::new(client, ConsistentCut::take(client).await?, None)).await
}

/// Returns a time up to which the sealed cluster has all events: that of the switch's last cut, which `source` has recorded.
///
/// If that record was deleted, the creation of the newest topic is the last time at which the cluster is known to have been in use.
async fn time_of_switch(source: &Client, cluster_id: u64, topics: &[TopicAtCut]) -> Result<i64, Error> {
    let is_switch = |mirror: &&MirrorStatus| {
        mirror.source == identity_of(cluster_id) && mirror.promotion() == MirrorPromotion::Planned
    };
    if let Some(cut_ms) = source.cluster().status().await?.mirrors.iter().filter(is_switch).map(|it| it.cut_ms).max() {
        return Ok(cut_ms);
    }

    let mut newest_ms = 0;
    for topic in topics {
        newest_ms = newest_ms.max(message::<v1::Topic>(&topic.snapshot.topic.settings)?.created_ms);
    }
    Ok(newest_ms)
}

/// Checks that each topic is the beginning of one at the source, and returns their IDs there.
async fn verify(
    standby: &Client,
    topics: &[TopicAtCut],
    source: &WeftSource,
    options: &MirrorOptions,
) -> Result<Vec<u32>, Error> {
    let described = describe(&source.client).await?;
    let originals = BTreeMap::from_iter(described.topics.iter().map(|topic| (topic.snapshot.topic.full_name(), topic)));
    let mut ids = Vec::new();
    let mut last_events = Vec::new();
    for topic in topics {
        let name = topic.snapshot.topic.full_name();
        let Some(original) = originals.get(&name) else { return Err(differs(&name, "the source lacks it")) };
        if let Some(difference) = find_difference(topic, original) {
            return Err(differs(&name, difference));
        }
        ids.push(original.snapshot.topic.id);
        for partition in topic.partitions.iter().filter(|it| it.start_offset < it.end_offset) {
            let own = topic.reader(standby, partition.partition, &options.on_notice);
            let other = original.reader(&source.client, partition.partition, &options.on_notice);
            last_events.push(compare_events(name.clone(), [own, other], partition.end_offset - 1));
        }
    }
    try_all(last_events).await?;
    Ok(ids)
}

fn find_difference(own: &TopicAtCut, original: &TopicAtCut) -> Option<&'static str> {
    let (saved, source) = (&own.snapshot.topic, &original.snapshot.topic);
    if source.id != saved.id && !source.former_ids.contains(&saved.id) {
        return Some("the source's topic of that name is not its copy");
    }
    if source.histories != saved.histories {
        return Some("it has another history at the source");
    }
    let is_ahead = |(own, other): (&v1::CutPartition, &v1::CutPartition)| own.end_offset > other.end_offset;
    if own.partitions.len() > original.partitions.len() || own.partitions.iter().zip(&original.partitions).any(is_ahead)
    {
        return Some("it has events that the source lacks");
    }
    None
}

/// Compares the event at an offset. Retention or compaction may have removed it from either cluster.
async fn compare_events(name: String, readers: [PartitionReader; 2], offset: u64) -> Result<(), Error> {
    let mut events = Vec::new();
    for reader in readers {
        let read = async { reader.subscriber(offset).credit(1).until_end().observe().await?.next().await };
        match read.await {
            Ok(Some(event)) if event.offset == offset => events.push((event.epoch, event.record)),
            Err(error) if error.code() != ErrorCode::OffsetTrimmed => return Err(error.into()),
            _ => return Ok(()),
        }
    }
    if events[0] != events[1] {
        return Err(differs(&name, "its last event is not the source's"));
    }
    Ok(())
}

fn differs(topic: &str, difference: &str) -> Error {
    Error::Stopped(format!(
        "topic {topic} of the standby cannot continue as a copy, because {difference}; delete it there, or pass --exclude-topic to \
         keep it as the standby's own"
    ))
}

/// Replaces the record of the mirror that once made this cluster writable.
async fn attach(mirror: &MirrorHandle, source: String, options: &MirrorOptions) -> Result<Standby, Error> {
    if let Some(status) = mirror.status().await?
        && status.phase() == MirrorPhase::Promoted
    {
        if status.fence() == MirrorFence::Pending {
            return Err(Error::Stopped(format!("mirror {} has a pending fence; pass another --name", mirror.name)));
        }
        mirror.change(Change::Delete(false)).await?;
    }
    let attach =
        AttachMirror { source, takes_over: true, is_switch: false, selection: Some(options.selection.clone()) };
    let status = mirror.change(Change::Attach(attach)).await?.mirror.unwrap_or_default();
    Ok(Standby::new(mirror.clone(), status, options.clone()))
}

/// Stores a cut of the standby itself as a checkpoint.
async fn save(
    standby: &Standby,
    own: DescribedCut,
    sealed_ms: i64,
    options: &MirrorOptions,
) -> Result<v1::MirrorCheckpoint, Error> {
    let mut copied = CopiedCut::default();
    copied.checkpoint.sealed_ms = Some(sealed_ms);
    copied.checkpoint.cluster = Some(own.definitions.cluster);
    let mut copies = Vec::new();
    for topic in own.topics {
        let saved = &topic.snapshot.topic;
        let target = StandbyTopic { id: saved.id, namespace: saved.namespace.clone(), name: saved.name.clone() };
        let planned = topic.plan(standby.client(), standby, &target, &options.on_notice);
        copied.checkpoint.topics.insert(target.id, topic.into_checkpoint(&planned, &own.cut)?);
        copies.extend(planned);
    }

    copy_delayed(&copies, &mut copied).await?;
    if let Some(name) = copied.missing.keys().next() {
        return Err(Error::Refused(format!("the standby's delayed events of topic {name} cannot be read")));
    }
    Ok(copied.checkpoint.store(standby).await?.0)
}

async fn wait_until_mirrored(standby: &Standby, (topic, partition): (u32, u32), until: Instant) -> Result<(), Error> {
    loop {
        match standby.progress(topic, partition).await {
            Err(error) if error.code() == Some(ErrorCode::ProducerFenced) && Instant::now() < until => {
                sleep(POLL_PAUSE).await;
            }
            outcome => return outcome.map(drop),
        }
    }
}
