//! Tests of the translation of topic settings.

use weft_cluster_base::retention;
use weft_cluster_registry::registry::limits::EVENT_BYTES_DEFAULT;
use weft_kafka_wire::ErrorCode;

use super::ConfigOperation::{Append, Delete, Set, Subtract};
use super::*;

const RULES: EditRules = EditRules { replication: 3, is_mirror: false };

/// Returns the topic that the registry stores for `name=value` settings.
fn created_with(settings: &[&str], rules: EditRules) -> Result<TopicRecord, Rejection> {
    let pairs = settings.iter().map(|setting| setting.split_once('=').expect("a setting has a value"));
    let edits: Vec<_> = pairs.map(|(name, value)| ConfigEdit::set(name, Some(value))).collect();
    let request = TopicConfig::default().edited(&edits, rules)?.create_request(CreateTopicRequest::default());
    assert_eq!(retention::check(&request.retention.unwrap_or_default()), Ok(()));
    Ok(TopicRecord {
        event_bytes_max: request.event_bytes_max,
        partitioner: request.partitioner,
        retention: retention::changed(None, request.retention),
        kafka_settings: request.kafka_settings,
        ..TopicRecord::default()
    })
}

fn created(settings: &[&str]) -> TopicRecord {
    created_with(settings, RULES).expect("the settings are valid")
}

fn edited(topic: &TopicRecord, name: &str, operation: ConfigOperation, value: Option<&str>) -> Option<TopicRecord> {
    let config = TopicConfig::of(topic).edited(&[ConfigEdit { name, operation, value }], RULES).ok()?;
    let request = config.configure_request(topic).ok()?;
    let mut topic = topic.clone();
    topic.retention = retention::changed(topic.retention, request.retention);
    topic.event_bytes_max = request.event_bytes_max.unwrap_or(topic.event_bytes_max);
    topic.kafka_settings.retain(|name, _| !request.removed_kafka_settings.contains(name));
    topic.kafka_settings.extend(request.kafka_settings);
    Some(topic)
}

/// Returns the settings that are reported as the topic's own.
fn overrides(topic: &TopicRecord) -> Vec<String> {
    let own = TopicConfig::of(topic).describe(2).into_iter().filter(|setting| setting.source == ValueSource::Topic);
    own.map(|setting| format!("{}={}", setting.name, setting.value)).collect()
}

fn age_ms(topic: &TopicRecord) -> u64 {
    topic.retention.unwrap_or_default().age_ms()
}

#[test]
fn every_setting_reads_back_as_set_even_if_to_its_default() {
    assert!(overrides(&created(&[])).is_empty());
    for definition in DEFINITIONS.iter().filter(|definition| definition.name != PARTITIONER) {
        let Some(default) = definition.default else { continue };
        let setting = format!("{}={default}", definition.name);
        let topic = created(&[&setting]);
        assert_eq!((topic.retention, topic.event_bytes_max), (None, EVENT_BYTES_DEFAULT), "{setting}");
        assert_eq!(overrides(&topic), [setting]);
    }
    let rounded = [
        "retention.ms=0",
        "retention.bytes=0",
        "delete.retention.ms=0",
        "max.compaction.lag.ms=1",
        "max.message.bytes=10485760",
    ];
    assert_eq!(overrides(&created(&rounded)), rounded);
    let normalized = created(&["cleanup.policy= delete, compact", "min.cleanable.dirty.ratio=.10", "preallocate=TRUE"]);
    assert_eq!(
        overrides(&normalized),
        ["cleanup.policy=delete,compact", "min.cleanable.dirty.ratio=0.1", "preallocate=true"]
    );
}

#[test]
fn limits_never_delete_earlier_than_requested() {
    let limits = |settings: &[&str]| {
        let retention = created(settings).retention.unwrap_or_default();
        (retention.age_ms(), retention.partition_bytes())
    };
    assert_eq!(limits(&["retention.ms=60000", "retention.bytes=1000000"]), (60_000, 1_000_000));
    assert_eq!(limits(&["retention.ms=0", "retention.bytes=0"]), (1_000, 65_536));
    assert_eq!(limits(&["retention.ms=9223372036854775807", "retention.bytes=-1"]), (0, 0));
    assert_eq!(limits(&["retention.ms=60000", "retention.bytes=1000000", "cleanup.policy=compact"]), (0, 0));
    assert_eq!(limits(&["retention.ms=60000", "cleanup.policy="]), (0, 0));
    assert_eq!(created(&["max.compaction.lag.ms=5000"]).retention.map(|it| it.compact_within_ms()), Some(5_000));
}

#[test]
fn unlimited_retention_is_never_reported_as_a_built_in_default() {
    let described = TopicConfig::of(&created(&[])).describe(2);
    let retention = described.iter().find(|setting| setting.name == RETENTION_MS).expect("it is reported");
    assert_eq!((retention.value.as_str(), retention.source), ("-1", ValueSource::ClusterDefault));
}

#[test]
fn a_change_through_another_api_replaces_the_stored_value() {
    let mut topic = created(&["cleanup.policy=compact", "retention.ms=5000", "segment.ms=7"]);
    topic.retention = Some(Retention { partition_bytes: Some(100_000), ..Retention::default() });
    topic.event_bytes_max = 2_000;
    let expected = [
        "cleanup.policy=delete",
        "retention.ms=-1",
        "retention.bytes=100000",
        "max.message.bytes=2000",
        "segment.ms=7",
    ];
    assert_eq!(overrides(&topic), expected);
    let after = edited(&topic, "segment.ms", Set, Some("8")).expect("it is valid");
    assert_eq!(
        (after.retention, after.event_bytes_max),
        (topic.retention, 2_000),
        "the stale values stay without effect"
    );
}

#[test]
fn rejects_settings_that_would_not_take_effect_unless_a_mirror_copies_them() {
    let unsupported = [
        "message.timestamp.before.max.ms=1000",
        "min.insync.replicas=3",
        "remote.storage.enable=true",
        "newer.setting=1",
    ];
    let invalid = [
        "retention.ms=soon",
        "retention.ms=-2",
        "cleanup.policy=archive",
        "max.message.bytes=0",
        "weft.partitioner=crc32",
        "min.cleanable.dirty.ratio=2",
        "segment.ms=long",
    ];
    for setting in unsupported.into_iter().chain(invalid) {
        let rejection = created_with(&[setting], RULES).expect_err(setting);
        let (name, _) = setting.split_once('=').expect("a setting has a value");
        assert_eq!(rejection.code, ErrorCode::INVALID_CONFIG, "{setting}");
        assert!(rejection.message.contains(name), "{}", rejection.message);
    }
    for setting in unsupported {
        let copy = created_with(&[setting], EditRules { is_mirror: true, ..RULES }).expect(setting);
        assert_eq!(overrides(&copy), [setting]);
    }
    let code = |settings: &[&str]| created_with(settings, RULES).err().map(|rejection| rejection.code);
    assert_eq!(code(&["retention.ms=1000", "retention.ms=2000"]), Some(ErrorCode::INVALID_REQUEST));
    assert_eq!(code(&["min.compaction.lag.ms=2", "max.compaction.lag.ms=1"]), Some(ErrorCode::INVALID_CONFIG));
    assert_eq!(code(&[&format!("message.format.version={}", "9".repeat(5_000))]), Some(ErrorCode::INVALID_CONFIG));
}

#[test]
fn incremental_edits_change_only_their_setting() {
    let both = &created(&["cleanup.policy=compact,delete", "retention.ms=5000"]);
    let compacted = &created(&["cleanup.policy=compact", "retention.ms=5000"]);
    let large = &created(&["max.message.bytes=2000000"]);
    let cases = [
        (both, CLEANUP_POLICY, Subtract, Some("delete"), Some(("cleanup.policy=compact retention.ms=5000", 0))),
        (both, CLEANUP_POLICY, Delete, None, Some(("retention.ms=5000", 5_000))),
        (both, RETENTION_MS, Delete, None, Some(("cleanup.policy=compact,delete", 0))),
        (
            compacted,
            CLEANUP_POLICY,
            Append,
            Some("delete"),
            Some(("cleanup.policy=compact,delete retention.ms=5000", 5_000)),
        ),
        (compacted, RETENTION_MS, Set, Some("7000"), Some(("cleanup.policy=compact retention.ms=7000", 0))),
        (large, MAX_MESSAGE_BYTES, Delete, None, Some(("", 0))),
        (large, "newer.setting", Delete, None, Some(("max.message.bytes=2000000", 0))),
        (both, RETENTION_MS, Append, Some("1"), None),
        (both, RETENTION_MS, Set, None, None),
        (both, PARTITIONER, Set, Some("weft"), None),
    ];
    for (topic, name, operation, value, expected) in cases {
        let result = edited(topic, name, operation, value).map(|topic| (overrides(&topic).join(" "), age_ms(&topic)));
        assert_eq!(result, expected.map(|(text, age_ms)| (text.to_owned(), age_ms)), "{operation:?} {name} {value:?}");
    }
}
