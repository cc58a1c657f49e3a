//! Translates between Kafka's topic settings and Weft's.

mod unmapped;

use std::collections::BTreeSet;

use weft_cluster_base::retention::compaction::TOMBSTONES_MS_DEFAULT;
use weft_cluster_base::retention::{AGE_MS_MAX, AGE_MS_MIN, PARTITION_BYTES_MIN};
use weft_cluster_registry::registry::limits::{EVENT_BYTES_DEFAULT, EVENT_BYTES_MAX};
use weft_cluster_registry::registry::names::shown;
use weft_kafka_wire::ErrorCode;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Partitioner, Retention};

use super::rejection::Rejection;

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
pub(super) const DELETE_RETENTION_MS: &str = "delete.retention.ms";
pub(super) const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub(super) const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub(super) const PARTITIONER: &str = "weft.partitioner";

/// A change to one setting.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConfigEdit<'a> {
    pub(super) name: &'a str,
    pub(super) operation: ConfigOperation,
    pub(super) value: Option<&'a str>,
}

/// The operation that a `ConfigEdit` applies to its setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigOperation {
    Set,
    /// Restores the default.
    Delete,
    /// Adds items to a list.
    Append,
    /// Removes items from a list.
    Subtract,
}

impl<'a> ConfigEdit<'a> {
    pub(super) fn set(name: &'a str, value: Option<&'a str>) -> ConfigEdit<'a> {
        ConfigEdit { name, operation: ConfigOperation::Set, value }
    }
}

/// The settings of a topic that have a counterpart in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TopicConfig {
    compacts: bool,
    /// Whether `age_ms` and `partition_bytes` apply. Kafka ignores both if the cleanup policy is only `compact`.
    deletes: bool,
    /// 0 means no limit.
    age_ms: u64,
    /// 0 means no limit.
    partition_bytes: u64,
    compact_after_ms: u64,
    tombstones_ms: u64,
    pub(super) event_bytes_max: u32,
    pub(super) partitioner: Partitioner,
}

impl Default for TopicConfig {
    fn default() -> TopicConfig {
        TopicConfig {
            compacts: false,
            deletes: true,
            age_ms: 0,
            partition_bytes: 0,
            compact_after_ms: 0,
            tombstones_ms: TOMBSTONES_MS_DEFAULT,
            event_bytes_max: EVENT_BYTES_DEFAULT,
            partitioner: Partitioner::Murmur2,
        }
    }
}

impl TopicConfig {
    /// Returns a topic's current settings.
    pub(super) fn of(topic: &TopicRecord) -> TopicConfig {
        let retention = topic.retention.unwrap_or_default();
        TopicConfig {
            compacts: retention.compacted(),
            deletes: !retention.compacted() || retention.age_ms() > 0 || retention.partition_bytes() > 0,
            age_ms: retention.age_ms(),
            partition_bytes: retention.partition_bytes(),
            compact_after_ms: retention.compact_after_ms(),
            tombstones_ms: retention.tombstones_ms.filter(|ms| *ms > 0).unwrap_or(TOMBSTONES_MS_DEFAULT),
            event_bytes_max: topic.event_bytes_max,
            partitioner: if topic.partitioner() == Partitioner::Murmur2 {
                Partitioner::Murmur2
            } else {
                Partitioner::Weft
            },
        }
    }

    /// Returns the defaults, except for the settings that cannot return to theirs.
    pub(super) fn reset(self) -> TopicConfig {
        TopicConfig { event_bytes_max: self.event_bytes_max, partitioner: self.partitioner, ..TopicConfig::default() }
    }

    /// Returns the retention policy. `acked` has no counterpart in Kafka and is absent, so a change keeps it.
    pub(super) fn retention(&self) -> Retention {
        Retention {
            age_ms: Some(self.age_ms),
            partition_bytes: Some(self.partition_bytes),
            acked: None,
            compact_within_ms: None,
            compacted: Some(self.compacts),
            compact_after_ms: Some(self.compact_after_ms),
            tombstones_ms: Some(if self.tombstones_ms == TOMBSTONES_MS_DEFAULT { 0 } else { self.tombstones_ms }),
        }
    }

    /// Returns the names and values of the settings as Kafka writes them.
    pub(super) fn values(&self) -> [(&'static str, String); 7] {
        let limit = |value: u64| if value == 0 { "-1".to_owned() } else { value.to_string() };
        let policy = match (self.compacts, self.deletes) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, _) => "delete",
        };
        let partitioner = if self.partitioner == Partitioner::Murmur2 { "murmur2" } else { "weft" };
        [
            (CLEANUP_POLICY, policy.to_owned()),
            (RETENTION_MS, limit(self.age_ms)),
            (RETENTION_BYTES, limit(self.partition_bytes)),
            (DELETE_RETENTION_MS, self.tombstones_ms.to_string()),
            (MIN_COMPACTION_LAG_MS, self.compact_after_ms.to_string()),
            (MAX_MESSAGE_BYTES, self.event_bytes_max.to_string()),
            (PARTITIONER, partitioner.to_owned()),
        ]
    }

    /// Applies the edits of one request. `replication` is the cluster's replication factor.
    pub(super) fn edited(mut self, edits: &[ConfigEdit<'_>], replication: u32) -> Result<TopicConfig, Rejection> {
        let mut names = BTreeSet::new();
        for edit in edits {
            if !names.insert(edit.name) {
                let message = format!("the setting {} appears twice; set it once", shown(edit.name));
                return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
            }
            self.apply(edit, replication)?;
        }
        if self.deletes {
            return Ok(self);
        }
        // A topic without limits does not record whether its policy was `compact` or `compact,delete`.
        if (self.age_ms > 0 || self.partition_bytes > 0) && !names.contains(CLEANUP_POLICY) {
            return Err(Rejection::invalid_config(
                "retention.ms and retention.bytes have no effect with cleanup.policy=compact; set \
                 cleanup.policy=compact,delete in the same request",
            ));
        }
        Ok(TopicConfig { age_ms: 0, partition_bytes: 0, ..self })
    }

    fn apply(&mut self, edit: &ConfigEdit<'_>, replication: u32) -> Result<(), Rejection> {
        let ConfigEdit { name, operation, value } = *edit;
        if operation == ConfigOperation::Delete {
            return match TopicConfig::default().values().into_iter().find(|(known, _)| *known == name) {
                Some((_, default)) => self.set(name, &default, replication),
                None => unmapped::check_name(name),
            };
        }
        let Some(value) = value.map(str::trim) else {
            return Err(Rejection::invalid_config(format!("the setting {} is null; give it a value", shown(name))));
        };
        match operation {
            ConfigOperation::Append | ConfigOperation::Subtract if name == CLEANUP_POLICY => {
                self.change_policy(value, operation == ConfigOperation::Append)
            }
            ConfigOperation::Append | ConfigOperation::Subtract => {
                Err(Rejection::invalid_config(format!("the setting {} is not a list; set its value", shown(name))))
            }
            _ => self.set(name, value, replication),
        }
    }

    /// A retention limit outside Weft's range is rounded in the direction that keeps events longer.
    fn set(&mut self, name: &str, value: &str, replication: u32) -> Result<(), Rejection> {
        match name {
            CLEANUP_POLICY => {
                self.compacts = false;
                self.deletes = false;
                self.change_policy(value, true)?;
            }
            RETENTION_MS => {
                let limit = u64::try_from(integer(name, value, -1)?).ok().filter(|ms| *ms <= AGE_MS_MAX);
                self.age_ms = limit.map_or(0, |ms| ms.max(AGE_MS_MIN));
            }
            RETENTION_BYTES => {
                let limit = u64::try_from(integer(name, value, -1)?).ok();
                self.partition_bytes = limit.map_or(0, |bytes| bytes.max(PARTITION_BYTES_MIN));
            }
            DELETE_RETENTION_MS => {
                self.tombstones_ms = integer(name, value, 0)?.unsigned_abs().clamp(AGE_MS_MIN, AGE_MS_MAX);
            }
            MIN_COMPACTION_LAG_MS => self.compact_after_ms = integer(name, value, 0)?.unsigned_abs().min(AGE_MS_MAX),
            MAX_MESSAGE_BYTES => {
                // Applications commonly declare 10 MB and could not start. A record that really exceeds the limit gets an error.
                let bytes = u32::try_from(integer(name, value, 1)?).unwrap_or(u32::MAX);
                self.event_bytes_max = bytes.min(EVENT_BYTES_MAX);
            }
            PARTITIONER => {
                self.partitioner = match value {
                    "murmur2" => Partitioner::Murmur2,
                    "weft" => Partitioner::Weft,
                    _ => return Err(invalid_value(name, value, "use murmur2 or weft")),
                };
            }
            _ => unmapped::check(name, value, replication)?,
        }
        Ok(())
    }

    /// Enables or disables the policies in a comma-separated list.
    fn change_policy(&mut self, list: &str, is_enabled: bool) -> Result<(), Rejection> {
        for policy in list.split(',').map(str::trim).filter(|policy| !policy.is_empty()) {
            match policy {
                "compact" => self.compacts = is_enabled,
                "delete" => self.deletes = is_enabled,
                _ => return Err(invalid_value(CLEANUP_POLICY, list, "use delete, compact or both")),
            }
        }
        Ok(())
    }
}

fn integer(name: &str, value: &str, min: i64) -> Result<i64, Rejection> {
    let parsed = value.parse().ok().filter(|number| *number >= min);
    parsed.ok_or_else(|| invalid_value(name, value, &format!("use an integer of at least {min}")))
}

fn invalid_value(name: &str, value: &str, remedy: &str) -> Rejection {
    Rejection::invalid_config(format!("{name} is {}; {remedy}", shown(value)))
}

#[cfg(test)]
mod tests;
