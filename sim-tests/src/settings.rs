//! The settings of simulated nodes: small files and short times, and a random variation of all tunables for each seed.
//!
//! The tunables are read from the configuration's keys, so a new duration, size or count is varied without an entry here.

use bytesize::ByteSize;
use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_node::config::{self, Config, ConfigError, Sources};

/// A configuration key and its value.
pub type Setting = (String, String);

/// Settings of every run, unless its plan overrides them.
const BASE: [(&str, &str); 11] = [
    ("link.unused_after", "2s"),
    ("shards.retention_interval", "500ms"),
    ("storage.ballast_bytes", "0"),
    ("storage.checkpoint_bytes", "512 KiB"),
    ("storage.checkpoint_interval", "3s"),
    ("storage.free_bytes_min", "1 MiB"),
    ("storage.journal_slot_bytes", "256 KiB"),
    ("storage.journal_slots", "3"),
    ("storage.log_cache_bytes", "256 KiB"),
    ("storage.segment_bytes", "64 KiB"),
    ("storage.write_once_bytes_min", "512 B"),
];

/// Tunables with explicit values: the ends of a documented range, or limits so small that the workload reaches them.
const CHOICES: &[(&str, &[&str])] = &[
    ("calls.attempts_max", &["2", "5"]),
    ("events.batch_bytes_max", &["1 KiB", "8 MiB"]),
    ("events.compression", &["lz4", "zstd"]),
    ("link.frame_bytes_max", &["256 B", "4 KiB"]),
    ("link.mtu", &["1200", "1400"]),
    ("link.tcp", &["false"]),
    ("raft.append_bytes", &["64 KiB", "12 MiB"]),
    ("raft.bytes_kept", &["4 KiB", "64 KiB"]),
    ("raft.entries_kept", &["1", "8", "4096"]),
    ("raft.quiesce", &["false"]),
    ("raft.registry_voters_max", &["3", "7"]),
    ("shards.producers_kept", &["0", "1"]),
    // Longer than any client retries, because a later resend may be stored twice.
    ("shards.producer_expiry", &["30s"]),
    ("shards.proposal_bytes_max", &["1 KiB", "8 MiB"]),
    ("shards.tail_bytes_max", &["4 KiB", "64 KiB"]),
    ("storage.checkpoint_bytes", &["64 KiB", "2 MiB"]),
    ("storage.files_open_max", &["16"]),
    ("storage.journal_slot_bytes", &["64 KiB", "512 KiB"]),
    ("storage.log_cache_bytes", &["4 KiB", "4 MiB"]),
    ("storage.segment_bytes", &["128 KiB", "1 MiB"]),
    ("storage.write_once_bytes_min", &["0", "64 B"]),
];

/// Prefixes of the keys that are never varied.
const FIXED: [&str; 15] = [
    // The plan sets these.
    "node.",
    "raft.accept_timeout",
    "raft.bootstrap_expect",
    "raft.forget_after",
    "raft.in_flight_max",
    "raft.replication",
    "raft.shards",
    "thrift.call_timeout",
    // Disk faults are sized relative to these.
    "storage.ballast_bytes",
    "storage.free_bytes_min",
    "storage.journal_slots",
    // These do not affect a simulated node.
    "access.",
    "kubernetes.",
    "log.",
    "telemetry.",
];

/// Draws settings that pass the configuration's validation. Each tunable is varied with a probability that is itself random, so that
/// some runs have few changes and others many.
pub(crate) fn draw(rng: &mut StdRng) -> Vec<Setting> {
    let probability = [0.1, 0.25, 0.5][rng.random_range(0..3)];
    let mut settings = Vec::new();
    for (key, values) in tunables() {
        let value = values[rng.random_range(0..values.len())].clone();
        if rng.random_bool(probability) {
            settings.push((key, value));
            if load(&settings).is_err() {
                settings.pop();
            }
        }
    }
    settings
}

/// Returns the default configuration with the base settings and then `settings`.
pub(crate) fn load(settings: &[Setting]) -> Result<Config, ConfigError> {
    let base = BASE.into_iter().filter(|(key, _)| settings.iter().all(|(other, _)| other != key));
    let all = base.map(|(key, value)| (key.to_owned(), value.to_owned())).chain(settings.iter().cloned());
    let flags = all.map(|(key, value)| ("--set".to_owned(), key, value)).collect();
    config::load(&Sources { flags, ..Sources::default() })
}

/// Returns each key that can be varied, with its alternative values.
fn tunables() -> Vec<(String, Vec<String>)> {
    let with_values = |(key, default): (String, String)| {
        let values = match CHOICES.iter().find(|(chosen, _)| *chosen == key) {
            Some((_, values)) => values.iter().map(|value| (*value).to_owned()).collect(),
            None => {
                let base = BASE.iter().find(|(base, _)| *base == key);
                scaled(base.map_or(default.trim_matches('"'), |(_, value)| value))?
            }
        };
        Some((key, values))
    };
    let is_fixed = |key: &str| FIXED.iter().any(|prefix| key.starts_with(prefix));
    config::defaults().into_iter().filter(|(key, _)| !is_fixed(key)).filter_map(with_values).collect()
}

/// Returns a smaller and a larger value for a count, duration or size, or `None` for other types.
fn scaled(value: &str) -> Option<Vec<String>> {
    if let Ok(count) = value.parse::<u64>() {
        return (count > 0).then(|| vec![count.div_ceil(4).to_string(), (count * 2).to_string()]);
    }
    if let Ok(duration) = humantime::parse_duration(value) {
        return Some([duration / 2, duration * 2].map(|scaled| format!("{}ms", scaled.as_millis())).into());
    }
    let bytes = value.parse::<ByteSize>().ok()?.as_u64();
    Some([bytes / 16, bytes / 2, bytes * 2].map(|scaled| scaled.to_string()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards against a renamed key or a tightened range, either of which would silently end a variation.
    #[test]
    fn every_explicit_choice_is_valid() {
        for (key, values) in CHOICES {
            for value in *values {
                let loaded = load(&[((*key).to_owned(), (*value).to_owned())]);
                assert!(loaded.is_ok(), "{key} = {value}: {:?}", loaded.err());
            }
        }
        let keys = config::keys();
        for prefix in FIXED {
            assert!(keys.iter().any(|key| key.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn every_tunable_has_a_valid_alternative() {
        let is_valid = |key: &String, value: &String| load(&[(key.clone(), value.clone())]).is_ok();
        let stuck = tunables().into_iter().filter(|(key, values)| !values.iter().any(|value| is_valid(key, value)));
        assert_eq!(stuck.collect::<Vec<_>>(), []);
    }
}
