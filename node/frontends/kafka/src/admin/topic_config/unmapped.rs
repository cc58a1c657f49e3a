//! Kafka's topic settings that have no counterpart in Weft.
//!
//! A value is accepted and ignored if Weft already behaves that way, or if it only tunes Kafka's storage. A value that an
//! application could rely on is rejected.

use weft_cluster_registry::registry::names::shown;

use super::{integer, invalid_value};
use crate::admin::rejection::Rejection;

/// The longest time for which compaction waits for more data: one day.
const COMPACTION_WAIT_MS: i64 = 86_400_000;
/// Kafka's default limit for timestamps in the future: one hour.
const TIMESTAMP_AFTER_MS_DEFAULT: i64 = 3_600_000;

/// The values that a setting may have.
#[derive(Clone, Copy)]
enum Allowed {
    Anything,
    Integer,
    /// One of these words. The second field is the remedy for any other value.
    OneOf(&'static [&'static str], &'static str),
    /// An integer of at least this value. The second field is the remedy for a lower one.
    AtLeast(i64, &'static str),
    /// A replica count that Weft's quorum satisfies.
    Quorum,
}

fn allowed(name: &str) -> Result<Allowed, Rejection> {
    const BOOLEAN: Allowed = Allowed::OneOf(&["true", "false"], "use true or false");
    const UNCHECKED: &str = "Weft does not validate timestamps, so remove the setting";
    Ok(match name {
        "segment.bytes"
        | "segment.ms"
        | "segment.jitter.ms"
        | "segment.index.bytes"
        | "index.interval.bytes"
        | "flush.messages"
        | "flush.ms"
        | "file.delete.delay.ms"
        | "local.retention.ms"
        | "local.retention.bytes"
        | "compression.gzip.level"
        | "compression.lz4.level"
        | "compression.zstd.level" => Allowed::Integer,
        "min.cleanable.dirty.ratio"
        | "message.format.version"
        | "leader.replication.throttled.replicas"
        | "follower.replication.throttled.replicas" => Allowed::Anything,
        "preallocate"
        | "unclean.leader.election.enable"
        | "message.downconversion.enable"
        | "remote.log.copy.disable"
        | "remote.log.delete.on.disable" => BOOLEAN,
        "compression.type" => Allowed::OneOf(
            &["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"],
            "use producer, uncompressed, gzip, snappy, lz4 or zstd",
        ),
        "message.timestamp.type" => {
            Allowed::OneOf(&["CreateTime"], "Weft keeps the producer's timestamps, so use CreateTime")
        }
        "remote.storage.enable" => Allowed::OneOf(&["false"], "Weft has no tiered storage, so use false"),
        "message.timestamp.difference.max.ms" | "message.timestamp.before.max.ms" => {
            Allowed::AtLeast(i64::MAX, UNCHECKED)
        }
        "message.timestamp.after.max.ms" => Allowed::AtLeast(TIMESTAMP_AFTER_MS_DEFAULT, UNCHECKED),
        "max.compaction.lag.ms" => {
            Allowed::AtLeast(COMPACTION_WAIT_MS, "Weft may delay compaction by a day, so use at least 86400000")
        }
        "min.insync.replicas" => Allowed::Quorum,
        _ => {
            let message = format!("{} is not a topic setting that Weft knows; remove it", shown(name));
            return Err(Rejection::invalid_config(message));
        }
    })
}

/// Checks that Kafka has a topic setting of this name.
pub(super) fn check_name(name: &str) -> Result<(), Rejection> {
    allowed(name).map(drop)
}

/// Checks that a value can be ignored. `replication` is the cluster's replication factor.
pub(super) fn check(name: &str, value: &str, replication: u32) -> Result<(), Rejection> {
    match allowed(name)? {
        Allowed::Anything => Ok(()),
        Allowed::Integer => value.parse::<i64>().map(drop).map_err(|_| invalid_value(name, value, "use an integer")),
        Allowed::OneOf(words, _) if words.iter().any(|word| word.eq_ignore_ascii_case(value)) => Ok(()),
        Allowed::AtLeast(min, _) if integer(name, value, 0)? >= min => Ok(()),
        Allowed::OneOf(_, remedy) | Allowed::AtLeast(_, remedy) => Err(invalid_value(name, value, remedy)),
        Allowed::Quorum => {
            // The usual value, 2, is also accepted by a single development node.
            let max = (replication / 2 + 1).max(2);
            if integer(name, value, 1)? <= i64::from(max) {
                return Ok(());
            }
            let remedy = format!("Weft acknowledges a write once a majority of replicas has it, so use at most {max}");
            Err(invalid_value(name, value, &remedy))
        }
    }
}
