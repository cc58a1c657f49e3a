//! Reads the cluster metadata that a backup contains.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::{
    ConfigureServiceRequest, Handler, PartitionDescription, Retention, Schedule, Schema, Topic, TopicOrigin,
};
use weft_sdk::{Client, ErrorCode};

use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::credentials::Credentials;
use crate::format::manifest::{self, Cluster, Group, Ticks};
use crate::format::message::write;
use crate::source::export::Pending;
use crate::source::kafka_groups::KafkaOffsetsByTopic;
use crate::source::outputs::{SettledCursors, settled_cursors};
use crate::source::partition_cut::PartitionCut;
use crate::source::reader::{OWNERS_PAUSE, OWNERS_TIMEOUT, describe_fully};

/// The wildcard that selects all namespaces.
pub(crate) const ALL: &str = "*";

/// A topic's definitions and the current state of its partitions.
#[derive(Clone)]
pub(crate) struct TopicSnapshot {
    pub(crate) topic: manifest::Topic,
    /// The offsets of each partition.
    pub(crate) partitions: Vec<PartitionDescription>,
    /// Each partition's delayed events and redeliveries, which only an export returns.
    pub(crate) pending: Vec<Pending>,
    pub(crate) retention: Retention,
    /// See `PartitionExport.offset_floor`.
    pub(crate) offset_floor: u64,
    /// See `PartitionExport.origin`.
    pub(crate) origin: Option<TopicOrigin>,
    /// See `PartitionExport.first_epoch`.
    pub(crate) first_epoch: u32,
    /// One for each partition, or none if the backup has no cut.
    pub(crate) cuts: Vec<PartitionCut>,
}

/// Reads the named topics, or those of all namespaces if `named` is empty. Without a cut, positions are read in an order
/// that can repeat work, but loses none.
pub(crate) async fn topics(
    client: &Client,
    named: &[String],
    has_cut: bool,
    warnings: &mut Vec<String>,
) -> Result<Vec<TopicSnapshot>, Error> {
    let mut found = Vec::new();
    if named.is_empty() {
        found = client.in_namespace(ALL).topics().list().await?;
    }
    for name in BTreeSet::from_iter(named) {
        found.extend(client.topics().describe(name).await?.topic);
    }
    // Checkpoints are useless without their mirror, and hold credentials.
    found.retain(|topic| !topic.name.starts_with(CHECKPOINTS_PREFIX));
    let mut namespaces = NamespaceResources::of_topics(client, &found).await?;

    let mut kafka_offsets = KafkaOffsetsByTopic::default();
    let mut cursors = SettledCursors::new();
    if !has_cut {
        kafka_offsets = KafkaOffsetsByTopic::read(client, &found, warnings).await?;
        let consumed = found.iter().filter(|topic| namespaces[&topic.namespace].consumed_topics.contains(&topic.name));
        cursors = settled_cursors(client, consumed.collect()).await?;
    }
    if named.is_empty() && !cursors.is_empty() {
        // A group's first dead letter creates its topic.
        let newest = found.iter().map(|topic| topic.id).max();
        found = client.in_namespace(ALL).topics().list().await?;
        let created: Vec<Topic> = found
            .iter()
            .filter(|topic| Some(topic.id) > newest || !namespaces.contains_key(&topic.namespace))
            .cloned()
            .collect();
        namespaces.extend(NamespaceResources::of_topics(client, &created).await?);
    }

    for topic in found.extract_if(.., |topic| topic.restoring) {
        warnings
            .push(format!("topic {}/{} is omitted, because its restore has not finished", topic.namespace, topic.name));
    }

    let snapshot = async |topic: &Topic| {
        let client = client.in_namespace(&topic.namespace);
        match describe(&client, topic, &namespaces[&topic.namespace], &cursors).await {
            // It was deleted since it was listed.
            Err(Error::Cluster(error)) if named.is_empty() && error.code() == ErrorCode::UnknownTopic => Ok(None),
            snapshot => snapshot.map(Some),
        }
    };
    // Dead-letter topics come last. An event that is parked meanwhile is then either unacked or among the dead letters.
    let (dead_letter_topics, others): (Vec<&Topic>, Vec<&Topic>) =
        found.iter().partition(|topic| namespaces[&topic.namespace].dead_letter_topics.contains(&topic.name));
    let mut described = Vec::new();
    for topics in [others, dead_letter_topics] {
        let snapshots = try_all(topics.iter().copied().map(&snapshot)).await?;
        for (topic, snapshot) in topics.into_iter().zip(snapshots) {
            let Some(mut snapshot) = snapshot else { continue };
            snapshot.topic.kafka_groups = kafka_offsets.take(topic);
            described.push(snapshot);
        }
    }
    Ok(described)
}

/// Reads the metadata that belongs to no topic.
pub(crate) async fn cluster(client: &Client, has_credentials: bool) -> Result<Cluster, Error> {
    let services = client.in_namespace(ALL).services().list().await?;
    let roles = client.access().roles().await?;
    let grants = client.access().grants().await?;
    let mut described = Vec::new();
    for service in services.iter().filter(|service| service.descriptors_bytes > 0) {
        let namespace = service.namespace.clone();
        let service = service.name.clone();
        match client.in_namespace(&namespace).services().descriptors(&service).await {
            Ok(descriptors) => {
                described.push(ConfigureServiceRequest { service, namespace, descriptors, ..Default::default() });
            }
            // It was deleted since it was listed.
            Err(error) if error.code() == ErrorCode::UnknownService => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Cluster {
        credentials: if has_credentials { Some(Credentials::read(client).await?) } else { None },
        services: services.iter().map(write).collect(),
        roles: roles.iter().map(write).collect(),
        grants: grants.iter().map(write).collect(),
        descriptors: described.iter().map(write).collect(),
        quotas: client.access().quotas().await?.iter().map(write).collect(),
    })
}

/// The topic-related resources of one namespace.
struct NamespaceResources {
    /// By topic and group.
    handlers: BTreeMap<(String, String), Handler>,
    /// By topic.
    schedules: BTreeMap<String, Vec<Schedule>>,
    /// The newest schema of each topic that has one.
    schemas: BTreeMap<String, Schema>,
    dead_letter_topics: BTreeSet<String>,
    /// The topics that have consumer groups.
    consumed_topics: BTreeSet<String>,
}

impl NamespaceResources {
    /// Reads the namespaces of some topics.
    async fn of_topics(client: &Client, topics: &[Topic]) -> Result<BTreeMap<String, NamespaceResources>, Error> {
        let mut namespaces = BTreeMap::new();
        for name in BTreeSet::from_iter(topics.iter().map(|topic| &topic.namespace)) {
            namespaces.insert(name.clone(), NamespaceResources::read(&client.in_namespace(name)).await?);
        }
        Ok(namespaces)
    }

    async fn read(client: &Client) -> Result<NamespaceResources, Error> {
        let groups = client.groups().list(None).await?;
        let handlers = client.handlers().list(None).await?.into_iter();
        let schemas = client.schemas().list().await?.into_iter();
        let mut schedules = BTreeMap::<String, Vec<Schedule>>::new();
        for schedule in client.schedules().list().await? {
            schedules.entry(schedule.topic.clone()).or_default().push(schedule);
        }
        Ok(NamespaceResources {
            consumed_topics: groups.iter().map(|group| group.topic.clone()).collect(),
            dead_letter_topics: groups.into_iter().filter_map(|group| group.settings?.dead_letter_topic).collect(),
            handlers: handlers.map(|handler| ((handler.topic.clone(), handler.group.clone()), handler)).collect(),
            schedules,
            schemas: schemas.map(|schema| (schema.topic.clone(), schema)).collect(),
        })
    }
}

async fn describe(
    client: &Client,
    topic: &Topic,
    listed: &NamespaceResources,
    cursors: &SettledCursors,
) -> Result<TopicSnapshot, Error> {
    let mut schemas = Vec::new();
    if let Some(newest) = listed.schemas.get(&topic.name) {
        for version in newest.first_version..=newest.version {
            schemas.push(write(&client.schemas().describe(&topic.name, Some(version)).await?));
        }
    }
    // A shard leader reports a partition's end offset and its group cursors atomically, so no cursor is past the end.
    let answered = describe_fully(client, &topic.name).await?;
    // The topic may have gained partitions since it was listed.
    let topic = answered.topic.as_ref().filter(|current| current.id == topic.id).unwrap_or(topic);
    let groups = answered.groups.iter().filter_map(|described| {
        let group = described.group.as_ref()?;
        Some(Group {
            settings: write(group),
            cursors: cursors.get(&group.id).unwrap_or(&described.cursors).iter().map(write).collect(),
            handler: listed.handlers.get(&(topic.name.clone(), group.name.clone())).map(write),
        })
    });
    let schedules = listed.schedules.get(&topic.name).map_or(&[][..], Vec::as_slice);
    // Read after the end offsets, so that a restored schedule never repeats the number of a restored tick.
    let ticks = try_all(schedules.iter().map(|schedule| ticks_of(client, &schedule.name))).await?;
    let ticks = schedules.iter().zip(ticks).filter_map(|(schedule, ticks)| Some((schedule.name.clone(), ticks?)));
    let export = client.backups().export_partition(&topic.name, 0, u64::MAX).await?;
    Ok(TopicSnapshot {
        partitions: answered.partitions.clone(),
        pending: Pending::of(&answered),
        retention: topic.retention.unwrap_or_default(),
        cuts: Vec::new(),
        offset_floor: export.offset_floor,
        origin: export.origin,
        first_epoch: export.first_epoch,
        topic: manifest::Topic {
            id: topic.id,
            former_ids: export.former_topic_ids,
            histories: export.histories.iter().map(write).collect(),
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            settings: write(topic),
            schemas,
            groups: groups.collect(),
            kafka_groups: BTreeMap::new(),
            schedules: schedules.iter().map(write).collect(),
            ticks: ticks.collect(),
            partitions: Vec::new(),
        },
    })
}

/// Returns a schedule's progress, or `None` if it was deleted since it was listed.
async fn ticks_of(client: &Client, schedule: &str) -> Result<Option<Ticks>, Error> {
    let until = Instant::now() + OWNERS_TIMEOUT;
    while Instant::now() < until {
        let described = match client.schedules().describe(schedule).await {
            Err(error) if error.code() == ErrorCode::NotFound => return Ok(None),
            described => described?,
        };
        if let Some(count) = described.ticks {
            return Ok(Some(Ticks { partition: described.partition, count, last_ms: described.last_ms }));
        }
        tokio::time::sleep(OWNERS_PAUSE).await;
    }
    Err(Error::Refused(format!("the leader of schedule {schedule} is not responding; see `weft cluster status`")))
}
