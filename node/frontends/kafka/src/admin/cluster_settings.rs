//! The settings of brokers and groups, under Kafka's names. Kafka clients cannot change them.

use std::time::Duration;

use weft_cluster_kafka::{group, transaction};
use weft_cluster_registry::registry::limits::{EVENT_BYTES_DEFAULT, PARTITIONS_DEFAULT};

use super::topic_config::ValueType::{self, Boolean, Int, List, Long};
use super::topic_config::{DescribedSetting, ValueSource};
use crate::KafkaConfig;
use crate::brokers::Broker;
use crate::sasl::MECHANISMS;

const MINUTE_MS: i64 = 60_000;

/// A setting in a response. Unlike those of a topic, it may have no value.
pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: Option<String>,
    pub(super) value_type: ValueType,
    pub(super) source: ValueSource,
    pub(super) is_read_only: bool,
}

impl From<DescribedSetting> for Setting {
    fn from(DescribedSetting { name, value, value_type, source, is_read_only }: DescribedSetting) -> Setting {
        Setting { name, value: Some(value), value_type, source, is_read_only }
    }
}

/// Returns the settings that Kafka calls the defaults of all brokers.
pub(super) fn broker_defaults(config: &KafkaConfig) -> Vec<Setting> {
    let retention_ms = config.default_retention_ms().map_or_else(|| "-1".to_owned(), |ms| ms.to_string());
    vec![Setting { source: ValueSource::ClusterDefault, ..fixed("log.retention.ms", retention_ms, Long) }]
}

/// Returns a broker's settings. Its ID and rack are those in Metadata, and the others are this node's.
pub(super) fn of_broker(broker: &Broker, config: &KafkaConfig, replication_factor: u32) -> Vec<Setting> {
    let partitions = if config.default_partitions == 0 { PARTITIONS_DEFAULT } else { config.default_partitions };
    let majority = majority(replication_factor);
    let mechanisms = MECHANISMS.map(|(name, _)| name);
    let rack_source = if broker.rack.is_some() { ValueSource::StaticBroker } else { ValueSource::Default };
    let mut settings = vec![
        fixed("broker.id", broker.id, Int),
        fixed("node.id", broker.id, Int),
        Setting { value: broker.rack.clone(), source: rack_source, ..fixed("broker.rack", "", ValueType::String) },
        // Topics.
        fixed("auto.create.topics.enable", config.auto_create_topics, Boolean),
        fixed("delete.topic.enable", true, Boolean),
        fixed("num.partitions", partitions, Int),
        fixed("default.replication.factor", replication_factor, Int),
        fixed("min.insync.replicas", majority, Int),
        fixed("unclean.leader.election.enable", false, Boolean),
        fixed("compression.type", "producer", ValueType::String),
        fixed("log.cleanup.policy", "delete", List),
        fixed("log.message.timestamp.type", "CreateTime", ValueType::String),
        fixed("log.retention.bytes", -1, Long),
        fixed("message.max.bytes", EVENT_BYTES_DEFAULT, Int),
        // Connections.
        fixed("socket.request.max.bytes", config.request_bytes_max.as_u64(), Int),
        fixed("fetch.max.bytes", config.fetch_bytes_max.as_u64(), Int),
        fixed("connections.max.idle.ms", config.idle_timeout.as_millis(), Long),
        fixed("max.connections", config.connections_max, Int),
        fixed("sasl.enabled.mechanisms", mechanisms.join(","), List),
        // Groups.
        fixed("group.min.session.timeout.ms", group::SESSION_TIMEOUTS_MS.start(), Int),
        fixed("group.max.session.timeout.ms", group::SESSION_TIMEOUTS_MS.end(), Int),
        fixed("group.max.size", group::MEMBERS_MAX, Int),
        fixed("group.consumer.session.timeout.ms", group::CONSUMER_SESSION_TIMEOUT_MS, Int),
        fixed("group.consumer.heartbeat.interval.ms", group::HEARTBEAT_INTERVAL_MS, Int),
        fixed("group.consumer.max.size", group::MEMBERS_MAX, Int),
        fixed("offset.metadata.max.bytes", group::OFFSET_METADATA_BYTES_MAX, Int),
        fixed("offsets.retention.minutes", group::OFFSETS_RETENTION_MS / MINUTE_MS, Int),
        // Transactions.
        fixed("transaction.max.timeout.ms", int_ms(config.transaction_timeout_max), Int),
        fixed("transactional.id.expiration.ms", transaction::IDLE_RETENTION_MS, Int),
        fixed("transaction.state.log.min.isr", majority, Int),
        // Tools compare these with the number of brokers. The state of groups and transactions is replicated like any topic.
        fixed("offsets.topic.replication.factor", replication_factor, ValueType::Short),
        fixed("transaction.state.log.replication.factor", replication_factor, ValueType::Short),
    ];
    settings.extend(broker_defaults(config));
    settings
}

/// Returns the settings of a group, which are the same for all groups. As in Kafka, the group need not exist.
pub(super) fn of_group() -> Vec<Setting> {
    let settings = [
        fixed("consumer.session.timeout.ms", group::CONSUMER_SESSION_TIMEOUT_MS, Int),
        fixed("consumer.heartbeat.interval.ms", group::HEARTBEAT_INTERVAL_MS, Int),
    ];
    settings.map(|setting| Setting { source: ValueSource::Default, ..setting }).into()
}

/// Returns the number of replicas that have an acknowledged record.
pub(super) fn majority(replication_factor: u32) -> u32 {
    replication_factor / 2 + 1
}

fn fixed(name: &str, value: impl std::fmt::Display, value_type: ValueType) -> Setting {
    let value = Some(value.to_string());
    Setting { name: name.to_owned(), value, value_type, source: ValueSource::StaticBroker, is_read_only: true }
}

fn int_ms(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}
