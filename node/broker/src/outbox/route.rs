//! Assigns outbox records to partitions of their dead-letter topics, which are created on first use.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::{Context, Result, bail};
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::{GroupId, ShardId, TopicId};
use weft_cluster_registry::registry::{State, dead_letter_topic};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{CreateGroup, CreateTopic, GroupRecord, OutboxRecord, OutboxRoute, TopicRecord};
use weft_proto::v1::StartAt;
use weft_shard::LastBatch;

use super::obstacles::{Obstacle, Obstacles};
use super::{OutboxRelay, destination_bytes_max, to_anyhow};

impl OutboxRelay {
    /// Commits the routes of `records`, and deletes the `obsolete` ones.
    pub(super) async fn route(
        &self,
        shard: ShardId,
        registry: &State,
        records: Vec<OutboxRecord>,
        mut obsolete: Vec<u64>,
        obstacles: &mut Obstacles<'_>,
    ) -> Result<()> {
        let mut routes = BTreeMap::<(u32, u32), Vec<u64>>::new();
        let mut destinations = BTreeMap::new();
        let mut last = LastBatch::default();
        for record in records {
            let destination = match destinations.entry(record.group) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(self.destination(registry, &record).await),
            };
            let topic = match destination {
                Ok(topic) => &*topic,
                Err(error) => {
                    obstacles.add(Obstacle::shared_by(&record), &record, error);
                    continue;
                }
            };
            obstacles.remove(Obstacle::shared_by(&record));
            match self.event(shard, &record, &mut last).await {
                Ok(Some((_, event))) => {
                    let partition = match event.key.is_empty() {
                        true => u32::try_from(record.offset % u64::from(topic.partitions)).unwrap_or(0),
                        false => key_partition(topic, &event.key),
                    };
                    routes.entry((topic.id, partition)).or_default().push(record.id);
                }
                Ok(None) => obsolete.push(record.id),
                Err(error) => obstacles.add(Obstacle::Record(record.id), &record, &error),
            }
        }
        if routes.is_empty() && obsolete.is_empty() {
            return Ok(());
        }
        let routes =
            routes.into_iter().map(|((topic, partition), ids)| OutboxRoute { ids, topic, partition, restart: false });
        self.shards.commit_outbox(shard, routes.collect(), obsolete).await.map_err(to_anyhow)
    }

    /// Returns a record's dead-letter topic. Creates it if necessary, and on it the group whose acks track the list of parked events.
    async fn destination(&self, registry: &State, record: &OutboxRecord) -> Result<TopicRecord> {
        let source = registry.topic_by_id(TopicId(record.topic));
        let group = registry.group_by_id(GroupId(record.group));
        let (source, group) = source.zip(group).context("the topic or the group is unknown")?;
        let view = self.forward.view();
        let mut name = dead_letter_topic(&source.name, group);
        if view.is_audit(&source.namespace, &name) {
            // It became the audit topic after the group was configured. Parking events must not be a way to write to it.
            name = dead_letter_topic(&source.name, &GroupRecord { settings: None, ..group.clone() });
        }
        let topic = match view.registry.topic(&source.namespace, &name) {
            Some(topic) => topic.clone(),
            None => self.create_topic(source, &name).await.with_context(|| format!("cannot create topic {name}"))?,
        };
        if self.forward.view().registry.group(TopicId(topic.id), &group.name).is_none() {
            let start = StartAt::Earliest as u32;
            let owner = group.owner.clone();
            let create =
                CreateGroup { topic: topic.id, name: group.name.clone(), start, owner, ..CreateGroup::default() };
            let created = self.change(Command::CreateGroup(create)).await;
            created.with_context(|| format!("cannot create group {} of topic {name}", group.name))?;
        }
        Ok(topic)
    }

    async fn create_topic(&self, source: &TopicRecord, name: &str) -> Result<TopicRecord> {
        let create = CreateTopic {
            namespace: source.namespace.clone(),
            name: name.to_owned(),
            partitions: source.partitions,
            partitioner: source.partitioner,
            event_bytes_max: destination_bytes_max(source.event_bytes_max as usize),
            // A namespace at its topic quota must still be able to dead-letter events.
            beyond_quota: true,
            ..CreateTopic::default()
        };
        match self.change(Command::CreateTopic(create)).await? {
            Outcome::Topic(topic) => Ok(topic),
            other => bail!("the registry returned {other:?}"),
        }
    }
}
