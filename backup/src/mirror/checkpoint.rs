//! A checkpoint: everything at a cut except the events. Its parts are JSON, with the types of a backup's manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_proto::v1::{MirrorBounds, MirrorCheckpoint};

use super::checkpoint_log::{self, Extent};
use super::{KafkaOffsets, Standby, StandbyTopic};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::{self, Cluster};
use crate::format::message::write;

/// The newest format. It is written only with trial roles, which an older release would restore as roles that grant access.
const FORMAT: u32 = 2;
const RELEASE_5_FORMAT: u32 = 1;

/// The positions and definitions at a cut.
#[derive(Clone, Default)]
pub struct Checkpoint {
    /// The time of the cut on the standby's clock. The registry stores it.
    pub(super) cut_ms: i64,
    /// Set in the checkpoint of a reversal, whose state is that of the switch. It replaces the later time in the registry.
    pub(super) sealed_ms: Option<i64>,
    /// By their IDs in the standby.
    pub(super) topics: BTreeMap<u32, TopicCheckpoint>,
    /// Absent unless the source is Weft.
    pub(super) cluster: Option<Cluster>,
    pub(super) removed: RemovedRules,
    /// The topics that the cut lacks. `topics` has their state at the last cut that had them, if any.
    pub(super) missing: Vec<OlderTopic>,
    /// The IDs of the copies whose topics the source no longer had.
    pub(super) deleted: BTreeSet<u32>,
    /// Parts with a `weft.v1.CutPage` of producers' state. Only the last cut of a planned switch has any.
    pub(super) producers: Vec<Extent>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct OlderTopic {
    /// As `NAMESPACE/NAME`.
    pub(super) name: String,
    /// Absent if the standby has no copy.
    pub(super) id: Option<u32>,
    /// The time of the last cut that had the topic.
    pub(super) cut_ms: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PartitionCheckpoint {
    /// `weft.v1.MirrorBounds`
    pub(super) bounds: Value,
    /// Parts with concatenated batches.
    pub(super) delayed: Vec<Extent>,
    /// See [`manifest::Partition::redeliveries`].
    pub(super) redeliveries: BTreeMap<u32, Vec<u64>>,
}

/// The definitions that the previous checkpoint had and this one lacks. The standby's own are never among them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct RemovedRules {
    pub(super) roles: Vec<String>,
    /// `weft.v1.Grant`
    pub(super) grants: Vec<Value>,
    /// The namespaces and names of the services that have lost all settings.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) services: BTreeSet<(String, String)>,
    /// The namespaces that have lost their quota.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) quotas: BTreeSet<String>,
}

/// The part that lists the others.
#[derive(Serialize, Deserialize)]
struct CheckpointIndex {
    format: u32,
    topics: Vec<TopicParts>,
    cluster: Extent,
    removed: Extent,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    missing: Vec<OlderTopic>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    deleted: BTreeSet<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    producers: Vec<Extent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sealed_ms: Option<i64>,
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

    pub(super) fn add_missing(&mut self, name: &str, id: Option<u32>, cut_ms: Option<i64>) {
        self.missing.push(OlderTopic { name: name.to_owned(), id, cut_ms });
    }

    /// Returns the parts that the source has written before the checkpoint is stored.
    pub(super) fn copied_parts(&self) -> impl Iterator<Item = Extent> {
        let delayed = self.topics.values().flat_map(|topic| &topic.partitions).flat_map(|partition| &partition.delayed);
        delayed.chain(&self.producers).copied()
    }

    /// Writes the checkpoint. Returns its position, and all parts that it uses.
    pub(super) async fn store(&self, standby: &Standby) -> Result<(MirrorCheckpoint, BTreeSet<Extent>), Error> {
        let mut used = BTreeSet::from_iter(self.copied_parts());
        let mut topics = Vec::new();
        for (id, topic) in &self.topics {
            let state = put(standby, topic, &mut used).await?;
            let schemas =
                if topic.schemas.is_empty() { None } else { Some(put(standby, &topic.schemas, &mut used).await?) };
            topics.push(TopicParts { id: *id, state, schemas });
        }

        let cluster = put(standby, &self.cluster, &mut used).await?;
        let removed = put(standby, &self.removed, &mut used).await?;
        let missing = self.missing.clone();
        let deleted = self.deleted.clone();
        let producers = self.producers.clone();
        let format =
            if self.cluster.as_ref().is_some_and(Cluster::has_trial_roles) { FORMAT } else { RELEASE_5_FORMAT };
        let sealed_ms = self.sealed_ms;
        let index = CheckpointIndex { format, topics, cluster, removed, missing, deleted, producers, sealed_ms };
        let index = put(standby, &index, &mut used).await?;
        standby.log.lock().await.flush(standby).await?;
        Ok((MirrorCheckpoint { first_offset: index.first, end_offset: index.end }, used))
    }

    /// Reads a checkpoint, or returns an empty one if there is none. Also returns all parts that it uses.
    pub(super) async fn load(
        standby: &Standby,
        position: Option<MirrorCheckpoint>,
        cut_ms: i64,
    ) -> Result<(Checkpoint, BTreeSet<Extent>), Error> {
        let Some(position) = position else { return Ok(Default::default()) };
        let extent = Extent { first: position.first_offset, end: position.end_offset };
        let index: CheckpointIndex = get(standby, extent).await?;
        if index.format > FORMAT {
            return Err(Error::Stopped(format!(
                "the mirror's checkpoint has format {}; use a newer `weft`",
                index.format
            )));
        }
        let checkpoint = Checkpoint {
            cut_ms: index.sealed_ms.unwrap_or(cut_ms),
            sealed_ms: index.sealed_ms,
            topics: try_all(index.topics.iter().map(|parts| load_topic(standby, parts))).await?.into_iter().collect(),
            cluster: get(standby, index.cluster).await?,
            removed: get(standby, index.removed).await?,
            missing: index.missing,
            deleted: index.deleted,
            producers: index.producers,
        };

        let mut used = BTreeSet::from([extent, index.cluster, index.removed]);
        used.extend(index.topics.iter().flat_map(|parts| [parts.state].into_iter().chain(parts.schemas)));
        used.extend(checkpoint.copied_parts());
        Ok((checkpoint, used))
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
        round_trip::<CheckpointIndex>(&json!({
            "format": 1, "topics": topics, "cluster": extent, "removed": extent, "deleted": [3], "producers": [extent],
            "sealed_ms": 4,
            "missing": [{"name": "default/a", "id": 7, "cut_ms": 5}, {"name": "default/b", "id": null, "cut_ms": null}],
        }));
        round_trip::<RemovedRules>(&json!({"roles": ["reader"], "grants": [{"role": "reader", "to": "ann"}]}));
        round_trip::<RemovedRules>(
            &json!({"roles": [], "grants": [], "services": [["shop", "http:cart"]], "quotas": ["shop"]}),
        );
        round_trip::<TopicCheckpoint>(&json!({
            "saved": manifest::Topic::default(),
            "partitions": [{"bounds": {"endOffset": "9"}, "delayed": [extent], "redeliveries": {"3": [4]}}],
            "schedules": {"nightly": {"sinceMs": "5"}},
        }));
    }
}
