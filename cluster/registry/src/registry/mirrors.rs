//! Mirrors into this cluster.

mod reports;
mod reversal;
mod set_aside;

use std::sync::Arc;

use prost::Message;
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::history::{first_epoch, next_floor};
use weft_cluster_base::ids::TopicId;
use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    ConfigureTopic, CreateSchedule, CreateTopic, DeleteTopic, RestoredHistories, TopicMirror, TopicRecord,
};
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{
    AttachMirror, ChangeMirrorRequest, Error, ErrorCode, MirrorFence, MirrorPhase, MirrorPromotion, MirrorStatus,
    MirroredHistory, MirroredSchedule, MirroredTopic, WriteMode,
};

use super::apply::{CommandResult, DONE, failed_precondition, full, invalid};
use super::history::{HISTORIES_MAX, check_histories, restore_histories};
use super::{SWITCHED_MESSAGE, State, names};

const MIRRORS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;
/// The limit of a source's identity, and of a reported problem.
const TEXT_BYTES_MAX: usize = 1_024;
const SELECTION_BYTES_MAX: usize = 64 << 10;

/// The least distance between a promotion's first epoch and the source's last known one. It covers the source's later elections.
const EPOCHS_SKIPPED: u32 = 1_000;

impl State {
    /// Returns the mirrors into this cluster by name, without `running` and `lag_ms`.
    pub fn mirrors(&self) -> impl Iterator<Item = &MirrorStatus> {
        self.mirrors.values().map(Arc::as_ref)
    }

    /// Returns the mirror that writes a topic.
    pub fn mirror_of(&self, topic: &TopicRecord) -> Option<&MirrorStatus> {
        self.mirrors.get(&topic.mirror.as_ref()?.name).map(Arc::as_ref)
    }

    /// Rejects the definitions that a switch would leave behind, and those that a promotion has yet to restore.
    pub(super) fn check_writable(&self, command: &Command) -> Result<(), Error> {
        let by_id = |id: u32| self.topic_by_id(TopicId(id));
        let mut may_be_promotion = false;
        let topic = match command {
            Command::CreateGroup(create) if self.group(TopicId(create.topic), &create.name).is_none() => {
                may_be_promotion = create.settings.as_ref().is_some_and(|settings| settings.paused());
                by_id(create.topic)
            }
            Command::ConfigureTopic(change) => self.topic(&change.namespace, &change.name),
            Command::CreateSchedule(create) => by_id(create.topic),
            Command::MarkTopic(mark) if mark.histories.is_some() => by_id(mark.topic),
            Command::DeleteTopic(delete) if delete.name.starts_with(CHECKPOINTS_PREFIX) => {
                self.topic(&delete.namespace, &delete.name)
            }
            Command::CreateTopic(create) if !create.beyond_quota => None,
            Command::RestoreTopics(_) => None,
            Command::ConfigureGroup(_) | Command::DeleteGroup(_) | Command::BindHandler(_) => None,
            Command::PauseSchedule(_)
            | Command::DeleteSchedule(_)
            | Command::SetSchema(_)
            | Command::DeleteSchema(_) => None,
            _ => return Ok(()),
        };
        if self.write_mode.mode() == WriteMode::Sealed {
            return Err(failed_precondition(SWITCHED_MESSAGE));
        }
        match topic.and_then(|topic| Some((topic, self.mirror_of(topic)?.phase()))) {
            Some((topic, MirrorPhase::Following)) => Err(mirrored_topic(ErrorCode::FailedPrecondition, topic)),
            Some((_, MirrorPhase::Promoting)) if may_be_promotion => Ok(()),
            Some((topic, _)) => Err(mirrored_topic(ErrorCode::NotReady, topic)),
            None => Ok(()),
        }
    }

    pub(super) fn change_mirror(&mut self, request: &ChangeMirrorRequest) -> CommandResult {
        let ChangeMirrorRequest { name, holder, change } = request;
        let change = change.as_ref().ok_or_else(|| invalid("the request has no change"))?;
        let mut mirror = match (self.mirrors.get(name), change) {
            (Some(mirror), _) => MirrorStatus::clone(mirror),
            (None, Change::Attach(attach)) if attach.takes_over => self.new_mirror(name, attach)?,
            (None, _) => return Err(error(ErrorCode::NotFound, format!("there is no mirror {}", names::shown(name)))),
        };
        let is_holder = *holder != 0 && *holder == mirror.holder;

        use MirrorPhase::{Following, Promoted, Promoting, Switching};
        match (change, mirror.phase()) {
            (Change::Attach(attach), _) if attach.source != mirror.source => return Err(other_source(&mirror, attach)),
            (Change::Attach(attach), phase @ (Following | Switching))
                if is_holder || attach.takes_over && (attach.is_switch || phase == Following) =>
            {
                if attach.selection.as_ref().is_some_and(|selection| selection.encoded_len() > SELECTION_BYTES_MAX) {
                    return Err(invalid(format!(
                        "a mirror's selection of topics can have {SELECTION_BYTES_MAX} bytes"
                    )));
                }
                mirror.selection.clone_from(&attach.selection);
                self.begin_epoch(&mut mirror, *holder, if attach.is_switch { Switching } else { Following });
            }
            (Change::Report(report), _) if is_holder => self.record_report(&mut mirror, report),
            (Change::PutTopic(topic), _) if is_holder => return self.put_mirrored_topic(name, topic),
            (Change::PutProducers(named), Switching) if is_holder => return self.continue_producers(&named.producers),
            (Change::Reverse(reversal), _) if is_holder => self.reverse_mirror(&mut mirror, reversal)?,
            (Change::RecordGap(gap), _) if is_holder => self.record_gap(&mut mirror, gap),
            (Change::RenameTopic(rename), phase) if is_holder || phase == Promoting && *holder == 0 => {
                return self.rename_mirrored_topic(name, rename);
            }
            (Change::CancelSwitch(_), Switching) if is_holder || *holder == 0 => {
                self.begin_epoch(&mut mirror, 0, Following)
            }
            (Change::CancelSwitch(_), Following)
            | (Change::Promote(_), Promoting | Promoted)
            | (Change::Finish(_), Promoted) => {}
            (Change::Promote(kind), phase)
                if *kind != MirrorPromotion::Planned as i32 || is_holder && phase == Switching =>
            {
                self.begin_promotion(&mut mirror, *kind)?;
            }
            (Change::PromoteWithFence(kind), phase) if *kind != MirrorPromotion::Planned as i32 => {
                if phase < Promoting {
                    self.begin_promotion(&mut mirror, *kind)?;
                }
                mirror.set_fence(mirror.fence().max(MirrorFence::Pending));
            }
            (Change::ConfirmFence(_), _) if mirror.fence() != MirrorFence::Unspecified => {
                mirror.set_fence(MirrorFence::Done);
            }
            (Change::BeginHistory(history), Promoting) => return self.begin_mirrored_history(name, history),
            (Change::PutGroupIds(original), Promoting) => return self.put_original_group_ids(original),
            (Change::PutSchedule(schedule), Promoting) => return self.put_mirrored_schedule(schedule),
            (Change::Finish(_), Promoting) => {
                self.release_topics(name, false)?;
                self.end_redirect();
                mirror.set_phase(Promoted);
            }
            (Change::AvoidBrokerIds(source), Promoted) => return self.avoid_kafka_broker_ids(&source.ids),
            (Change::Delete(with_topics), _) => return self.delete_mirror(name, *with_topics),
            (_, phase) => return Err(fenced(name, phase)),
        }
        self.mirrors.insert(name.clone(), Arc::new(mirror));
        DONE
    }

    fn new_mirror(&self, name: &str, attach: &AttachMirror) -> Result<MirrorStatus, Error> {
        names::check("mirror", name).map_err(invalid)?;
        if name.len() > NAME_BYTES_MAX || attach.source.len() > TEXT_BYTES_MAX {
            return Err(invalid(format!(
                "a mirror's name can have {NAME_BYTES_MAX} bytes, and its source {TEXT_BYTES_MAX}"
            )));
        }
        if self.mirrors.len() >= MIRRORS_MAX {
            return Err(full("mirrors", MIRRORS_MAX));
        }
        let phase = MirrorPhase::Following.into();
        Ok(MirrorStatus {
            name: name.into(),
            source: attach.source.clone(),
            phase,
            cut_ms: self.log_time.0,
            ..Default::default()
        })
    }

    fn begin_epoch(&self, mirror: &mut MirrorStatus, holder: u64, phase: MirrorPhase) {
        mirror.set_phase(phase);
        mirror.holder = holder;
        mirror.epoch = self.applied_index();
        mirror.reported_ms = self.log_time.0;
        mirror.is_stopped = false;
        if let Some(round) = &mut mirror.round {
            round.number = 0;
        }
    }

    fn put_mirrored_topic(&mut self, mirror: &str, source: &MirroredTopic) -> CommandResult {
        let settings = source.settings.clone().unwrap_or_default();
        let mark = TopicMirror { name: mirror.to_owned(), identity: source.identity, has_new_history: false };
        check_histories(&source.histories, settings.partitions)?;
        let outcome = match self.topic(&settings.namespace, &settings.name) {
            Some(known) if known.mirror.as_ref() == Some(&mark) => self.configure_topic(&ConfigureTopic {
                namespace: settings.namespace,
                name: settings.name,
                partitions: Some(settings.partitions),
                event_bytes_max: Some(settings.event_bytes_max),
                dedup_window_ms: Some(settings.dedup_window_ms),
                removed_kafka_settings: known.kafka_settings.keys().cloned().collect(),
                kafka_settings: settings.kafka_settings,
                ..ConfigureTopic::default()
            })?,
            _ => self.create_topic(&CreateTopic {
                namespace: settings.namespace,
                name: settings.name,
                partitions: settings.partitions,
                event_bytes_max: settings.event_bytes_max,
                dedup_window_ms: settings.dedup_window_ms,
                kafka_settings: settings.kafka_settings,
                partitioner: settings.partitioner,
                former_ids: [settings.id].iter().chain(&source.former_ids).copied().filter(|id| *id != 0).collect(),
                beyond_quota: true,
                ..CreateTopic::default()
            })?,
        };

        let Outcome::Topic(mut topic) = outcome else { unreachable!("both commands return the topic") };
        // The readers of an existing copy know it by its own Kafka topic ID.
        if topic.mirror.replace(mark).is_none() && self.supports(Feature::Redirects) {
            topic.origin = source.origin;
        }
        if self.supports(Feature::Redirects) {
            topic.first_epoch = topic.first_epoch.max(source.first_epoch);
        }
        if source.term > 0 {
            let last_epoch = first_epoch(source.offset_floor).max(source.first_epoch).saturating_add(source.term);
            topic.first_epoch = topic.first_epoch.max(last_epoch);
        }
        topic.retention = weft_cluster_base::retention::changed(None, settings.retention);
        topic.event_bytes_peak = topic.event_bytes_peak.max(settings.event_bytes_peak);
        topic
            .earlier_partitions
            .extend(settings.earlier_partitions.iter().filter(|count| (1..settings.partitions).contains(*count)));
        topic.earlier_partitions.sort_unstable();
        topic.earlier_partitions.dedup();
        topic.offset_floor = source.offset_floor;
        topic.histories = source.histories.clone();
        Ok(self.replace_topic(topic))
    }

    fn begin_promotion(&mut self, mirror: &mut MirrorStatus, kind: i32) -> Result<(), Error> {
        mirror.promotion = kind;
        reports::choose_cut(mirror)?;
        self.begin_epoch(mirror, 0, MirrorPhase::Promoting);
        mirror.problem.clear();
        if mirror.promotion() != MirrorPromotion::Planned {
            self.begin_restored_history();
        }
        // Consumers discard deliveries whose epoch is below those that they have seen at the source.
        for topic in self.mirrored_topics(&mirror.name) {
            let mut first_epoch = first_epoch(next_floor(topic.offset_floor, self.log_time));
            if self.supports(Feature::Redirects) {
                first_epoch = first_epoch.max(topic.first_epoch.saturating_add(EPOCHS_SKIPPED));
            }
            self.replace_topic(TopicRecord { first_epoch, ..topic });
        }
        Ok(())
    }

    fn begin_mirrored_history(&mut self, mirror: &str, history: &MirroredHistory) -> CommandResult {
        let mut topic = self.topic_by_id(TopicId(history.topic)).cloned().unwrap_or_default();
        let Some(mark) = topic.mirror.as_mut().filter(|mark| mark.name == mirror) else {
            return Err(error(
                ErrorCode::UnknownTopic,
                format!("mirror {mirror} has no topic with ID {}", history.topic),
            ));
        };
        if !std::mem::replace(&mut mark.has_new_history, true) {
            topic.offset_floor = next_floor(topic.offset_floor.max(history.end_max), self.log_time);
            topic.origin = None;
            // Beyond the limit, Kafka clients see the gap.
            if topic.histories.len() < HISTORIES_MAX {
                let histories = RestoredHistories { earlier: topic.histories.clone(), ends: history.ends.clone() };
                restore_histories(&mut topic, &histories)?;
            }
        }
        Ok(self.replace_topic(topic))
    }

    /// Keeps a schedule's times, so that its ticks continue in step, and its policy for missed ticks covers the switch.
    fn put_mirrored_schedule(&mut self, saved: &MirroredSchedule) -> CommandResult {
        let schedule = saved.schedule.clone().unwrap_or_default();
        if self.schedule(&schedule.namespace, &schedule.name).is_some_and(|known| known.topic == saved.topic) {
            return DONE;
        }
        let create = CreateSchedule { topic: saved.topic, schedule: saved.schedule.clone() };
        if let Outcome::Schedule(mut record) = self.create_schedule(&create)? {
            record.schedule.get_or_insert_default().created_ms = schedule.created_ms;
            record.since_ms = saved.since_ms;
            self.put_schedule(record);
        }
        DONE
    }

    fn delete_mirror(&mut self, name: &str, with_topics: bool) -> CommandResult {
        if !with_topics && self.mirrored_topics(name).iter().any(|topic| !topic.name.starts_with(CHECKPOINTS_PREFIX)) {
            return Err(failed_precondition(format!(
                "mirror {name} has read-only topics; promote it, or pass --with-topics to delete them"
            )));
        }
        self.release_topics(name, true)?;
        self.mirrors.remove(name);
        DONE
    }

    /// Deletes a mirror's checkpoints, and deletes its other topics or makes them writable.
    fn release_topics(&mut self, mirror: &str, deletes_all: bool) -> Result<(), Error> {
        for topic in self.mirrored_topics(mirror) {
            if deletes_all || topic.name.starts_with(CHECKPOINTS_PREFIX) {
                self.delete_topic(&DeleteTopic { namespace: topic.namespace, name: topic.name, id: None })?;
            } else {
                self.replace_topic(TopicRecord { mirror: None, ..topic });
            }
        }
        Ok(())
    }

    fn mirrored_topics(&self, mirror: &str) -> Vec<TopicRecord> {
        self.topics_all().filter(|topic| topic.mirror.as_ref().is_some_and(|it| it.name == mirror)).cloned().collect()
    }

    fn replace_topic(&mut self, topic: TopicRecord) -> Outcome {
        self.topics.insert(TopicId(topic.id), Arc::new(topic.clone()));
        Outcome::Topic(topic)
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |at| at.index)
    }
}

/// Returns the feature that a change needs.
pub(super) fn feature_of(request: &ChangeMirrorRequest) -> Feature {
    match &request.change {
        Some(Change::Attach(attach)) if attach.selection.is_some() => Feature::ExpiringSwitches,
        Some(Change::PutTopic(topic)) if topic.term > 0 => Feature::ExpiringSwitches,
        Some(Change::Report(report)) if report.round.is_some() => Feature::PartialCuts,
        Some(Change::Promote(kind)) if *kind == MirrorPromotion::PartialCut as i32 => Feature::PartialCuts,
        Some(Change::RenameTopic(_) | Change::RecordGap(_) | Change::PromoteWithFence(_) | Change::ConfirmFence(_)) => {
            Feature::PartialCuts
        }
        Some(Change::PutProducers(_) | Change::Reverse(_) | Change::AvoidBrokerIds(_) | Change::PutGroupIds(_)) => {
            Feature::Redirects
        }
        _ => Feature::Mirrors,
    }
}

/// Whether a client that knows a topic by `id` can continue with this one. A standby cannot always keep its source's IDs.
pub fn continues_topic(topic: &TopicRecord, id: u32) -> bool {
    let was_promoted = topic.first_epoch > 0;
    topic.id == id || was_promoted && topic.former_ids.contains(&id)
}

/// Returns the error for a write to a mirrored topic.
pub fn mirrored_topic(code: ErrorCode, topic: &TopicRecord) -> Error {
    error(code, format!("topic {} is read-only until its mirror is promoted; see `weft mirror status`", topic.name))
}

fn other_source(mirror: &MirrorStatus, attach: &AttachMirror) -> Error {
    failed_precondition(format!(
        "mirror {} follows {}, but the source is {}: it is another cluster, or was recovered and has diverged; check its address, \
         or promote or delete the mirror",
        mirror.name,
        mirror.source,
        names::shown(&attach.source)
    ))
}

fn fenced(name: &str, phase: MirrorPhase) -> Error {
    let cause = match phase {
        MirrorPhase::Unspecified | MirrorPhase::Following => {
            "was taken over by another process, or its switch was cancelled"
        }
        MirrorPhase::Switching => "is being switched by another process",
        MirrorPhase::Promoting => "is being promoted; complete that with `weft mirror promote`",
        MirrorPhase::Promoted => "has been promoted",
    };
    error(ErrorCode::ProducerFenced, format!("mirror {name} {cause}"))
}
