//! A cut of a Weft cluster together with the definitions that match it, and their form in a checkpoint.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::{self, ClusterRedirect};
use weft_sdk::Client;

use super::checkpoint::{PartitionCheckpoint, TopicCheckpoint};
use super::partition_copy::PartitionCopy;
use super::topic_copies::CONCURRENT_PARTITIONS_MAX;
use super::{CopiedCut, Standby, StandbyTopic};
use crate::callbacks::WaitNotice;
use crate::error::Error;
use crate::format::manifest::Cluster;
use crate::format::message::write;
use crate::restore::definitions::message;
use crate::source::cut::ConsistentCut;
use crate::source::definitions::{self, TopicSnapshot};
use crate::source::reader::PartitionReader;

/// Limits the effect of a node that has returned stale definitions.
const DEFINITIONS_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct DescribedCut {
    pub(super) cut: ConsistentCut,
    pub(super) definitions: Definitions,
    /// By ID, so that as many as possible keep it.
    pub(super) topics: Vec<TopicAtCut>,
}

/// The definitions at one index of the registry.
pub(super) struct Definitions {
    registry_index: u64,
    read_at: Instant,
    topics: Vec<TopicSnapshot>,
    /// The IDs of the checkpoint topics of the cluster's own mirrors, which `topics` omits.
    checkpoint_topics: Vec<u32>,
    pub(super) cluster: Cluster,
    /// Set if another cluster has taken over.
    pub(super) redirect: Option<ClusterRedirect>,
}

pub(super) struct TopicAtCut {
    pub(super) snapshot: TopicSnapshot,
    /// All partitions, including the unused ones that a cut omits.
    pub(super) partitions: Vec<v1::CutPartition>,
}

impl DescribedCut {
    /// Reads the definitions, unless `known` is still current.
    ///
    /// # Errors
    /// `Overtaken` if they no longer match the cut.
    pub(super) async fn new(
        client: &Client,
        mut cut: ConsistentCut,
        known: Option<Definitions>,
    ) -> Result<DescribedCut, Error> {
        let registry_index = cut.taken.registry_index;
        if registry_index == 0 {
            return Err(Error::Refused("the source's registry is not responding".into()));
        }
        let definitions = match known {
            Some(known) if known.registry_index == registry_index && known.read_at.elapsed() < DEFINITIONS_AGE_MAX => {
                known
            }
            _ => Definitions::read(client, registry_index).await?,
        };

        let mut topics = Vec::new();
        for mut snapshot in definitions.topics.iter().cloned() {
            let partitions = partitions_at(&cut, &snapshot);
            cut.rewind(&mut snapshot)?;
            topics.push(TopicAtCut { snapshot, partitions });
        }
        if !cut.is_used_up(&definitions.checkpoint_topics) {
            return Err(Error::Overtaken {
                topic: "list".into(),
                cause: "a topic or group of the cut no longer exists",
            });
        }
        Ok(DescribedCut { cut, definitions, topics })
    }
}

impl Definitions {
    async fn read(client: &Client, registry_index: u64) -> Result<Definitions, Error> {
        let cluster = definitions::cluster(client, true).await?;
        let mut topics = Box::pin(definitions::topics(client, &[], true, &mut Vec::new())).await?;
        topics.sort_by_key(|snapshot| snapshot.topic.id);
        let all = client.in_namespace("*").topics().list().await?;
        let checkpoint_topics =
            all.iter().filter(|it| it.name.starts_with(CHECKPOINTS_PREFIX)).map(|it| it.id).collect();
        let redirect = client.cluster().status().await?.redirect;
        Ok(Definitions { registry_index, read_at: Instant::now(), topics, checkpoint_topics, cluster, redirect })
    }
}

impl TopicAtCut {
    pub(super) fn reader(&self, client: &Client, partition: u32, on_wait: &WaitNotice) -> PartitionReader {
        let topic = &self.snapshot.topic;
        let client = client.in_namespace(&topic.namespace);
        PartitionReader { client, topic: topic.name.clone(), partition, on_wait: on_wait.clone() }
    }

    /// Returns the copy of each partition from the cluster of `client` into `target`.
    pub(super) fn plan(
        &self,
        client: &Client,
        standby: &Standby,
        target: &StandbyTopic,
        on_wait: &WaitNotice,
    ) -> Vec<PartitionCopy> {
        let copies = self.partitions.iter().map(|cut| PartitionCopy {
            reader: self.reader(client, cut.partition, on_wait),
            standby: standby.clone(),
            target: target.clone(),
            cut: cut.clone(),
            retention: self.snapshot.retention,
        });
        copies.collect()
    }

    /// Returns the topic's state without its delayed events, which [`copy_delayed`] adds.
    pub(super) fn into_checkpoint(
        self,
        copies: &[PartitionCopy],
        cut: &ConsistentCut,
    ) -> Result<TopicCheckpoint, Error> {
        let mut saved = self.snapshot.topic;
        let mut schedules = BTreeMap::new();
        for schedule in &saved.schedules {
            let name = message::<v1::Schedule>(schedule)?.name;
            schedules.extend(cut.schedules.get(&(saved.id, name.clone())).map(|progress| (name, write(progress))));
        }
        saved.ticks.clear();

        let partitions = copies.iter().zip(self.snapshot.cuts).map(|(copy, positions)| PartitionCheckpoint {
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
}

fn partitions_at(cut: &ConsistentCut, snapshot: &TopicSnapshot) -> Vec<v1::CutPartition> {
    let topic = snapshot.topic.id;
    let mut partitions = Vec::new();
    for partition in snapshot.partitions.iter().map(|described| described.partition) {
        let unused = v1::CutPartition { topic, partition, offset_floor: snapshot.offset_floor, ..Default::default() };
        partitions.push(cut.partition(topic, partition).cloned().unwrap_or(unused));
    }
    partitions
}

/// Adds the partitions' delayed events to the checkpoint log, and their parts to the cut's checkpoint.
pub(super) async fn copy_delayed(copies: &[PartitionCopy], cut: &mut CopiedCut) -> Result<(), Error> {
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
