//! Promotes a standby. Each step can be repeated, and nothing is delivered or published until the last.

use std::collections::BTreeSet;

use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{
    self, CutSchedule, MirrorBounds, MirrorFence, MirrorPartitionRequest, MirrorPhase, MirrorPromotion, MirrorStatus,
    MirroredHistory, MirroredSchedule, RestoreChunk,
};
use weft_sdk::{Client, ErrorCode};

use super::checkpoint::TopicCheckpoint;
use super::comparison::{self, ComparedCounts};
use super::redirect::RedirectedClients;
use super::standby::full_name;
use super::weft_source::{IDENTITY_PREFIX, SOURCE_RETIRED};
use super::{
    Checkpoint, MirrorHandle, MirrorOptions, Standby, checkpoint_log, definitions, deleted_topics, group_ids,
    producers, rejoin,
};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::object;
use crate::restore::chunks::Chunker;
use crate::restore::definitions::{cluster, groups, handlers, message};
use crate::restore::pause::PausedWork;
use crate::restore::plan::{Method, TopicRestore};
use crate::restore::positions::Positions;
use crate::restore::{RestoreReport, kafka_groups, pause};
use crate::source::cursors::Numbering;

/// The number of attempts of a promotion, which outlast a failover in the standby.
const ATTEMPTS_MAX: usize = 3;

/// The options of [`promote`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PromoteOptions {
    /// Keeps the events that were copied after the last cut. Groups then repeat the work that produced some of them.
    pub keep_later_events: bool,
    /// Finishes even if the standby rejects some definitions, another cluster has taken over from the source, or a rehearsal has
    /// ended the mirror.
    pub force: bool,
    /// Promotes the newest cut even if it is partial. The topics that it lacks keep all copied events, and their older groups.
    pub partial: bool,
    /// Has the mirror's process make a Weft source read-only as soon as it can be reached.
    pub fence: bool,
    /// Leaves handlers, schedules and queued calls paused.
    pub paused: bool,
}

/// The result of a promotion.
#[derive(Clone, Debug)]
pub struct PromoteReport {
    /// The kind of the promotion, which its first attempt has determined.
    pub promotion: MirrorPromotion,
    /// The time of the last cut, as Unix time in milliseconds. `None` if there was none.
    pub cut_ms: Option<i64>,
    /// Differences from the source at that cut.
    pub warnings: Vec<String>,
    /// The topics that the cut lacks, as `NAMESPACE/NAME`.
    pub missing_topics: Vec<String>,
    /// What the cluster has taken over. `None` if an earlier attempt has completed the promotion.
    pub counts: Option<PromotedCounts>,
    /// The state of [`PromoteOptions::fence`].
    pub fence: MirrorFence,
    /// The groups and schedules that [`PromoteOptions::paused`] has kept from running, or all paused ones if an earlier attempt has
    /// completed the promotion.
    pub paused: Vec<PausedWork>,
    /// The clients that the source of a switch sends to the standby.
    pub redirected: RedirectedClients,
    /// The result of a switch's comparison with the source. `warnings` describes the differences.
    pub compared: Option<ComparedCounts>,
}

/// The numbers of objects that a promotion has restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromotedCounts {
    /// Topics.
    pub topics: usize,
    /// Weft's consumer groups.
    pub groups: usize,
    /// Kafka groups with offsets.
    pub kafka_groups: usize,
}

impl PromotedCounts {
    fn of(checkpoint: &Checkpoint) -> PromotedCounts {
        let mut groups = 0;
        let mut kafka_groups = BTreeSet::new();
        for topic in checkpoint.topics.values().map(|topic| &topic.saved) {
            groups += topic.groups.len();
            kafka_groups.extend(topic.kafka_groups.keys().map(|name| (&topic.namespace, name)));
        }
        PromotedCounts { topics: checkpoint.topics.len(), groups, kafka_groups: kafka_groups.len() }
    }
}

/// Makes a mirror's topics writable without its source, or completes an interrupted promotion.
///
/// # Errors
/// The mirror has no checkpoint, or the standby fails or rejects a definition. The topics then stay read-only.
pub async fn promote(target: &Client, name: &str, options: PromoteOptions) -> Result<PromoteReport, Error> {
    let promotion = match (options.keep_later_events, options.partial) {
        (true, true) => return Err(Error::Refused("pass either --partial or --keep-later-events".into())),
        (true, false) => MirrorPromotion::AllEvents,
        (false, true) => MirrorPromotion::PartialCut,
        (false, false) => MirrorPromotion::LastCut,
    };
    let mirror = MirrorHandle::new(target, name);
    let status = mirror.status().await?.unwrap_or_default();
    if options.fence && !options.force && status.problem.starts_with(SOURCE_RETIRED) {
        return Err(Error::Refused(format!(
            "a takeover would make a second cluster writable: {}; pass --force only if that cluster is lost",
            status.problem
        )));
    }
    if options.keep_later_events && status.phase() >= MirrorPhase::Promoting && status.promotion() != promotion {
        return Err(Error::Refused(format!(
            "an earlier attempt has fixed the cut of mirror {name}; repeat the promotion without --keep-later-events"
        )));
    }
    let is_weft = status.source.starts_with(IDENTITY_PREFIX);
    // A switch has sealed its source, and a fence would keep that from becoming a standby.
    let is_sealed = status.phase() >= MirrorPhase::Promoting && status.promotion() == MirrorPromotion::Planned;
    let fence = options.fence && is_weft && !is_sealed;
    if options.paused && !options.fence && (is_sealed || status.fence() != MirrorFence::Unspecified) {
        return Err(Error::Refused(format!(
            "mirror {name} has begun to take over from its source, so this is no rehearsal; complete that with --takeover, or \
             run `weft mirror delete`, which also removes a pending fence"
        )));
    }
    let was_rehearsed = status.phase() == MirrorPhase::Promoted && status.fence() == MirrorFence::Unspecified;
    if fence && was_rehearsed && !options.force {
        return Err(Error::Refused(format!(
            "mirror {name} was promoted for a rehearsal, so this cluster lacks the source's later events; take over with a \
             current standby, or pass --force"
        )));
    }

    let mut report = Box::pin(complete(&mirror, promotion, PromoteOptions { fence, ..options }, false)).await?;
    if options.fence && !is_weft {
        report.warnings.push("nothing was fenced, because the source is Kafka; revoke write access there".into());
    }
    if report.counts.is_none() {
        report.paused = pause::find(target).await?;
    }
    rejoin::release_writes(&mirror).await?;
    Ok(report)
}

/// With `holds_writes`, the cluster rejects publishes until [`rejoin::release_writes`].
pub(super) async fn complete(
    mirror: &MirrorHandle,
    promotion: MirrorPromotion,
    options: PromoteOptions,
    holds_writes: bool,
) -> Result<PromoteReport, Error> {
    let begin = if options.fence { Change::PromoteWithFence } else { Change::Promote };
    let status = mirror.change(begin(promotion.into())).await?.mirror.unwrap_or_default();
    let mut report = PromoteReport {
        promotion: status.promotion(),
        cut_ms: status.checkpoint.map(|_| status.cut_ms),
        warnings: Vec::new(),
        missing_topics: Vec::new(),
        counts: None,
        fence: status.fence(),
        paused: Vec::new(),
        redirected: RedirectedClients::None,
        compared: None,
    };
    if status.phase() == MirrorPhase::Promoted {
        return Ok(report);
    }

    let mut attempts = 0;
    let (restored, checkpoint) = loop {
        attempts += 1;
        let standby = Standby::new(mirror.clone(), status.clone(), MirrorOptions::default());
        let cause = match Box::pin(restore(&standby, &status, options.paused)).await {
            Ok(done) if done.0.refused.is_empty() || options.force && attempts == ATTEMPTS_MAX => break done,
            Ok((restored, _)) => format!("{} (--force omits these)", restored.refused.join("; ")),
            Err(error) => error.to_string(),
        };
        if attempts == ATTEMPTS_MAX {
            return Err(Error::Refused(format!(
                "the promotion is incomplete: {cause}; fix that, and run `weft mirror promote` with --takeover or --rehearsal"
            )));
        }
    };
    let mut warnings = [restored.warnings, restored.refused].concat();
    // Only the read-only topics can still equal the source's.
    if status.promotion() == MirrorPromotion::Planned && !options.paused {
        report.compared = Box::pin(comparison::compare(&mirror.client, &checkpoint, &mut warnings)).await;
    }
    if holds_writes {
        rejoin::hold_writes(&mirror.client).await?;
    }
    report.fence = mirror.change(Change::Finish(true)).await?.mirror.unwrap_or_default().fence();
    report.cut_ms = checkpoint.sealed_ms.or(report.cut_ms);
    report.counts = Some(PromotedCounts::of(&checkpoint));
    let missing_topics = checkpoint.missing.into_iter().map(|topic| topic.name).collect();
    Ok(PromoteReport { warnings, missing_topics, paused: restored.paused, ..report })
}

/// Also returns the checkpoint, with the topics that it has restored.
async fn restore(
    standby: &Standby,
    status: &MirrorStatus,
    is_paused: bool,
) -> Result<(RestoreReport, Checkpoint), Error> {
    let client = standby.client();
    let promotion = status.promotion();
    let (mut checkpoint, _) = Checkpoint::load(standby, status.checkpoint, status.cut_ms).await?;
    let mut report = RestoreReport::default();
    let topics = match_topics(standby, &mut checkpoint, &mut report.warnings).await?;

    try_all(topics.iter().map(|topic| settle(standby, topic, &checkpoint, promotion))).await?;
    report.refused = definitions::apply(client, &checkpoint, &Checkpoint::default()).await?;

    let mut paused = Vec::new();
    if is_paused {
        paused = pause::in_definitions(checkpoint.topics.values_mut().map(|topic| &mut topic.saved))?;
    }
    let targets: Vec<TopicRestore> = checkpoint.topics.values().map(|topic| target(client, topic)).collect();
    let positions: Vec<Vec<Positions>> = checkpoint.topics.values().map(positions).collect::<Result<_, _>>()?;
    report.refused.extend(groups(&targets, &positions).await?.into_iter().flatten());
    try_all(checkpoint.topics.iter().map(|(id, topic)| group_ids::restore(standby, *id, &topic.saved))).await?;
    if promotion == MirrorPromotion::Planned {
        producers::restore(standby, &checkpoint).await?;
    }
    let kafka = targets.iter().zip(&positions).map(|(target, positions)| restore_kafka_groups(target, positions));
    report.refused.extend(try_all(kafka).await?.into_iter().flatten());
    let timers = checkpoint.topics.iter().map(|(id, topic)| restore_timers(standby, *id, topic));
    report.refused.extend(try_all(timers).await?.into_iter().flatten());
    handlers(&targets, &mut report).await?;
    if let Some(saved) = &checkpoint.cluster {
        report.refused.extend(cluster(client, saved).await?);
    }
    report.paused = pause::in_cluster(client, &paused).await?;
    Ok((report, checkpoint))
}

/// Returns the mirror's topics, with their names at the cut. Removes the others from the checkpoint, and describes all differences.
async fn match_topics(
    standby: &Standby,
    checkpoint: &mut Checkpoint,
    warnings: &mut Vec<String>,
) -> Result<Vec<v1::Topic>, Error> {
    deleted_topics::restore_names(standby, checkpoint).await?;
    let topics = standby.topics().await?;
    let mut unlisted = std::mem::take(&mut checkpoint.topics);
    for topic in &topics {
        let name = full_name(topic);
        if let Some(saved) = unlisted.remove(&topic.id) {
            if saved.saved.name != topic.name {
                return Err(Error::Refused(format!("topic {name} does not have its name of the cut yet")));
            }
            checkpoint.topics.insert(topic.id, saved);
        } else if let Some(former) = deleted_topics::former_name(topic) {
            warnings.push(format!(
                "topic {name} is a copy of {former} that is not part of the cut; delete it when it is no longer needed"
            ));
        } else if checkpoint.missing.iter().all(|missing| missing.id != Some(topic.id)) {
            warnings.push(format!("topic {name} is not part of the last cut, so it has no groups"));
        }
    }
    for (id, topic) in unlisted {
        // Unlike the list, this error cannot come from a stale registry.
        if !standby.progress(id, 0).await.is_err_and(|error| error.code() == Some(ErrorCode::UnknownTopic)) {
            return Err(Error::Refused(format!("the standby did not list topic {}", topic.saved.full_name())));
        }
        warnings.push(format!("topic {} was deleted on the standby", topic.saved.full_name()));
    }

    for missing in &checkpoint.missing {
        let state = match (missing.id, missing.cut_ms) {
            (None, _) => "has not been copied".to_owned(),
            (_, None) => "has only the events that were copied, and no groups".to_owned(),
            (_, Some(cut_ms)) => {
                let age_s = (checkpoint.cut_ms - cut_ms).max(0) / 1_000;
                format!("has only the events that were copied, and its groups of {age_s} s before the cut")
            }
        };
        warnings.push(format!("the cut lacks topic {}, which {state}", missing.name));
    }
    Ok(topics)
}

/// Decides which events a topic keeps. Unless the switch is planned, clients may hold later offsets, so a new history begins.
async fn settle(
    standby: &Standby,
    topic: &v1::Topic,
    checkpoint: &Checkpoint,
    promotion: MirrorPromotion,
) -> Result<(), Error> {
    let saved = checkpoint.topics.get(&topic.id);
    let keeps_all =
        promotion == MirrorPromotion::AllEvents || checkpoint.missing.iter().any(|it| it.id == Some(topic.id));
    let stored = try_all((0..topic.partitions).map(|partition| standby.progress(topic.id, partition))).await?;
    let mut kept = Vec::new();
    for (index, stored) in stored.iter().enumerate() {
        let visible_below = stored.mirrored.unwrap_or_default().visible_below;
        kept.push(match saved.and_then(|saved| saved.partitions.get(index)) {
            _ if keeps_all => MirrorBounds { end_offset: stored.end_offset, ..MirrorBounds::default() },
            Some(saved) => message(&saved.bounds)?,
            None => MirrorBounds { end_offset: visible_below, ..MirrorBounds::default() },
        });
    }

    if promotion != MirrorPromotion::Planned {
        let history = MirroredHistory {
            topic: topic.id,
            ends: kept.iter().map(|bounds| bounds.end_offset).collect(),
            end_max: stored.iter().map(|stored| stored.end_offset).max().unwrap_or(0),
        };
        let floor = standby.mirror.change(Change::BeginHistory(history)).await?.offset_floor;
        kept.iter_mut().for_each(|bounds| bounds.offset_floor = Some(floor));
    }
    try_all(kept.into_iter().zip(0..).map(|(bounds, partition)| standby.reveal(topic.id, partition, bounds, true)))
        .await
        .map(drop)
}

fn target(client: &Client, topic: &TopicCheckpoint) -> TopicRestore {
    TopicRestore {
        client: client.in_namespace(&topic.saved.namespace),
        name: topic.saved.name.clone(),
        source: topic.saved.clone(),
        directory: String::new(),
        settings: v1::Topic::default(),
        source_id: 0,
        method: Method::Exact,
        exists: true,
    }
}

fn positions(topic: &TopicCheckpoint) -> Result<Vec<Positions>, Error> {
    let mut positions = Vec::new();
    for partition in &topic.partitions {
        let bounds: MirrorBounds = message(&partition.bounds)?;
        let mut redeliveries = partition.redeliveries.clone();
        redeliveries.values_mut().for_each(|offsets| offsets.retain(|offset| *offset >= bounds.start_offset));
        positions.push(Positions { numbering: Numbering::Kept { end: bounds.end_offset }, redeliveries });
    }
    Ok(positions)
}

async fn restore_kafka_groups(target: &TopicRestore, positions: &[Positions]) -> Result<Vec<String>, Error> {
    let mut report = RestoreReport::default();
    kafka_groups::restore(target, positions, false, kafka_groups::LaterOffsets::Rewind, &mut report).await;
    Ok(report.refused)
}

/// Restores a topic's delayed events and schedules, and returns the rejections.
async fn restore_timers(standby: &Standby, id: u32, topic: &TopicCheckpoint) -> Result<Vec<String>, Error> {
    let mut outcomes = Vec::new();
    for (saved, partition) in topic.partitions.iter().zip(0..) {
        outcomes.push(restore_delayed(standby, id, partition, &saved.delayed).await);
    }
    for schedule in &topic.saved.schedules {
        let schedule: v1::Schedule = message(schedule)?;
        let progress = topic.schedules.get(&schedule.name).map(message).transpose()?;
        outcomes.push(restore_schedule(standby, id, schedule, progress).await);
    }

    let errors = outcomes.into_iter().filter_map(Result::err);
    Ok(errors.map(|error| format!("timers of topic {}: {error}", topic.saved.full_name())).collect())
}

async fn restore_delayed(
    standby: &Standby,
    topic: u32,
    partition: u32,
    parts: &[checkpoint_log::Extent],
) -> Result<(), Error> {
    for part in parts {
        let batches = object::batches(checkpoint_log::get(standby, *part).await?).map_err(Error::Damaged)?;
        let mut chunker = Chunker::default();
        let full: Vec<_> = batches.iter().filter_map(|batch| chunker.push(batch)).collect();
        for delayed in full.into_iter().chain(chunker.take()) {
            let chunk = Some(RestoreChunk { delayed, ..RestoreChunk::default() });
            standby.send(MirrorPartitionRequest { topic, partition, chunk, ..Default::default() }).await?;
        }
    }
    Ok(())
}

/// `progress` is absent if the schedule was created after the cut.
async fn restore_schedule(
    standby: &Standby,
    topic: u32,
    schedule: v1::Schedule,
    progress: Option<CutSchedule>,
) -> Result<(), Error> {
    let since_ms = progress.as_ref().map_or(schedule.created_ms, |progress| progress.since_ms);
    standby.mirror.change(Change::PutSchedule(MirroredSchedule { topic, schedule: Some(schedule), since_ms })).await?;
    if let Some(CutSchedule { partition, ticks, .. }) = progress {
        standby.send(MirrorPartitionRequest { topic, partition, ticks, ..Default::default() }).await?;
    }
    Ok(())
}
