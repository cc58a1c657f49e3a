//! The target of a mirror, as its source uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use weft_common::call_topics::{CHECKPOINTS_PREFIX, SET_ASIDE_PREFIX};
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{
    self, MirrorGap, MirrorPartitionRequest, MirrorReport, MirrorStatus, MirrorTopicState, MirroredName, MirroredTopic,
    RestoreProgress,
};
use weft_sdk::{Client, ErrorCode};

use super::checkpoint_log::CheckpointLog;
use super::{CopiedCut, CopyBudget, MirrorHandle, MirrorOptions, PartitionWriter};
use crate::api;
use crate::error::Error;
use crate::source::reader::describe_fully;

/// A topic at the source. See `weft.v1.MirroredTopic`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourceTopic {
    /// Its name and settings. The ID can be 0.
    pub settings: v1::Topic,
    /// Changes if the topic is recreated.
    pub identity: u64,
    /// The IDs that it had before restores.
    pub former_ids: Vec<u32>,
    /// The gaps that are hidden from Kafka clients.
    pub histories: Vec<v1::OffsetHistory>,
    /// The first offset of a partition that has never had an event.
    pub offset_floor: u64,
    /// The topic whose Kafka topic ID it has.
    pub origin: Option<v1::TopicOrigin>,
    /// The lowest epoch of deliveries since it was last promoted, or 0.
    pub first_epoch: u32,
    /// In a planned switch, the highest Raft term of its partitions. Otherwise 0.
    pub term: u32,
}

/// A read-only topic in the standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyTopic {
    pub(super) id: u32,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl StandbyTopic {
    /// Returns `NAMESPACE/NAME`.
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

pub(super) fn full_name(topic: &v1::Topic) -> String {
    format!("{}/{}", topic.namespace, topic.name)
}

/// Whether a Weft source should suspend its compaction and its retention of acked events for the next round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetentionNeed {
    Hold,
    /// As in the last round, whose cut is still being copied.
    Keep,
    Release,
}

/// The standby during one epoch of a mirror. Cheap to clone.
#[derive(Clone)]
pub struct Standby {
    pub(super) mirror: MirrorHandle,
    pub(super) epoch: u64,
    pub(super) log: Arc<tokio::sync::Mutex<CheckpointLog>>,
    options: Arc<MirrorOptions>,
    known: Arc<Mutex<KnownState>>,
}

/// The state that saves requests.
pub(super) struct KnownState {
    /// By namespace and name, with their IDs.
    topics: BTreeMap<(String, String), (SourceTopic, u32)>,
    /// By topic ID and partition. Absent while the outcome of a request is unknown.
    progress: BTreeMap<(u32, u32), RestoreProgress>,
    /// The partitions whose last event has been compared with the source's.
    pub(super) verified: BTreeSet<(u32, u32)>,
    /// The IDs of the mirror's topics at the start of the round, by `NAMESPACE/NAME`.
    present: BTreeMap<String, u32>,
    /// The time of the last committed cut that had each topic, by its ID.
    pub(super) cut_ms: BTreeMap<u32, i64>,
    pub(super) retention_need: RetentionNeed,
    status: MirrorStatus,
    status_read_at: Instant,
    round_began: Instant,
}

impl Standby {
    pub(super) fn new(mirror: MirrorHandle, status: MirrorStatus, options: MirrorOptions) -> Standby {
        let epoch = status.epoch;
        let known = KnownState {
            topics: BTreeMap::new(),
            progress: BTreeMap::new(),
            verified: BTreeSet::new(),
            present: BTreeMap::new(),
            cut_ms: BTreeMap::new(),
            retention_need: RetentionNeed::Hold,
            status,
            status_read_at: Instant::now(),
            round_began: Instant::now(),
        };
        Standby { mirror, epoch, log: Arc::default(), options: Arc::new(options), known: Arc::new(Mutex::new(known)) }
    }

    /// Returns a client of the standby.
    pub fn client(&self) -> &Client {
        &self.mirror.client
    }

    /// Returns a new budget for the backlogs of this round.
    pub fn copy_budget(&self) -> CopyBudget {
        CopyBudget::new(self.known().round_began, self.options.interval)
    }

    /// Returns the time of the last cut that had a topic, as Unix time in milliseconds. `None` during its first copy.
    pub fn cut_ms_of(&self, topic: &StandbyTopic) -> Option<i64> {
        self.cut_ms_of_id(topic.id)
    }

    pub(super) fn cut_ms_of_id(&self, id: u32) -> Option<i64> {
        self.known().cut_ms.get(&id).copied()
    }

    /// Returns the age of the last cut that had a topic.
    pub(super) fn lag_of(&self, topic: &StandbyTopic) -> Option<Duration> {
        let cut_ms = self.cut_ms_of(topic)?;
        Some(Duration::from_millis(u64::try_from(self.now_ms() - cut_ms).unwrap_or(0)))
    }

    /// Returns the time on the standby's clock.
    pub(super) fn now_ms(&self) -> i64 {
        let status = self.status();
        status.cut_ms.saturating_add_unsigned(status.lag_ms)
    }

    /// Returns the mirror's last status, with its current lag.
    pub(super) fn status(&self) -> MirrorStatus {
        let known = self.known();
        let elapsed_ms = u64::try_from(known.status_read_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        MirrorStatus { lag_ms: known.status.lag_ms.saturating_add(elapsed_ms), ..known.status.clone() }
    }

    pub(super) fn set_status(&self, status: MirrorStatus) {
        let mut known = self.known();
        known.status = status;
        known.status_read_at = Instant::now();
    }

    /// Corrects the time from which the lag of the mirror's checkpoint counts.
    pub(super) async fn date_checkpoint(
        &self,
        position: Option<v1::MirrorCheckpoint>,
        cut_ms: i64,
    ) -> Result<(), Error> {
        let age_ms = u64::try_from(self.now_ms() - cut_ms).unwrap_or(0);
        let round = self.status().round;
        let report = MirrorReport { checkpoint: position, epoch: self.epoch, age_ms, round, ..MirrorReport::default() };
        self.set_status(self.mirror.change(Change::Report(report)).await?.mirror.unwrap_or_default());
        Ok(())
    }

    /// Returns the mirror's topics. Any that an operator has deleted are created again.
    pub(super) async fn begin_round(&self) -> Result<Vec<v1::Topic>, Error> {
        let present = self.topics().await?;
        let ids = BTreeSet::from_iter(present.iter().map(|topic| topic.id));
        let mut known = self.known();
        known.topics.retain(|(_, name), (_, id)| ids.contains(id) || name.starts_with(CHECKPOINTS_PREFIX));
        known.present = present.iter().map(|topic| (full_name(topic), topic.id)).collect();
        known.round_began = Instant::now();
        Ok(present)
    }

    /// Passes a message to the operator.
    pub fn notify(&self, notice: &str) {
        (self.options.on_notice)(notice);
    }

    /// Lists the mirror's topics, including those that the source has deleted.
    ///
    /// # Errors
    /// The standby does not respond.
    pub async fn topics(&self) -> Result<Vec<v1::Topic>, Error> {
        let mut topics = self.client().in_namespace("*").topics().list().await?;
        topics.retain(|topic| topic.mirror == self.mirror.name && !topic.name.starts_with(CHECKPOINTS_PREFIX));
        Ok(topics)
    }

    /// Returns the size of the largest partition of the topic with this name, in bytes. 0 if there is no such topic.
    ///
    /// # Errors
    /// The standby does not respond.
    pub async fn partition_bytes_max(&self, topic: &v1::Topic) -> Result<u64, Error> {
        match describe_fully(&self.client().in_namespace(&topic.namespace), &topic.name).await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => Ok(0),
            described => Ok(described?.partitions.iter().map(v1::PartitionDescription::bytes).max().unwrap_or(0)),
        }
    }

    /// Creates a topic, or updates its settings and partitions if they have changed. The copy of an earlier topic of that name is
    /// set aside.
    ///
    /// # Errors
    /// `Stopped` if the standby has its own topic of that name, or no capacity for another.
    pub async fn topic(&self, source: &SourceTopic) -> Result<StandbyTopic, Error> {
        let key = (source.settings.namespace.clone(), source.settings.name.clone());
        let (namespace, name) = key.clone();
        let known = self.known().topics.get(&key).filter(|(known, _)| known == source).map(|(_, id)| *id);
        if let Some(id) = known {
            return Ok(StandbyTopic { id, namespace, name });
        }

        let id = match self.put_topic(source).await {
            Err(error) if error.code() == Some(ErrorCode::TopicExists) => {
                let earlier = self.known().present.get(&full_name(&source.settings)).copied();
                let Some(id) = earlier else {
                    return Err(Error::Stopped(
                        "the standby has its own topic of this name; delete the topic there, or pass --exclude-topic"
                            .into(),
                    ));
                };
                let earlier = StandbyTopic { id, namespace: namespace.clone(), name: name.clone() };
                self.set_aside(&earlier, "it was recreated at the source").await?;
                self.put_topic(source).await?
            }
            id => id?,
        };
        self.known().topics.insert(key, (source.clone(), id));
        Ok(StandbyTopic { id, namespace, name })
    }

    async fn put_topic(&self, source: &SourceTopic) -> Result<u32, Error> {
        let SourceTopic { settings, identity, former_ids, histories, offset_floor, origin, first_epoch, term } =
            source.clone();
        let topic = MirroredTopic {
            settings: Some(settings),
            identity,
            former_ids,
            histories,
            offset_floor,
            origin,
            first_epoch,
            term,
        };
        match self.mirror.change(Change::PutTopic(topic)).await {
            Err(error) if error.code() == Some(ErrorCode::Overloaded) => Err(Error::Stopped(error.to_string())),
            response => Ok(response?.topic),
        }
    }

    /// Sets a copy aside that can no longer become equal to its source, so that the next round begins a new one. `cut` then lacks it.
    ///
    /// # Errors
    /// The standby does not respond.
    pub async fn copy_again(&self, topic: &StandbyTopic, cause: &str, cut: &mut CopiedCut) -> Result<(), Error> {
        // A copy that has also diverged may have the only events that the source has lost.
        if cut.state_of(&topic.full_name()) == Some(MirrorTopicState::Failing) {
            return Ok(());
        }
        match self.set_aside(topic, cause).await {
            Ok(()) => cut.add_missing(&topic.full_name(), MirrorTopicState::Retrying, cause),
            Err(error) => cut.add_error(&topic.full_name(), error)?,
        }
        Ok(())
    }

    async fn set_aside(&self, topic: &StandbyTopic, cause: &str) -> Result<(), Error> {
        self.rename(topic.id, "").await?;
        let StandbyTopic { id, namespace, name } = topic;
        self.known().topics.remove(&(namespace.clone(), name.clone()));
        self.notify(&format!(
            "topic {namespace}/{name} is copied again, because {cause}; its earlier copy is {SET_ASIDE_PREFIX}{id}.{name}"
        ));
        Ok(())
    }

    /// See `weft.v1.MirroredName`.
    pub(super) async fn rename(&self, topic: u32, name: &str) -> Result<(), Error> {
        self.mirror.change(Change::RenameTopic(MirroredName { topic, name: name.to_owned() })).await.map(drop)
    }

    /// Records offsets that the source has deleted before they were copied. Call it before the copy skips them.
    ///
    /// # Errors
    /// The standby does not respond.
    pub async fn record_gap(&self, topic: &StandbyTopic, partition: u32, missed: Range<u64>) -> Result<(), Error> {
        let Range { start, end } = missed;
        let topic = topic.full_name();
        self.notify(&format!(
            "the source deleted offsets {start} to {} of partition {partition} of topic {topic} before they were copied",
            end - 1
        ));
        let gap = MirrorGap { topic, partition, start_offset: start, end_offset: end, found_ms: 0 };
        self.mirror.change(Change::RecordGap(gap)).await.map(drop)
    }

    /// Returns a writer at a partition's end. A partition can have one at a time.
    ///
    /// # Errors
    /// The partition's leader does not respond, or another process has taken over.
    pub async fn writer(&self, topic: &StandbyTopic, partition: u32) -> Result<PartitionWriter, Error> {
        Ok(PartitionWriter::new(self.clone(), topic.id, partition, self.progress(topic.id, partition).await?))
    }

    /// Returns a partition's progress, after fencing earlier epochs.
    pub(super) async fn progress(&self, topic: u32, partition: u32) -> Result<RestoreProgress, Error> {
        let known = self.known().progress.get(&(topic, partition)).copied();
        match known {
            Some(progress) => Ok(progress),
            None => self.send(MirrorPartitionRequest { topic, partition, ..Default::default() }).await,
        }
    }

    /// Makes the events within `bounds` readable. If `is_final`, discards the others.
    pub(super) async fn reveal(
        &self,
        topic: u32,
        partition: u32,
        bounds: v1::MirrorBounds,
        is_final: bool,
    ) -> Result<(), Error> {
        let step = Some(v1::MirrorStep { bounds: Some(bounds), is_final, ..Default::default() });
        self.send(MirrorPartitionRequest { topic, partition, step, ..Default::default() }).await.map(drop)
    }

    pub(super) async fn send(&self, mut request: MirrorPartitionRequest) -> Result<RestoreProgress, Error> {
        let key = (request.topic, request.partition);
        request.step.get_or_insert_default().epoch = self.epoch;
        self.known().progress.remove(&key);
        let progress = api::mirror_partition(self.client(), request).await?;
        self.mirror.record_progress();
        self.known().progress.insert(key, progress);
        Ok(progress)
    }

    pub(super) fn known(&self) -> MutexGuard<'_, KnownState> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
