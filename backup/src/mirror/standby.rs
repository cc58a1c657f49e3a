//! The target of a mirror, as its source uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{self, MirrorPartitionRequest, MirrorStatus, MirroredTopic, RestoreProgress};
use weft_sdk::{Client, ErrorCode};

use super::checkpoint_log::CheckpointLog;
use super::{MirrorHandle, PartitionWriter};
use crate::{Error, api};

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
}

/// A read-only topic in the standby.
#[derive(Clone, Debug)]
pub struct StandbyTopic {
    pub(super) id: u32,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// The standby during one epoch of a mirror. Cheap to clone.
#[derive(Clone)]
pub struct Standby {
    pub(super) mirror: MirrorHandle,
    pub(super) epoch: u64,
    pub(super) log: Arc<tokio::sync::Mutex<CheckpointLog>>,
    known: Arc<Mutex<KnownState>>,
}

/// The state that saves requests.
#[derive(Default)]
pub(super) struct KnownState {
    /// By namespace and name, with their IDs.
    topics: BTreeMap<(String, String), (SourceTopic, u32)>,
    /// By topic ID and partition. Absent while the outcome of a request is unknown.
    progress: BTreeMap<(u32, u32), RestoreProgress>,
    /// The partitions whose last event has been compared with the source's.
    pub(super) verified: BTreeSet<(u32, u32)>,
    /// The IDs of the topics in the last checkpoint.
    pub(super) checkpointed: BTreeSet<u32>,
    /// The mirror's status, and when it was read.
    pub(super) status: Option<(MirrorStatus, Instant)>,
}

impl Standby {
    pub(super) fn new(mirror: MirrorHandle, status: MirrorStatus) -> Standby {
        let epoch = status.epoch;
        let known = KnownState { status: Some((status, Instant::now())), ..KnownState::default() };
        Standby { mirror, epoch, log: Arc::default(), known: Arc::new(Mutex::new(known)) }
    }

    /// Returns a client of the standby.
    pub fn client(&self) -> &Client {
        &self.mirror.client
    }

    /// Returns the time of the last checkpoint's cut, as Unix time in milliseconds.
    pub fn checkpoint_ms(&self) -> Option<i64> {
        self.known().status.as_ref().and_then(|(status, _)| status.checkpoint.map(|_| status.cut_ms))
    }

    /// Returns the age of the last checkpoint's cut, unless that lacks the topic.
    pub(super) fn lag_of(&self, topic: &StandbyTopic) -> Option<Duration> {
        let known = self.known();
        let (status, read_at) = known.status.as_ref().filter(|_| known.checkpointed.contains(&topic.id))?;
        Some(Duration::from_millis(status.lag_ms) + read_at.elapsed())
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

    /// Creates a topic, or updates its settings and partitions if they have changed.
    ///
    /// # Errors
    /// `Stopped` if the standby has another topic of that name.
    pub async fn topic(&self, source: &SourceTopic) -> Result<StandbyTopic, Error> {
        let key = (source.settings.namespace.clone(), source.settings.name.clone());
        let (namespace, name) = key.clone();
        let known = self.known().topics.get(&key).filter(|(known, _)| known == source).map(|(_, id)| *id);
        if let Some(id) = known {
            return Ok(StandbyTopic { id, namespace, name });
        }

        let SourceTopic { settings, identity, former_ids, histories, offset_floor } = source.clone();
        let topic = MirroredTopic { settings: Some(settings), identity, former_ids, histories, offset_floor };
        let id = match self.mirror.change(Change::PutTopic(topic)).await {
            Err(error) if error.code() == Some(ErrorCode::TopicExists) => {
                return Err(Error::Stopped(format!(
                    "topic {namespace}/{name} was recreated at the source, or the standby has its own; delete the topic on the \
                     standby to copy it again, or pass --exclude-topic"
                )));
            }
            response => response?.topic,
        };
        self.known().topics.insert(key, (source.clone(), id));
        Ok(StandbyTopic { id, namespace, name })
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

    /// Makes the next round create the topics again that are not among `ids`.
    pub(super) fn forget_other_topics(&self, ids: &BTreeSet<u32>) {
        self.known().topics.retain(|(_, name), (_, id)| ids.contains(id) || name.starts_with(CHECKPOINTS_PREFIX));
    }

    pub(super) fn known(&self) -> MutexGuard<'_, KnownState> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
