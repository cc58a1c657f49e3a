//! A checkpoint: everything at a cut except the events. Its parts are JSON, with the types of a backup's manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_proto::v1::{MirrorBounds, MirrorCheckpoint};

use super::checkpoint_log::{self, Extent};
use super::{KafkaOffsets, Standby, StandbyTopic};
use crate::Error;
use crate::concurrent::try_all;
use crate::manifest::{self, Cluster};
use crate::message::write;

const FORMAT: u32 = 1;

/// The positions and definitions at a cut.
#[derive(Default)]
pub struct Checkpoint {
    /// By their IDs in the standby.
    pub(super) topics: BTreeMap<u32, TopicCheckpoint>,
    /// Absent unless the source is Weft.
    pub(super) cluster: Option<Cluster>,
    pub(super) removed: RemovedRules,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct TopicCheckpoint {
    /// Without `partitions`, `ticks` and `schemas`.
    pub(super) saved: manifest::Topic,
    /// `weft.v1.Schema`. They are a part of their own, because they are large and rarely change.
    #[serde(skip)]
    pub(super) schemas: Vec<Value>,
    pub(super) partitions: Vec<PartitionCheckpoint>,
    /// `weft.v1.CutSchedule`, by name.
    pub(super) schedules: BTreeMap<String, Value>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PartitionCheckpoint {
    /// `weft.v1.MirrorBounds`
    pub(super) bounds: Value,
    /// Parts with concatenated batches.
    pub(super) delayed: Vec<Extent>,
    /// See [`manifest::Partition::redeliveries`].
    pub(super) redeliveries: BTreeMap<u32, Vec<u64>>,
}

/// The access rules that the previous checkpoint had and this one lacks. The standby's own rules are never among them.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct RemovedRules {
    pub(super) roles: Vec<String>,
    /// `weft.v1.Grant`
    pub(super) grants: Vec<Value>,
}

/// The part that lists the others.
#[derive(Serialize, Deserialize)]
struct CheckpointIndex {
    format: u32,
    topics: Vec<TopicParts>,
    cluster: Extent,
    removed: Extent,
}

#[derive(Serialize, Deserialize)]
struct TopicParts {
    id: u32,
    state: Extent,
    schemas: Option<Extent>,
}

impl Checkpoint {
    /// Adds a topic with the offsets of each partition, which must not end within a batch, and the positions of Kafka groups.
    pub fn add(&mut self, topic: &StandbyTopic, offsets: Vec<Range<u64>>, kafka_groups: KafkaOffsets) {
        let partitions = offsets.into_iter().map(|offsets| PartitionCheckpoint {
            bounds: write(&MirrorBounds {
                start_offset: offsets.start,
                end_offset: offsets.end,
                ..MirrorBounds::default()
            }),
            ..PartitionCheckpoint::default()
        });
        let StandbyTopic { id, namespace, name } = topic.clone();
        let saved = manifest::Topic { namespace, name, kafka_groups, ..manifest::Topic::default() };
        self.topics
            .insert(id, TopicCheckpoint { saved, partitions: partitions.collect(), ..TopicCheckpoint::default() });
    }

    /// Writes the checkpoint. Returns its position, and all parts that it uses.
    pub(super) async fn store(&self, standby: &Standby) -> Result<(MirrorCheckpoint, BTreeSet<Extent>), Error> {
        let mut used = BTreeSet::new();
        let mut topics = Vec::new();
        for (id, topic) in &self.topics {
            let state = put(standby, topic, &mut used).await?;
            let schemas =
                if topic.schemas.is_empty() { None } else { Some(put(standby, &topic.schemas, &mut used).await?) };
            used.extend(topic.partitions.iter().flat_map(|partition| &partition.delayed));
            topics.push(TopicParts { id: *id, state, schemas });
        }

        let cluster = put(standby, &self.cluster, &mut used).await?;
        let removed = put(standby, &self.removed, &mut used).await?;
        let index = put(standby, &CheckpointIndex { format: FORMAT, topics, cluster, removed }, &mut used).await?;
        standby.log.lock().await.flush(standby).await?;
        Ok((MirrorCheckpoint { first_offset: index.first, end_offset: index.end }, used))
    }

    /// Reads a checkpoint, or returns an empty one if there is none.
    pub(super) async fn load(standby: &Standby, position: Option<MirrorCheckpoint>) -> Result<Checkpoint, Error> {
        let Some(position) = position else { return Ok(Checkpoint::default()) };
        let index: CheckpointIndex =
            get(standby, Extent { first: position.first_offset, end: position.end_offset }).await?;
        if index.format > FORMAT {
            return Err(Error::Stopped(format!(
                "the mirror's checkpoint has format {}; use a newer `weft`",
                index.format
            )));
        }
        Ok(Checkpoint {
            topics: try_all(index.topics.iter().map(|parts| load_topic(standby, parts))).await?.into_iter().collect(),
            cluster: get(standby, index.cluster).await?,
            removed: get(standby, index.removed).await?,
        })
    }
}

async fn load_topic(standby: &Standby, parts: &TopicParts) -> Result<(u32, TopicCheckpoint), Error> {
    let mut topic: TopicCheckpoint = get(standby, parts.state).await?;
    if let Some(schemas) = parts.schemas {
        topic.schemas = get(standby, schemas).await?;
    }
    Ok((parts.id, topic))
}

async fn put(standby: &Standby, part: &impl Serialize, used: &mut BTreeSet<Extent>) -> Result<Extent, Error> {
    let json = serde_json::to_vec(part).expect("it has a JSON form");
    let extent = standby.log.lock().await.put(standby, json.into()).await?;
    used.insert(extent);
    Ok(extent)
}

async fn get<T: DeserializeOwned>(standby: &Standby, extent: Extent) -> Result<T, Error> {
    let json = checkpoint_log::get(standby, extent).await?;
    serde_json::from_slice(&json)
        .map_err(|error| Error::Damaged(format!("the mirror's checkpoint is not readable: {error}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn round_trip<T: Serialize + DeserializeOwned>(stored: &Value) {
        let part: T = serde_json::from_value(stored.clone()).expect("it is readable");
        assert_eq!(serde_json::to_value(part).expect("it has a JSON form"), *stored);
    }

    #[test]
    fn parts_keep_their_stored_form() {
        let extent = json!({"first": 1, "end": 2});
        let topics = json!([{"id": 7, "state": extent, "schemas": null}]);
        round_trip::<CheckpointIndex>(&json!({"format": 1, "topics": topics, "cluster": extent, "removed": extent}));
        round_trip::<RemovedRules>(&json!({"roles": ["reader"], "grants": [{"role": "reader", "to": "ann"}]}));
        round_trip::<TopicCheckpoint>(&json!({
            "saved": manifest::Topic::default(),
            "partitions": [{"bounds": {"endOffset": "9"}, "delayed": [extent], "redeliveries": {"3": [4]}}],
            "schedules": {"nightly": {"sinceMs": "5"}},
        }));
    }
}
