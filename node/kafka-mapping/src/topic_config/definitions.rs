//! Kafka's topic settings, with their defaults and the values that Weft accepts.
//!
//! A setting without a counterpart in Weft is accepted if it only tunes Kafka's storage, or if Weft already behaves that way. A
//! value that an application could rely on in vain is rejected.

use weft_cluster_registry::registry::limits::EVENT_BYTES_MAX;
use weft_cluster_registry::registry::names::shown;

use crate::rejection::Rejection;

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
pub(super) const DELETE_RETENTION_MS: &str = "delete.retention.ms";
pub(super) const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub(super) const MAX_COMPACTION_LAG_MS: &str = "max.compaction.lag.ms";
pub(super) const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub(super) const TIMESTAMP_TYPE: &str = "message.timestamp.type";
pub(super) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
pub(super) const PARTITIONER: &str = "weft.partitioner";

pub(super) const LOG_APPEND_TIME: &str = "LogAppendTime";
pub(super) const UNLIMITED: &str = "9223372036854775807";
const UNCHECKED: &str = "Weft does not validate timestamps, so remove the setting";

/// Kafka's codes for the type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    Boolean = 1,
    String = 2,
    Int = 3,
    Short = 4,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The values that a setting may have.
#[derive(Clone, Copy)]
pub(super) enum Allowed {
    /// A 32-bit integer of at least this value.
    Int(i32),
    /// A 64-bit integer of at least this value.
    Long(i64),
    /// A limit that Weft does not enforce, so it must be at least this high. The second field is the remedy for a lower one.
    Unenforced(i64, &'static str),
    /// A number from 0 to 1.
    Ratio,
    Boolean,
    /// Only `false`. The field is the remedy.
    Disabled(&'static str),
    OneOf(&'static [&'static str]),
    /// A list of these words or, if there are none, of anything.
    ListOf(&'static [&'static str]),
    Text,
    /// A replica count that Weft's quorum satisfies.
    Quorum,
}

/// A setting that Weft knows.
#[derive(Clone, Copy)]
pub(super) struct Definition {
    pub(super) name: &'static str,
    pub(super) allowed: Allowed,
    /// `None` for a setting that Kafka 4.1 lacks. It is reported only if it was set.
    pub(super) default: Option<&'static str>,
}

const fn current(name: &'static str, allowed: Allowed, default: &'static str) -> Definition {
    Definition { name, allowed, default: Some(default) }
}

const fn other_version(name: &'static str, allowed: Allowed) -> Definition {
    Definition { name, allowed, default: None }
}

pub(super) const DEFINITIONS: &[Definition] = {
    use Allowed::{Boolean, Disabled, Int, ListOf, Long, OneOf, Quorum, Ratio, Text, Unenforced};
    &[
        current(CLEANUP_POLICY, ListOf(&["compact", "delete"]), "delete"),
        current(RETENTION_MS, Long(-1), "-1"),
        current(RETENTION_BYTES, Long(i64::MIN), "-1"),
        current(DELETE_RETENTION_MS, Long(0), "86400000"),
        current(MIN_COMPACTION_LAG_MS, Long(0), "0"),
        current(MAX_COMPACTION_LAG_MS, Long(1), UNLIMITED),
        current(MAX_MESSAGE_BYTES, Int(1), "1048576"),
        current(TIMESTAMP_TYPE, OneOf(&["CreateTime", LOG_APPEND_TIME]), "CreateTime"),
        current(PARTITIONER, OneOf(&["murmur2", "weft"]), "murmur2"),
        // The others have no effect.
        current(MIN_INSYNC_REPLICAS, Quorum, "1"),
        current("compression.type", OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]), "producer"),
        current("compression.gzip.level", Int(-1), "-1"),
        current("compression.lz4.level", Int(1), "9"),
        current("compression.zstd.level", Int(-131_072), "3"),
        current("file.delete.delay.ms", Long(0), "60000"),
        current("flush.messages", Long(1), "1"),
        current("flush.ms", Long(0), UNLIMITED),
        current("follower.replication.throttled.replicas", ListOf(&[]), ""),
        current("leader.replication.throttled.replicas", ListOf(&[]), ""),
        current("index.interval.bytes", Int(0), "4096"),
        current("local.retention.bytes", Long(-2), "-2"),
        current("local.retention.ms", Long(-2), "-2"),
        current("message.timestamp.after.max.ms", Unenforced(3_600_000, UNCHECKED), UNLIMITED),
        current("message.timestamp.before.max.ms", Unenforced(i64::MAX, UNCHECKED), UNLIMITED),
        current("min.cleanable.dirty.ratio", Ratio, "0.5"),
        current("preallocate", Boolean, "false"),
        current("remote.log.copy.disable", Boolean, "false"),
        current("remote.log.delete.on.disable", Boolean, "false"),
        current("remote.storage.enable", Disabled("Weft has no tiered storage, so use false"), "false"),
        current("segment.bytes", Int(14), "1073741824"),
        current("segment.index.bytes", Int(4), "10485760"),
        current("segment.jitter.ms", Long(0), "0"),
        current("segment.ms", Long(1), "604800000"),
        current("unclean.leader.election.enable", Boolean, "false"),
        other_version("errors.deadletterqueue.group.enable", Boolean),
        other_version(
            "max.decompressed.message.bytes",
            Unenforced(EVENT_BYTES_MAX as i64, "Weft accepts up to 8 MiB in a compressed batch"),
        ),
        other_version("message.downconversion.enable", Boolean),
        other_version("message.format.version", Text),
        other_version("message.timestamp.difference.max.ms", Unenforced(i64::MAX, UNCHECKED)),
        other_version("remote.copy.lag.bytes", Long(i64::MIN)),
        other_version("remote.copy.lag.ms", Long(i64::MIN)),
    ]
};

/// Returns the definition of a setting, if Weft knows it.
pub(super) fn find(name: &str) -> Option<&'static Definition> {
    DEFINITIONS.iter().find(|definition| definition.name == name)
}

/// Returns the items of a comma-separated list.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

impl Definition {
    pub(super) fn value_type(&self) -> ValueType {
        match self.allowed {
            Allowed::Int(_) | Allowed::Quorum => ValueType::Int,
            Allowed::Long(_) | Allowed::Unenforced(..) => ValueType::Long,
            Allowed::Ratio => ValueType::Double,
            Allowed::Boolean | Allowed::Disabled(_) => ValueType::Boolean,
            Allowed::OneOf(_) | Allowed::Text => ValueType::String,
            Allowed::ListOf(_) => ValueType::List,
        }
    }

    /// Validates a value, and returns it as Kafka would report it. `replication` is the cluster's replication factor.
    pub(super) fn normalize(&self, value: &str, replication: u32) -> Result<String, Rejection> {
        let invalid = |remedy: &str| Rejection::invalid_config(format!("{} is {}; {remedy}", self.name, shown(value)));
        let integer = |min: i64, max: i64| {
            let number = value.parse().ok().filter(|number: &i64| (min..=max).contains(number));
            number.map(|number| number.to_string())
        };
        let word = |words: &[&str]| {
            let found = words.iter().find(|word| word.eq_ignore_ascii_case(value));
            found.map(|word| (*word).to_owned()).ok_or_else(|| invalid(&format!("use {}", words.join(" or "))))
        };
        match self.allowed {
            Allowed::Int(min) => integer(min.into(), i32::MAX.into())
                .ok_or_else(|| invalid(&format!("use an integer from {min} to {}", i32::MAX))),
            Allowed::Long(i64::MIN) => integer(i64::MIN, i64::MAX).ok_or_else(|| invalid("use an integer")),
            Allowed::Long(min) => {
                integer(min, i64::MAX).ok_or_else(|| invalid(&format!("use an integer of at least {min}")))
            }
            Allowed::Unenforced(min, remedy) => integer(min, i64::MAX).ok_or_else(|| invalid(remedy)),
            Allowed::Ratio => {
                let ratio = value.parse().ok().filter(|ratio: &f64| (0.0..=1.0).contains(ratio));
                ratio.map(|ratio| format!("{ratio:?}")).ok_or_else(|| invalid("use a number from 0 to 1"))
            }
            Allowed::Boolean => word(&["true", "false"]),
            Allowed::Disabled(remedy) => word(&["false"]).map_err(|_| invalid(remedy)),
            Allowed::OneOf(words) => word(words),
            Allowed::ListOf(words) if words.is_empty() || items(value).all(|item| words.contains(&item)) => {
                Ok(items(value).collect::<Vec<_>>().join(","))
            }
            Allowed::ListOf(words) => Err(invalid(&format!("use a list of {}", words.join(" and ")))),
            Allowed::Text => Ok(value.to_owned()),
            Allowed::Quorum => {
                // The usual value, 2, is also accepted by a single development node.
                let max = (replication / 2 + 1).max(2);
                integer(1, max.into()).ok_or_else(|| {
                    invalid(&format!("Weft acknowledges a write once a majority of replicas has it, so use 1 to {max}"))
                })
            }
        }
    }
}
