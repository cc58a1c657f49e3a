//! Topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{GroupId, PartitionId, TopicId};
use weft_cluster_base::{hashing, retention};
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ConfigureTopic, CreateTopic, DeleteTopic, MarkTopic, TopicRecord};
use weft_proto::v1::{Error, ErrorCode, Partitioner};

use super::apply::{CommandResult, DONE, invalid};
use super::limits::{KAFKA_SETTINGS_BYTES_MAX, POOL_DEFAULT};
use super::reserves::SharedLimit;
use super::{State, names};

/// The number of former IDs that a topic keeps.
pub(super) const FORMER_IDS_MAX: usize = 16;

impl State {
    /// Returns the topics that were created, changed or deleted since `older`, or whose groups or schedules were. The
    /// cost is proportional to the changes, as long as the two states share most of their trees.
    pub fn topics_since(&self, older: &State) -> BTreeSet<TopicId> {
        let topics = changed(&older.topics, &self.topics).map(|topic| topic.id);
        let groups = changed(&older.groups, &self.groups).map(|group| group.topic);
        let schedules = changed(&older.schedules, &self.schedules).map(|schedule| schedule.topic);
        topics.chain(groups).chain(schedules).map(TopicId).collect()
    }

    /// Whether a topic or group was both created and deleted since `older`. It is in neither state, so `topics_since`
    /// cannot report it.
    pub fn has_forgotten_since(&self, older: &State) -> bool {
        let mut topics = (older.next_topic_id..self.next_topic_id).map(TopicId);
        let mut groups = (older.next_group_id..self.next_group_id).map(GroupId);
        topics.any(|id| self.topic_gone(id)) || groups.any(|id| self.group_gone(id))
    }

    /// Returns the topic with this ID, if any, and then the topics that had it before they were restored. Scans all topics.
    pub fn topics_known_as(&self, id: TopicId) -> impl Iterator<Item = &TopicRecord> {
        let restored = self.topics_all().filter(move |topic| topic.former_ids.contains(&id.0));
        self.topic_by_id(id).into_iter().chain(restored)
    }

    /// Returns the deduplication window for a topic that is created without one. The proposer stores it in its command.
    pub fn default_dedup_window_ms(&self) -> u32 {
        if self.supports(Feature::BatchedIds) { super::limits::DEDUP_WINDOW_MS_DEFAULT } else { 0 }
    }

    /// Returns whether each event with an ID needs a batch of its own in a topic.
    pub fn needs_ids_alone(&self, topic: &TopicRecord) -> bool {
        topic.dedup_window_ms > 0 && !self.supports(Feature::BatchedIds)
    }

    pub(super) fn create_topic(&mut self, command: &CreateTopic) -> CommandResult {
        let namespace = names::namespace_or_default(&command.namespace);
        names::check("namespace", namespace).map_err(invalid)?;
        names::check_topic("topic", &command.name).map_err(invalid)?;
        names::check_topic_sizes(command.partitions, command.event_bytes_max).map_err(invalid)?;
        names::check_dedup_window(command.dedup_window_ms).map_err(invalid)?;
        retention::check(&command.retention.unwrap_or_default()).map_err(invalid)?;
        check_kafka_settings(&command.kafka_settings)?;
        let counts = [&0].into_iter().chain(&command.earlier_partitions).chain([&command.partitions]);
        if !counts.is_sorted_by(|earlier, later| earlier < later) {
            return Err(invalid("earlier_partitions must ascend from at least 1 to less than partitions"));
        }
        if Partitioner::try_from(command.partitioner).is_err() {
            return Err(invalid(format!("partitioner is {}; use WEFT or MURMUR2", command.partitioner)));
        }
        if !command.pool.is_empty() && command.pool != POOL_DEFAULT {
            return Err(invalid(format!("there is no pool {:?}; use {POOL_DEFAULT:?}", command.pool)));
        }
        if self.topic(namespace, &command.name).is_some() {
            let message = format!("topic {namespace}/{} exists; use it, or choose another name", command.name);
            return Err(error(ErrorCode::TopicExists, message));
        }
        if !command.beyond_quota {
            self.check_quota_of_topics(namespace)?;
        }
        self.check_shared(SharedLimit::Topics, namespace, 1)?;
        self.check_shared(SharedLimit::Partitions, namespace, command.partitions as usize)?;
        let id = self.allocate_topic_id(command.former_ids.first().copied())?;
        let offset_floor = self.floor_of_new_topic(namespace, command);
        let record = TopicRecord {
            id,
            namespace: namespace.into(),
            name: command.name.clone(),
            partitions: command.partitions,
            event_bytes_max: command.event_bytes_max,
            pool: POOL_DEFAULT.into(),
            created_ms: self.log_time.0,
            dedup_window_ms: command.dedup_window_ms,
            retention: retention::changed(None, command.retention),
            former_ids: command.former_ids.iter().copied().filter(|it| *it != id).take(FORMER_IDS_MAX).collect(),
            partitioner: command.partitioner,
            offset_floor,
            histories: self.histories_of_new_topic(command, offset_floor),
            holds_files: false,
            mirror: None,
            first_epoch: 0,
            origin: None,
            has_misplaced_keys: false,
            has_key_lookups: false,
            grown_ms: 0,
            is_restoring: false,
            earlier_partitions: command.earlier_partitions.clone(),
            event_bytes_peak: 0,
            kafka_settings: command.kafka_settings.clone(),
        };
        self.put_topic(record.clone());
        Ok(Outcome::Topic(record))
    }

    /// Changes the settings that the command specifies. Shards adopt them when they see the new record.
    pub(super) fn configure_topic(&mut self, command: &ConfigureTopic) -> CommandResult {
        let namespace = names::namespace_or_default(&command.namespace);
        let Some(topic) = self.topic(namespace, &command.name) else {
            return Err(error(ErrorCode::UnknownTopic, format!("there is no topic {namespace}/{}", command.name)));
        };
        let mut record = configured(topic, command);
        names::check_dedup_window(record.dedup_window_ms).map_err(invalid)?;
        names::check_topic_sizes(record.partitions, record.event_bytes_max).map_err(invalid)?;
        retention::check(&record.retention.unwrap_or_default()).map_err(invalid)?;
        check_kafka_settings(&record.kafka_settings)?;
        if record.event_bytes_max < topic.event_bytes_max {
            self.require(Feature::TopicChanges)?;
        }
        let before = topic.partitions;
        let Some(added) = record.partitions.checked_sub(before) else {
            let requested = record.partitions;
            return Err(invalid(format!("partitions is {before} and cannot be lowered to {requested}")));
        };
        self.check_shared(SharedLimit::Partitions, &record.namespace, added as usize)?;

        if added > 0 {
            self.pin_schedules_of(TopicId(record.id), before);
        }
        if added > 0 && self.supports(Feature::BatchedIds) {
            record.grown_ms = self.log_time.0;
        }
        self.place_partitions(&record, before);
        self.topics.insert(TopicId(record.id), Arc::new(record.clone()));
        Ok(Outcome::Topic(record))
    }

    pub(super) fn mark_topic(&mut self, command: &MarkTopic) -> CommandResult {
        let id = TopicId(command.topic);
        let Some(mut record) = self.topic_by_id(id).cloned() else {
            return Err(error(ErrorCode::UnknownTopic, format!("there is no topic with ID {id}")));
        };
        record.has_key_lookups |= command.has_key_lookups;
        record.holds_files |= command.holds_files;
        record.has_misplaced_keys |= command.has_misplaced_keys;
        if command.restored && record.offset_floor == 0 && record.mirror.is_none() {
            record.offset_floor = self.begin_restored_history();
        }
        if let Some(restored) = &command.histories {
            super::history::restore_histories(&mut record, restored)?;
        }
        self.topics.insert(id, Arc::new(record.clone()));
        Ok(Outcome::Topic(record))
    }

    pub(super) fn delete_topic(&mut self, command: &DeleteTopic) -> CommandResult {
        let namespace = names::namespace_or_default(&command.namespace);
        let named = self.topic(namespace, &command.name);
        let Some(topic) = named.filter(|topic| command.id.is_none_or(|id| id == topic.id)).cloned() else {
            return Err(error(ErrorCode::UnknownTopic, format!("there is no topic {namespace}/{}", command.name)));
        };
        let id = TopicId(topic.id);
        self.topics.remove(&id);
        self.remember_deleted_topic(&topic);
        if let Some(names) = self.topic_names.get_mut(namespace) {
            names.remove(&command.name);
            if names.is_empty() {
                self.topic_names.remove(namespace);
            }
        }
        for group in self.group_names.remove(&id).iter().flat_map(|groups| groups.values()) {
            self.groups.remove(group);
            self.index_handler(*group, None);
        }
        self.drop_schedules_of(id);
        self.drop_schema(id);
        for partition in partitions(&topic) {
            let shard = hashing::shard_of(partition, self.shards_total);
            if let Some(held) = self.shard_partitions.get_mut(&shard) {
                held.remove(&partition);
                if held.is_empty() {
                    self.shard_partitions.remove(&shard);
                }
            }
        }
        self.forget_observers(id);
        self.partitions_total -= u64::from(topic.partitions);
        DONE
    }

    pub(super) fn put_topic(&mut self, topic: TopicRecord) {
        let id = TopicId(topic.id);
        self.topic_names.entry(topic.namespace.clone()).or_default().insert(topic.name.clone(), id);
        self.place_partitions(&topic, 0);
        self.topics.insert(id, Arc::new(topic));
    }

    /// Adds a topic's partitions from index `first` on to their shards.
    fn place_partitions(&mut self, topic: &TopicRecord, first: u32) {
        for partition in partitions(topic).skip(first as usize) {
            let shard = hashing::shard_of(partition, self.shards_total);
            self.shard_partitions.entry(shard).or_default().insert(partition);
            self.partitions_total += 1;
        }
    }
}

/// Returns the record that a command would give a topic, without validating it.
pub(super) fn configured(topic: &TopicRecord, command: &ConfigureTopic) -> TopicRecord {
    let mut record = topic.clone();
    record.dedup_window_ms = command.dedup_window_ms.unwrap_or(topic.dedup_window_ms);
    record.retention = retention::changed(topic.retention, command.retention);
    record.is_restoring &= !(command.restored && command.ends_restore);
    record.has_key_lookups &= record.retention.is_some_and(|retention| retention.compacted());

    record.event_bytes_max = command.event_bytes_max.unwrap_or(topic.event_bytes_max);
    let peak = topic.event_bytes_max.max(topic.event_bytes_peak);
    record.event_bytes_peak = if peak > record.event_bytes_max { peak } else { 0 };

    record.partitions = command.partitions.unwrap_or(topic.partitions);
    if record.partitions > topic.partitions {
        record.earlier_partitions.push(topic.partitions);
    }

    for name in &command.removed_kafka_settings {
        record.kafka_settings.remove(name);
    }
    record.kafka_settings.extend(command.kafka_settings.clone());
    record
}

fn check_kafka_settings(settings: &BTreeMap<String, String>) -> Result<(), Error> {
    let bytes: usize = settings.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > KAFKA_SETTINGS_BYTES_MAX {
        return Err(invalid(format!("the Kafka settings have {bytes} bytes: use at most {KAFKA_SETTINGS_BYTES_MAX}")));
    }
    settings.keys().try_for_each(|name| names::check("Kafka setting", name).map_err(invalid))
}

/// Returns the records that were added, changed or removed.
fn changed<'a, K: Ord, V: PartialEq>(older: &'a OrdMap<K, V>, newer: &'a OrdMap<K, V>) -> impl Iterator<Item = &'a V> {
    older.diff(newer).map(|item| match item {
        DiffItem::Add(_, record) | DiffItem::Update { new: (_, record), .. } | DiffItem::Remove(_, record) => record,
    })
}

fn partitions(topic: &TopicRecord) -> impl Iterator<Item = PartitionId> + use<> {
    let id = TopicId(topic.id);
    (0..topic.partitions).map(move |index| PartitionId { topic: id, index })
}
