//! A Weft cluster as the source of a mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use weft_common::Feature;
use weft_proto::v1::{self, SwitchId, WriteMode};
use weft_sdk::{Client, ErrorCode};

use super::checkpoint::{PartitionCheckpoint, TopicCheckpoint};
use super::partition_copy::PartitionCopy;
use super::running_calls::RunningCalls;
use super::standby::RetentionNeed;
use super::switch_checks::{is_read_only, topic_names};
use super::topic_copies::{CONCURRENT_PARTITIONS_MAX, copy_all};
use super::{CopiedCut, MirrorSource, SourceState, SourceTopic, Standby, StandbyTopic, drain};
use crate::cut::ConsistentCut;
use crate::definitions::{self, TopicSnapshot};
use crate::manifest::Cluster;
use crate::message::write;
use crate::reader::PartitionReader;
use crate::restore::definitions::message;
use crate::retention_hold::RetentionHold;
use crate::{Error, WaitNotice, api};

/// Limits the effect of a node that has returned stale definitions.
const DEFINITIONS_AGE_MAX: Duration = Duration::from_secs(60);
pub(super) const IDENTITY_PREFIX: &str = "weft:";
const STILL_WRITABLE: &str = "a shard of the source still accepts writes";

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
    /// The standby's IDs of the topics that ran out of time in the last round.
    behind: BTreeSet<u32>,
    /// Kept while further rounds copy a cut.
    hold: Option<(RetentionHold, AbortOnDropHandle<()>)>,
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
    format!("{IDENTITY_PREFIX}{cluster_id:016x}")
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

    async fn copy(&mut self, standby: &Standby) -> Result<CopiedCut, Error> {
        let copied = Box::pin(self.hold_and_copy(standby)).await;
        if !copied.as_ref().is_ok_and(|cut| !cut.missing.is_empty()) {
            self.release_retention().await;
        }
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

    async fn fence(&mut self, switch: &SwitchId) -> Result<(), Error> {
        api::set_write_mode(&self.client, WriteMode::Sealed, self.if_supported(Some(switch))).await?;
        // The pause lets the shards adopt the mode.
        tokio::time::sleep(drain::POLL_PAUSE).await;
        if !ConsistentCut::take(&self.client).await?.is_sealed {
            return Err(Error::Refused(STILL_WRITABLE.into()));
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
            behind: BTreeSet::new(),
            hold: None,
            is_stopped: false,
            calls: None,
        }
    }

    fn if_supported<'a>(&self, switch: Option<&'a SwitchId>) -> Option<&'a SwitchId> {
        if self.feature_level >= Feature::WriteModeOwner.level() { switch } else { None }
    }

    async fn hold_and_copy(&mut self, standby: &Standby) -> Result<CopiedCut, Error> {
        // This request has a short timeout, so an unreachable source is reported soon.
        self.client.cluster().status().await?;
        // Only the first cut and those after a failure hold retention. Otherwise the source would hardly ever compact.
        let definitions = self.definitions.take();
        let need = if definitions.is_none() { RetentionNeed::Hold } else { standby.known().retention_need };
        match need {
            RetentionNeed::Hold if self.hold.is_none() => self.hold = Some(RetentionHold::begin(&self.client).await?),
            RetentionNeed::Hold | RetentionNeed::Keep => {}
            RetentionNeed::Release => self.release_retention().await,
        }
        Box::pin(self.copy_cut(standby, definitions)).await
    }

    async fn copy_cut(&mut self, standby: &Standby, known: Option<Definitions>) -> Result<CopiedCut, Error> {
        let mut cut = ConsistentCut::take(&self.client).await?;
        if cut.taken.cluster_id != self.cluster_id {
            return Err(Error::Refused("the source has another cluster ID".into()));
        }
        if self.is_stopped && !cut.is_sealed {
            return Err(Error::Refused(STILL_WRITABLE.into()));
        }
        let definitions = self.definitions_at(cut.taken.registry_index, known).await?;

        // The standby is changed only once the definitions match the cut, because stale ones would set current copies aside.
        let mut topics = Vec::new();
        for mut snapshot in definitions.topics.iter().cloned() {
            let partitions = partitions_at(&cut, &snapshot);
            cut.rewind(&mut snapshot)?;
            topics.push((snapshot, partitions));
        }
        if !cut.is_used_up() {
            return Err(Error::Overtaken {
                topic: "list".into(),
                cause: "a topic or group of the cut no longer exists",
            });
        }

        let mut copied = CopiedCut::default();
        copied.checkpoint.cluster = Some(definitions.cluster.clone());
        let mut copies = Vec::new();
        for (snapshot, partitions) in topics {
            match self.put_topic(standby, &snapshot).await {
                Ok(Some(target)) => {
                    let planned = self.plan(standby, &target, &snapshot, partitions);
                    copied.checkpoint.topics.insert(target.id, topic_checkpoint(snapshot, &planned, &cut)?);
                    copies.extend(planned);
                }
                Ok(None) => {}
                Err(error) => copied.add_error(&snapshot.topic.full_name(), error)?,
            }
        }
        copied.excluded = self.excluded.clone();

        // Delayed events come first, because they disappear when they are due.
        copy_delayed(&copies, &mut copied).await?;
        Box::pin(copy_all(standby, copies, &mut self.behind, &mut copied)).await?;
        self.definitions = Some(definitions);
        Ok(copied)
    }

    async fn release_retention(&mut self) {
        if let Some((hold, released)) = self.hold.take() {
            drop(hold);
            released.await.expect("the task does not panic, and is not aborted elsewhere");
        }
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
        partitions: Vec<v1::CutPartition>,
    ) -> Vec<PartitionCopy> {
        let topic = &snapshot.topic;
        let copy = |cut: v1::CutPartition| PartitionCopy {
            reader: PartitionReader {
                client: self.client.in_namespace(&topic.namespace),
                topic: topic.name.clone(),
                partition: cut.partition,
                on_wait: self.on_notice.clone(),
            },
            standby: standby.clone(),
            target: target.clone(),
            cut,
            retention: snapshot.retention,
        };
        partitions.into_iter().map(copy).collect()
    }
}

/// Returns all partitions of a topic, including the unused ones that a cut omits.
fn partitions_at(cut: &ConsistentCut, snapshot: &TopicSnapshot) -> Vec<v1::CutPartition> {
    let topic = snapshot.topic.id;
    let mut partitions = Vec::new();
    for partition in snapshot.partitions.iter().map(|described| described.partition) {
        let unused = v1::CutPartition { topic, partition, offset_floor: snapshot.offset_floor, ..Default::default() };
        partitions.push(cut.partition(topic, partition).cloned().unwrap_or(unused));
    }
    partitions
}

async fn copy_delayed(copies: &[PartitionCopy], cut: &mut CopiedCut) -> Result<(), Error> {
    let delayed = copies.iter().map(|copy| async move { (copy, copy.copy_delayed().await) });
    for (copy, parts) in stream::iter(delayed).buffered(CONCURRENT_PARTITIONS_MAX).collect::<Vec<_>>().await {
        match parts {
            Ok(parts) => {
                let topic = cut.checkpoint.topics.get_mut(&copy.target.id).expect("each copy has its topic");
                topic.partitions[copy.reader.partition as usize].delayed = parts;
            }
            Err(error) => cut.add_error(&copy.target.full_name(), error)?,
        }
    }
    Ok(())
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
        bounds: write(&copy.bounds()),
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
