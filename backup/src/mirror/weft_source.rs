//! A Weft cluster as the source of a mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use weft_common::Feature;
use weft_proto::v1::{self, MirrorBounds, SwitchId, WriteMode};
use weft_sdk::{Client, ErrorCode};

use super::checkpoint::{PartitionCheckpoint, TopicCheckpoint};
use super::partition_copy::PartitionCopy;
use super::running_calls::RunningCalls;
use super::switch_checks::{is_read_only, topic_names};
use super::{Checkpoint, MirrorSource, SourceState, SourceTopic, Standby, StandbyTopic, drain};
use crate::cut::ConsistentCut;
use crate::definitions::{self, TopicSnapshot};
use crate::manifest::Cluster;
use crate::message::write;
use crate::reader::PartitionReader;
use crate::restore::definitions::message;
use crate::retention_hold::RetentionHold;
use crate::{Error, WaitNotice, api};

/// Each holds up to 4 MiB of prefetched events, and a chunk.
const CONCURRENT_PARTITIONS_MAX: usize = 16;
/// Limits the effect of a node that has returned stale definitions.
const DEFINITIONS_AGE_MAX: Duration = Duration::from_secs(60);

/// Copies all topics and definitions of a cluster at feature level 5.
pub struct WeftSource {
    client: Client,
    /// As `NAMESPACE/NAME`.
    excluded: BTreeSet<String>,
    on_notice: WaitNotice,
    cluster_id: u64,
    feature_level: u32,
    /// Those of the last round, if it has succeeded.
    definitions: Option<Definitions>,
    /// Whether cuts must be final.
    is_stopped: bool,
    /// Set once a switch has stopped writes.
    calls: Option<RunningCalls>,
}

struct Definitions {
    registry_index: u64,
    read_at: Instant,
    /// By ID, so that as many as possible keep it.
    topics: Vec<TopicSnapshot>,
    cluster: Cluster,
}

pub(super) fn identity_of(cluster_id: u64) -> String {
    format!("weft:{cluster_id:016x}")
}

impl MirrorSource for WeftSource {
    async fn identity(&mut self) -> Result<String, Error> {
        let status = self.client.cluster().status().await?;
        let needed = Feature::Mirrors.level();
        if status.feature_level < needed {
            return Err(Error::Stopped(format!(
                "the source runs at feature level {}, and a mirror needs {needed}; see `weft cluster upgrade finalize`",
                status.feature_level
            )));
        }
        self.cluster_id = status.cluster_id;
        self.feature_level = status.feature_level;
        Ok(identity_of(status.cluster_id))
    }

    async fn state(&mut self) -> Result<SourceState, Error> {
        let mut topics = topic_names(&self.client).await?;
        topics.retain(|name| !self.excluded.contains(name));
        Ok(SourceState { topics: Vec::from_iter(topics), is_read_only: Some(is_read_only(&self.client).await?) })
    }

    async fn copy(&mut self, standby: &Standby) -> Result<Checkpoint, Error> {
        // This request has a short timeout, so an unreachable source is reported soon.
        self.client.cluster().status().await?;
        if let Some(definitions) = self.definitions.take() {
            return Box::pin(self.copy_cut(standby, Some(definitions))).await;
        }
        // Only the first round and those after a failure hold retention. Otherwise the source would hardly ever compact.
        let (hold, released) = RetentionHold::begin(&self.client).await?;
        let copied = Box::pin(self.copy_cut(standby, None)).await;
        drop(hold);
        released.await.expect("the task does not panic, and is not aborted elsewhere");
        copied
    }

    async fn stop_writes(&mut self, switch: &SwitchId, drain: Duration) -> Result<(), Error> {
        self.is_stopped = true;
        let mut calls = RunningCalls::new(&self.client, &self.excluded, self.feature_level, &self.on_notice);
        let switch = self.if_supported(Some(switch));
        Box::pin(drain::stop_writes(&self.client, switch, drain, &mut calls, &self.on_notice)).await?;
        self.calls = Some(calls);
        Ok(())
    }

    async fn confirm_stopped(&mut self, switch: &SwitchId) -> Result<(), Error> {
        if !is_read_only(&self.client).await? {
            return Err(Error::Refused("the source was made writable during the switch".into()));
        }
        if let Some(switch) = self.if_supported(Some(switch)) {
            // This fails if the source was made writable, and another switch has stopped it again.
            api::set_write_mode(&self.client, WriteMode::Sealed, Some(switch)).await?;
        }
        if let Some(calls) = self.calls.take() {
            Box::pin(calls.confirm_ended()).await?;
        }
        Ok(())
    }

    async fn resume_writes(&mut self, switch: Option<&SwitchId>) -> Result<(), Error> {
        self.is_stopped = false;
        Ok(api::set_write_mode(&self.client, WriteMode::Unspecified, self.if_supported(switch)).await?)
    }
}

impl WeftSource {
    /// Creates a source for a client with the admin role. `excluded` has topics as `NAMESPACE/NAME`, or in the client's namespace.
    pub fn new(client: Client, excluded: &[String], on_notice: WaitNotice) -> WeftSource {
        let qualified =
            |name: &String| if name.contains('/') { name.clone() } else { format!("{}/{name}", client.namespace()) };
        let excluded = excluded.iter().map(qualified).collect();
        WeftSource {
            client,
            excluded,
            on_notice,
            cluster_id: 0,
            feature_level: 0,
            definitions: None,
            is_stopped: false,
            calls: None,
        }
    }

    fn if_supported<'a>(&self, switch: Option<&'a SwitchId>) -> Option<&'a SwitchId> {
        if self.feature_level >= Feature::WriteModeOwner.level() { switch } else { None }
    }

    async fn copy_cut(&mut self, standby: &Standby, known: Option<Definitions>) -> Result<Checkpoint, Error> {
        let mut cut = ConsistentCut::take(&self.client).await?;
        if cut.taken.cluster_id != self.cluster_id {
            return Err(Error::Refused("the source has another cluster ID".into()));
        }
        if self.is_stopped && !cut.is_sealed {
            return Err(Error::Refused("a shard of the source still accepts writes".into()));
        }
        let definitions = self.definitions_at(cut.taken.registry_index, known).await?;

        let mut checkpoint = Checkpoint { cluster: Some(definitions.cluster.clone()), ..Checkpoint::default() };
        let mut copies = Vec::new();
        for mut snapshot in definitions.topics.iter().cloned() {
            let target = self.put_topic(standby, &snapshot).await?;
            let first = copies.len();
            copies.extend(target.iter().flat_map(|target| self.plan(standby, target, &snapshot, &cut)));
            cut.rewind(&mut snapshot)?;
            if let Some(target) = target {
                checkpoint.topics.insert(target.id, topic_checkpoint(snapshot, &copies[first..], &cut)?);
            }
        }
        if !cut.is_used_up() {
            return Err(Error::Overtaken {
                topic: "list".into(),
                cause: "a topic or group of the cut no longer exists",
            });
        }

        // Delayed events come first, because they disappear when they are due.
        let mut overtaken = None;
        let delayed = copies.iter().map(|copy| async move { (copy, copy.copy_delayed().await) });
        for (copy, parts) in stream::iter(delayed).buffered(CONCURRENT_PARTITIONS_MAX).collect::<Vec<_>>().await {
            let topic = checkpoint.topics.get_mut(&copy.target.id).expect("each copy has its topic");
            topic.partitions[copy.reader.partition as usize].delayed = defer_overtaken(parts, &mut overtaken)?;
        }
        let tasks = copies.into_iter().map(|copy| AbortOnDropHandle::new(tokio::spawn(copy.copy_events())));
        let mut running = stream::iter(tasks).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
        while let Some(copied) = running.try_next().await.expect("copies do not panic, and are not aborted elsewhere") {
            defer_overtaken(copied, &mut overtaken)?;
        }

        overtaken.map_or(Ok(()), Err)?;
        self.definitions = Some(definitions);
        Ok(checkpoint)
    }

    async fn definitions_at(&self, registry_index: u64, known: Option<Definitions>) -> Result<Definitions, Error> {
        if registry_index == 0 {
            return Err(Error::Refused("the source's registry is not responding".into()));
        }
        if let Some(known) =
            known.filter(|it| it.registry_index == registry_index && it.read_at.elapsed() < DEFINITIONS_AGE_MAX)
        {
            return Ok(known);
        }
        let cluster = definitions::cluster(&self.client, true).await?;
        let mut topics = Box::pin(definitions::topics(&self.client, &[], true, true, &mut Vec::new())).await?;
        topics.sort_by_key(|snapshot| snapshot.topic.id);
        Ok(Definitions { registry_index, read_at: Instant::now(), topics, cluster })
    }

    /// Returns `None` for a topic that is not mirrored.
    async fn put_topic(&mut self, standby: &Standby, snapshot: &TopicSnapshot) -> Result<Option<StandbyTopic>, Error> {
        let topic = &snapshot.topic;
        if self.excluded.contains(&topic.full_name()) {
            return Ok(None);
        }
        let source = SourceTopic {
            settings: message(&topic.settings)?,
            identity: topic.id.into(),
            former_ids: topic.former_ids.clone(),
            histories: topic.histories.iter().map(message).collect::<Result<_, _>>()?,
            offset_floor: snapshot.offset_floor,
        };
        match standby.topic(&source).await {
            Err(error)
                if error.code() == Some(ErrorCode::PermissionDenied)
                    && error.to_string().contains("is the audit topic") =>
            {
                (self.on_notice)(&format!(
                    "topic {} is not mirrored, because it is the standby's audit topic",
                    topic.full_name()
                ));
                self.excluded.insert(topic.full_name());
                Ok(None)
            }
            target => target.map(Some),
        }
    }

    fn plan(
        &self,
        standby: &Standby,
        target: &StandbyTopic,
        snapshot: &TopicSnapshot,
        cut: &ConsistentCut,
    ) -> Vec<PartitionCopy> {
        let topic = &snapshot.topic;
        let unused = v1::CutPartition { topic: topic.id, offset_floor: snapshot.offset_floor, ..Default::default() };
        let copy = |described: &v1::PartitionDescription| PartitionCopy {
            reader: PartitionReader {
                client: self.client.in_namespace(&topic.namespace),
                topic: topic.name.clone(),
                partition: described.partition,
                on_wait: self.on_notice.clone(),
            },
            standby: standby.clone(),
            target: target.clone(),
            cut: cut.partition(topic.id, described.partition).unwrap_or(&unused).clone(),
            retention: snapshot.retention,
        };
        snapshot.partitions.iter().map(copy).collect()
    }
}

/// Lets the other copies finish, so that the next cut has little left to copy and the session has no open request.
fn defer_overtaken<T: Default>(outcome: Result<T, Error>, overtaken: &mut Option<Error>) -> Result<T, Error> {
    if let Err(error @ Error::Overtaken { .. }) = outcome {
        *overtaken = Some(error);
        return Ok(T::default());
    }
    outcome
}

fn topic_checkpoint(
    snapshot: TopicSnapshot,
    copies: &[PartitionCopy],
    cut: &ConsistentCut,
) -> Result<TopicCheckpoint, Error> {
    let mut saved = snapshot.topic;
    let mut schedules = BTreeMap::new();
    for schedule in &saved.schedules {
        let name = message::<v1::Schedule>(schedule)?.name;
        schedules.extend(cut.schedules.get(&(saved.id, name.clone())).map(|progress| (name, write(progress))));
    }
    saved.ticks.clear();

    let partitions = copies.iter().zip(snapshot.cuts).map(|(copy, positions)| PartitionCheckpoint {
        bounds: write(&MirrorBounds {
            start_offset: copy.cut.deleted_below,
            end_offset: copy.cut.end_offset,
            open_transactions: copy.cut.open_transactions.clone(),
            offset_floor: Some(copy.cut.offset_floor),
        }),
        delayed: Vec::new(),
        redeliveries: positions.redeliveries,
    });
    Ok(TopicCheckpoint {
        schemas: std::mem::take(&mut saved.schemas),
        saved,
        partitions: partitions.collect(),
        schedules,
    })
}
