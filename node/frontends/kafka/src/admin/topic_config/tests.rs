//! Tests of the translation of topic settings.

use weft_cluster_base::retention;

use super::ConfigOperation::{Append, Delete, Set, Subtract};
use super::*;

/// Applies `name=value` settings to the defaults, in a cluster with three replicas.
fn created(settings: &[&str]) -> Result<TopicConfig, Rejection> {
    let pairs = settings.iter().map(|setting| setting.split_once('=').expect("a setting has a value"));
    let edits: Vec<_> = pairs.map(|(name, value)| ConfigEdit::set(name, Some(value))).collect();
    TopicConfig::default().edited(&edits, 3)
}

/// Stores the settings as the registry does, and returns those that differ from the defaults.
fn described(config: TopicConfig) -> Vec<String> {
    assert_eq!(retention::check(&config.retention()), Ok(()));
    let record = TopicRecord {
        event_bytes_max: config.event_bytes_max,
        partitioner: config.partitioner.into(),
        retention: retention::changed(None, Some(config.retention())),
        ..TopicRecord::default()
    };
    let defaults = TopicConfig::default().values();
    let changed = TopicConfig::of(&record).values().into_iter().filter(|setting| !defaults.contains(setting));
    changed.map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn settings_are_stored_and_never_delete_earlier_than_requested() {
    let cases: &[(&[&str], &[&str])] = &[
        (&[], &[]),
        (&["retention.ms=60000", "retention.bytes=1000000"], &["retention.ms=60000", "retention.bytes=1000000"]),
        (&["retention.ms=0", "retention.bytes=0"], &["retention.ms=1000", "retention.bytes=65536"]),
        (&["retention.ms=9223372036854775807", "retention.bytes=-1"], &[]),
        (&["retention.ms=60000", "retention.bytes=1000000", "cleanup.policy=compact"], &["cleanup.policy=compact"]),
        (
            &["cleanup.policy=delete, compact", "retention.ms=5000"],
            &["cleanup.policy=compact,delete", "retention.ms=5000"],
        ),
        (&["cleanup.policy=", "retention.ms=5000"], &[]),
        (
            &["delete.retention.ms=0", "min.compaction.lag.ms=7"],
            &["delete.retention.ms=1000", "min.compaction.lag.ms=7"],
        ),
        (
            &["max.message.bytes=10485760", "weft.partitioner=weft"],
            &["max.message.bytes=8388608", "weft.partitioner=weft"],
        ),
        (&["segment.bytes=52428800", "min.insync.replicas=2", "message.timestamp.type=CreateTime"], &[]),
    ];
    for (settings, expected) in cases {
        assert_eq!(described(created(settings).expect("the settings are valid")), *expected, "{settings:?}");
    }
}

#[test]
fn rejects_settings_that_would_not_take_effect() {
    for setting in [
        "retention.ms=soon",
        "retention.ms=-2",
        "cleanup.policy=archive",
        "max.message.bytes=0",
        "weft.partitioner=crc32",
        "message.timestamp.type=LogAppendTime",
        "message.timestamp.before.max.ms=1000",
        "max.compaction.lag.ms=1000",
        "min.insync.replicas=3",
        "remote.storage.enable=true",
        "segment.ms=long",
        "retension.ms=1000",
    ] {
        let rejection = created(&[setting]).expect_err(setting);
        let (name, _) = setting.split_once('=').expect("a setting has a value");
        assert_eq!(rejection.code, ErrorCode::INVALID_CONFIG, "{setting}");
        assert!(rejection.message.contains(name), "{}", rejection.message);
    }
    let repeated = created(&["retention.ms=1000", "retention.ms=2000"]);
    assert_eq!(repeated.map_err(|rejection| rejection.code), Err(ErrorCode::INVALID_REQUEST));
}

#[test]
fn incremental_edits_change_only_their_setting() {
    let both = created(&["cleanup.policy=compact,delete", "retention.ms=5000"]).expect("the settings are valid");
    let compacted = created(&["cleanup.policy=compact"]).expect("the settings are valid");
    let edit = |config: TopicConfig, name, operation, value| {
        config.edited(&[ConfigEdit { name, operation, value }], 3).ok().map(|config| described(config).join(" "))
    };
    let cases = [
        (both, CLEANUP_POLICY, Subtract, Some("delete"), Some("cleanup.policy=compact")),
        (both, CLEANUP_POLICY, Subtract, Some("compact"), Some("retention.ms=5000")),
        (both, CLEANUP_POLICY, Delete, None, Some("retention.ms=5000")),
        (both, RETENTION_MS, Delete, None, Some("cleanup.policy=compact")),
        (TopicConfig::default(), CLEANUP_POLICY, Append, Some("compact"), Some("cleanup.policy=compact")),
        (compacted, "segment.ms", Delete, None, Some("cleanup.policy=compact")),
        (compacted, RETENTION_MS, Set, Some("5000"), None),
        (both, RETENTION_MS, Append, Some("1"), None),
        (both, RETENTION_MS, Set, None, None),
        (both, "unknown", Delete, None, None),
    ];
    for (config, name, operation, value, expected) in cases {
        assert_eq!(edit(config, name, operation, value).as_deref(), expected, "{operation:?} {name} {value:?}");
    }
}
