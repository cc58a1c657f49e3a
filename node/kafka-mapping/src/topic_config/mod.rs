//! Translates between Kafka's topic settings and Weft's.
//!
//! A topic stores the values that Kafka clients have set, so that they read back unchanged. Weft's own settings determine its
//! behaviour. If those were changed through another API, they are reported instead of the stored values.

mod definitions;
mod edits;
mod mirrored;

use std::collections::BTreeMap;

use weft_cluster_base::retention::compaction::TOMBSTONES_MS_DEFAULT;
use weft_cluster_base::retention::{AGE_MS_MAX, AGE_MS_MIN, PARTITION_BYTES_MIN};
use weft_cluster_registry::registry::limits::EVENT_BYTES_MAX;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{ConfigureTopicRequest, CreateTopicRequest, Partitioner, Retention};

use super::rejection::Rejection;
pub use definitions::ValueType;
use definitions::{
    CLEANUP_POLICY, DEFINITIONS, DELETE_RETENTION_MS, Definition, LOG_APPEND_TIME, MAX_COMPACTION_LAG_MS,
    MAX_MESSAGE_BYTES, MIN_COMPACTION_LAG_MS, MIN_INSYNC_REPLICAS, PARTITIONER, RETENTION_BYTES, RETENTION_MS,
    TIMESTAMP_TYPE, UNLIMITED,
};
pub use edits::{ConfigEdit, ConfigOperation, EditRules};

/// Kafka's codes for the origin of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueSource {
    Topic = 1,
    ClusterDefault = 3,
    StaticBroker = 4,
    Default = 5,
}

/// A setting as it is reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedSetting {
    pub name: String,
    pub value: String,
    pub value_type: ValueType,
    pub source: ValueSource,
    pub is_read_only: bool,
}

/// Returns whether a topic replaces the timestamps of Kafka producers with the time at which it receives their records.
pub fn uses_append_time(topic: &TopicRecord) -> bool {
    topic.kafka_settings.get(TIMESTAMP_TYPE).is_some_and(|value| value == LOG_APPEND_TIME)
}

/// A topic's settings in Kafka's terms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicConfig {
    /// The settings that the topic sets itself, even if to their defaults.
    overrides: BTreeMap<String, String>,
    /// The value of `retention.ms` without an override, if it is not unlimited.
    default_retention_ms: Option<String>,
}

impl TopicConfig {
    /// Returns the settings of a new topic.
    pub fn new(default_retention_ms: Option<u64>) -> TopicConfig {
        TopicConfig { overrides: BTreeMap::new(), default_retention_ms: default_retention_ms.map(|ms| ms.to_string()) }
    }

    /// Like [`TopicConfig::of`], on a node with `kafka.default_retention`.
    ///
    /// A retention that equals the default is not reported as an override, which tools would keep trying to delete. A topic that
    /// keeps its records without any override is older than the default, and does not get it.
    pub fn with_default(topic: &TopicRecord, default_retention_ms: Option<u64>) -> TopicConfig {
        let mut config = TopicConfig::of(topic);
        if config.overrides.contains_key(RETENTION_MS) || config.is_only_compacted() {
            config.default_retention_ms = default_retention_ms.map(|ms| ms.to_string());
        }
        if !topic.kafka_settings.contains_key(RETENTION_MS)
            && config.overrides.get(RETENTION_MS) == config.default_retention_ms.as_ref()
        {
            config.overrides.remove(RETENTION_MS);
        }
        config
    }

    /// Returns a topic's current settings.
    pub fn of(topic: &TopicRecord) -> TopicConfig {
        let mut config = TopicConfig { overrides: topic.kafka_settings.clone(), default_retention_ms: None };
        let actual = topic.retention.unwrap_or_default();
        let has_limit = actual.age_ms() > 0 || actual.partition_bytes() > 0;
        if config.has_policy("compact") != actual.compacted() || (has_limit && !config.has_policy("delete")) {
            let policy = match (actual.compacted(), has_limit) {
                (true, true) => "compact,delete",
                (true, false) => "compact",
                (false, _) => "delete",
            };
            config.overrides.insert(CLEANUP_POLICY.to_owned(), policy.to_owned());
        }

        let implied = config.retention();
        let tombstones_ms =
            |it: Retention| if it.tombstones_ms() == 0 { TOMBSTONES_MS_DEFAULT } else { it.tombstones_ms() };
        // Each setting with its implied value, its actual value, and Kafka's spelling of 0.
        let numbers = [
            (RETENTION_MS, implied.age_ms(), actual.age_ms(), "-1"),
            (RETENTION_BYTES, implied.partition_bytes(), actual.partition_bytes(), "-1"),
            (DELETE_RETENTION_MS, tombstones_ms(implied), tombstones_ms(actual), "0"),
            (MIN_COMPACTION_LAG_MS, implied.compact_after_ms(), actual.compact_after_ms(), "0"),
            (MAX_COMPACTION_LAG_MS, implied.compact_within_ms(), actual.compact_within_ms(), UNLIMITED),
            (MAX_MESSAGE_BYTES, config.event_bytes_max().into(), topic.event_bytes_max.into(), "0"),
        ];
        for (name, implied, actual, zero) in numbers {
            if implied != actual {
                config
                    .overrides
                    .insert(name.to_owned(), if actual == 0 { zero.to_owned() } else { actual.to_string() });
            }
        }
        config.overrides.remove(PARTITIONER);
        if topic.partitioner() != Partitioner::Murmur2 {
            config.overrides.insert(PARTITIONER.to_owned(), "weft".to_owned());
        }
        config
    }

    /// Whether only compaction may delete the topic's records.
    pub fn is_only_compacted(&self) -> bool {
        self.has_policy("compact") && !self.has_policy("delete")
    }

    /// Returns all settings. `majority` is the number of replicas that have an acknowledged record.
    pub fn describe(&self, majority: u32) -> Vec<DescribedSetting> {
        let known = DEFINITIONS.iter().filter_map(|definition| self.describe_known(definition, majority));
        let unknown = self.overrides.iter().filter(|(name, _)| definitions::find(name).is_none());
        let unknown = unknown.map(|(name, value)| DescribedSetting {
            name: name.clone(),
            value: value.clone(),
            value_type: ValueType::String,
            source: ValueSource::Topic,
            is_read_only: false,
        });
        known.chain(unknown).collect()
    }

    fn describe_known(&self, definition: &Definition, majority: u32) -> Option<DescribedSetting> {
        let name = definition.name;
        let (value, source) = match (self.overrides.get(name), name) {
            (Some(value), _) => (value.clone(), ValueSource::Topic),
            // MirrorMaker does not copy a built-in default, and Kafka's would delete the copied records after 7 days.
            (None, RETENTION_MS) => (self.value(name).to_owned(), ValueSource::ClusterDefault),
            (None, MIN_INSYNC_REPLICAS) => (majority.to_string(), ValueSource::Default),
            (None, _) => (definition.default?.to_owned(), ValueSource::Default),
        };
        // Tools that copy a topic to Kafka skip read-only settings. Kafka would reject this one.
        let is_read_only = name == PARTITIONER;
        Some(DescribedSetting {
            name: name.to_owned(),
            value,
            value_type: definition.value_type(),
            source,
            is_read_only,
        })
    }

    /// Returns the request that creates a topic with these settings, and otherwise like `base`.
    pub fn create_request(&self, base: CreateTopicRequest) -> CreateTopicRequest {
        CreateTopicRequest {
            event_bytes_max: self.event_bytes_max(),
            retention: Some(self.retention()),
            partitioner: self.partitioner().into(),
            kafka_settings: self.storable_settings(),
            ..base
        }
    }

    /// Returns the request that gives a topic these settings. It has only those that differ, so that it does not undo a concurrent
    /// change to the others.
    pub fn configure_request(&self, topic: &TopicRecord) -> Result<ConfigureTopicRequest, Rejection> {
        if (self.partitioner() == Partitioner::Murmur2) != (topic.partitioner() == Partitioner::Murmur2) {
            let message = format!("{PARTITIONER} cannot be changed, because keys would move; create a new topic");
            return Err(Rejection::invalid_config(message));
        }
        let old = topic.retention.unwrap_or_default();
        let new = self.retention();
        let changed = |old: u64, new: Option<u64>| new.filter(|new| *new != old);
        let retention = Retention {
            age_ms: changed(old.age_ms(), new.age_ms),
            partition_bytes: changed(old.partition_bytes(), new.partition_bytes),
            acked: None,
            compacted: new.compacted.filter(|compacted| *compacted != old.compacted()),
            compact_after_ms: changed(old.compact_after_ms(), new.compact_after_ms),
            compact_within_ms: changed(old.compact_within_ms(), new.compact_within_ms),
            tombstones_ms: changed(old.tombstones_ms(), new.tombstones_ms),
        };

        let stored = &topic.kafka_settings;
        let mut kafka_settings = self.storable_settings();
        // A stored policy lets a compacted topic gain partitions, so a policy that only reflects Weft's retention is not stored.
        let has_limit = new.age_ms() > 0 || new.partition_bytes() > 0;
        let is_implied = old.compacted() && new.compacted() && self.has_policy("delete") == has_limit;
        if is_implied && !stored.contains_key(CLEANUP_POLICY) {
            kafka_settings.remove(CLEANUP_POLICY);
        }
        let removed_kafka_settings =
            stored.keys().filter(|name| !kafka_settings.contains_key(*name)).cloned().collect();
        kafka_settings.retain(|name, value| stored.get(name) != Some(&*value));
        Ok(ConfigureTopicRequest {
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            event_bytes_max: Some(self.event_bytes_max()).filter(|bytes| *bytes != topic.event_bytes_max),
            retention: Some(retention),
            kafka_settings,
            removed_kafka_settings,
            ..ConfigureTopicRequest::default()
        })
    }

    /// Returns the settings to store.
    fn storable_settings(&self) -> BTreeMap<String, String> {
        let mut settings = self.overrides.clone();
        settings.remove(PARTITIONER);
        settings
    }

    /// Returns the retention policy. A limit outside Weft's range is rounded in the direction that keeps events longer. `acked` has
    /// no counterpart in Kafka and is absent, so a change keeps it.
    fn retention(&self) -> Retention {
        let limit = |name| u64::try_from(self.integer(name)).ok().filter(|_| self.has_policy("delete"));
        let duration = |name| u64::try_from(self.integer(name)).unwrap_or(0);
        let compact_after_ms = duration(MIN_COMPACTION_LAG_MS).min(AGE_MS_MAX);
        let compact_within_ms = duration(MAX_COMPACTION_LAG_MS).max(compact_after_ms).max(AGE_MS_MIN);
        let tombstones_ms = duration(DELETE_RETENTION_MS).clamp(AGE_MS_MIN, AGE_MS_MAX);
        Retention {
            age_ms: Some(limit(RETENTION_MS).filter(|ms| *ms <= AGE_MS_MAX).map_or(0, |ms| ms.max(AGE_MS_MIN))),
            partition_bytes: Some(limit(RETENTION_BYTES).map_or(0, |bytes| bytes.max(PARTITION_BYTES_MIN))),
            acked: None,
            compacted: Some(self.has_policy("compact")),
            compact_after_ms: Some(compact_after_ms),
            compact_within_ms: Some(if compact_within_ms > AGE_MS_MAX { 0 } else { compact_within_ms }),
            tombstones_ms: Some(if tombstones_ms == TOMBSTONES_MS_DEFAULT { 0 } else { tombstones_ms }),
        }
    }

    /// Applications commonly declare 10 MB and could not start, so the value is capped. A record above the cap gets an error.
    fn event_bytes_max(&self) -> u32 {
        u32::try_from(self.integer(MAX_MESSAGE_BYTES)).unwrap_or(u32::MAX).clamp(1, EVENT_BYTES_MAX)
    }

    fn partitioner(&self) -> Partitioner {
        if self.value(PARTITIONER) == "weft" { Partitioner::Weft } else { Partitioner::Murmur2 }
    }

    fn has_policy(&self, policy: &str) -> bool {
        definitions::items(self.value(CLEANUP_POLICY)).any(|item| item == policy)
    }

    fn value(&self, name: &str) -> &str {
        let inherited = self.default_retention_ms.as_ref().filter(|_| name == RETENTION_MS);
        self.overrides.get(name).or(inherited).map_or_else(|| default_of(name), String::as_str)
    }

    /// A value that another API has stored can be anything. If it is not a number, the default applies.
    fn integer(&self, name: &str) -> i64 {
        self.value(name).parse().or_else(|_| default_of(name).parse()).unwrap_or(0)
    }
}

fn default_of(name: &str) -> &'static str {
    definitions::find(name).and_then(|definition| definition.default).unwrap_or_default()
}

#[cfg(test)]
mod tests;
