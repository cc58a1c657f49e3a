//! The `[[topics]]` entries of a file.

use std::collections::BTreeMap;

use weft_cluster_base::retention;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::registry::limits::{DEDUP_WINDOW_MS_DEFAULT, EVENT_BYTES_DEFAULT, PARTITIONS_DEFAULT};
use weft_declarative::syntax::{Choice, Flag, Map, Milliseconds, Number, Optional, Size, Table, Text};
use weft_declarative::{Entries, Fields, Section, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureTopic, CreateTopic, TopicRecord};
use weft_proto::v1::{Error, Partitioner, Retention};

use super::resource::{PlanContext, Resource, invalid};

const PARTITIONER_DEFAULT: i32 = Partitioner::Murmur2 as i32;
/// The values are those that the registry stores.
const PARTITIONERS: Choice =
    Choice(&[("weft", Partitioner::Unspecified as i32), ("murmur2", Partitioner::Murmur2 as i32)]);

#[derive(Clone, Default, PartialEq)]
pub(super) struct TopicEntry {
    name: String,
    /// Cannot be lowered, so `None` accepts the count of an existing topic.
    partitions: Option<u32>,
    /// Fixed, so `None` accepts the partitioner of an existing topic.
    partitioner: Option<i32>,
    /// `None` accepts the limit of an existing topic.
    event_bytes_max: Option<u32>,
    /// `None` accepts the window of an existing topic.
    dedup_window_ms: Option<u32>,
    retention: RetentionEntry,
    /// Applications set these through Kafka's API, so `None` accepts those of an existing topic.
    kafka_settings: Option<BTreeMap<String, String>>,
}

impl Section for TopicEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("name", &mut self.name, &Text);
        fields.field("partitions", &mut self.partitions, &Optional(Number));
        fields.field("partitioner", &mut self.partitioner, &Optional(PARTITIONERS));
        fields.field("event_bytes_max", &mut self.event_bytes_max, &Optional(Size));
        fields.field("dedup_window", &mut self.dedup_window_ms, &Optional(Milliseconds));
        fields.field("retention", &mut self.retention, &Table);
        fields.field("kafka_settings", &mut self.kafka_settings, &Optional(Map(Text)));
    }
}

#[derive(Clone, Default, PartialEq)]
struct RetentionEntry {
    age_ms: u64,
    partition_bytes: u64,
    acked: bool,
    compacted: bool,
    compact_after_ms: u64,
    compact_within_ms: u64,
    tombstones_ms: u64,
}

impl Section for RetentionEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("age", &mut self.age_ms, &Milliseconds);
        fields.field("partition_bytes", &mut self.partition_bytes, &Size);
        fields.field("acked", &mut self.acked, &Flag);
        fields.field("compacted", &mut self.compacted, &Flag);
        fields.field("compact_after", &mut self.compact_after_ms, &Milliseconds);
        fields.field("compact_within", &mut self.compact_within_ms, &Milliseconds);
        fields.field("tombstones", &mut self.tombstones_ms, &Milliseconds);
    }
}

impl TopicEntry {
    fn of(record: &TopicRecord) -> TopicEntry {
        let retention = record.retention.unwrap_or_default();
        TopicEntry {
            name: record.name.clone(),
            partitions: Some(record.partitions),
            partitioner: Some(record.partitioner).filter(|partitioner| *partitioner != PARTITIONER_DEFAULT),
            event_bytes_max: Some(record.event_bytes_max).filter(|bytes| *bytes != EVENT_BYTES_DEFAULT),
            dedup_window_ms: Some(record.dedup_window_ms).filter(|window_ms| *window_ms != DEDUP_WINDOW_MS_DEFAULT),
            retention: RetentionEntry {
                age_ms: retention.age_ms(),
                partition_bytes: retention.partition_bytes(),
                acked: retention.acked(),
                compacted: retention.compacted(),
                compact_after_ms: retention.compact_after_ms(),
                compact_within_ms: retention.compact_within_ms(),
                tombstones_ms: retention.tombstones_ms(),
            },
            kafka_settings: Some(record.kafka_settings.clone()).filter(|settings| !settings.is_empty()),
        }
    }

    /// Returns the retention with every field set, so that it replaces the stored one.
    fn retention(&self) -> Retention {
        Retention {
            age_ms: Some(self.retention.age_ms),
            partition_bytes: Some(self.retention.partition_bytes),
            acked: Some(self.retention.acked),
            compacted: Some(self.retention.compacted),
            compact_after_ms: Some(self.retention.compact_after_ms),
            compact_within_ms: Some(self.retention.compact_within_ms),
            tombstones_ms: Some(self.retention.tombstones_ms),
        }
    }
}

impl Resource for TopicEntry {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        registry.topic(namespace, &self.name).map(|record| write_section(&TopicEntry::of(record)))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let Some(current) = context.registry.topic(context.namespace, &self.name) else {
            return Ok(vec![Command::CreateTopic(CreateTopic {
                namespace: context.namespace.to_owned(),
                name: self.name.clone(),
                partitions: self.partitions.unwrap_or(PARTITIONS_DEFAULT),
                event_bytes_max: self.event_bytes_max.unwrap_or(EVENT_BYTES_DEFAULT),
                dedup_window_ms: self.dedup_window_ms.unwrap_or_else(|| context.registry.default_dedup_window_ms()),
                retention: retention::changed(None, Some(self.retention())),
                partitioner: self.partitioner.unwrap_or(PARTITIONER_DEFAULT),
                kafka_settings: self.kafka_settings.clone().unwrap_or_default(),
                ..CreateTopic::default()
            })]);
        };
        if self.partitioner.is_some_and(|partitioner| partitioner != current.partitioner) {
            return Err(invalid("partitioner cannot be changed; remove the setting, or create another topic"));
        }
        if let Some(partitions) = self.partitions.filter(|partitions| *partitions < current.partitions) {
            let count = current.partitions;
            return Err(invalid(format!(
                "partitions is {count} and cannot be lowered to {partitions}; keep {count}, or create another topic"
            )));
        }

        let unchanged =
            ConfigureTopic { namespace: context.namespace.to_owned(), name: self.name.clone(), ..Default::default() };
        let stored = &current.kafka_settings;
        let wanted = self.kafka_settings.as_ref().unwrap_or(stored);
        let command = ConfigureTopic {
            partitions: self.partitions.filter(|partitions| *partitions != current.partitions),
            dedup_window_ms: self.dedup_window_ms.filter(|window_ms| *window_ms != current.dedup_window_ms),
            event_bytes_max: self.event_bytes_max.filter(|bytes| *bytes != current.event_bytes_max),
            retention: (self.retention != TopicEntry::of(current).retention).then(|| self.retention()),
            kafka_settings: wanted
                .clone()
                .into_iter()
                .filter(|(name, value)| stored.get(name) != Some(value))
                .collect(),
            removed_kafka_settings: stored.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect(),
            ..unchanged.clone()
        };
        let has_changes = command != unchanged;
        Ok(Vec::from_iter(has_changes.then_some(Command::ConfigureTopic(command))))
    }
}

pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    registry.topics(namespace).map(|record| write_section(&TopicEntry::of(record))).collect()
}
