//! The settings of a topic that is copied from a Kafka cluster.

use weft_proto::v1::Topic;

use super::TopicConfig;
use super::definitions::{
    self, CLEANUP_POLICY, DELETE_RETENTION_MS, MAX_COMPACTION_LAG_MS, MAX_MESSAGE_BYTES, MIN_COMPACTION_LAG_MS,
    PARTITIONER, RETENTION_BYTES, RETENTION_MS, TIMESTAMP_TYPE,
};

/// The settings that change a topic's behaviour in Weft, so that the broker's defaults matter.
const INHERITED: [&str; 9] = [
    CLEANUP_POLICY,
    RETENTION_MS,
    RETENTION_BYTES,
    DELETE_RETENTION_MS,
    MIN_COMPACTION_LAG_MS,
    MAX_COMPACTION_LAG_MS,
    MAX_MESSAGE_BYTES,
    TIMESTAMP_TYPE,
    "compression.type",
];

impl TopicConfig {
    /// Takes over a setting that Kafka reports, unless Weft would reject it. `is_override` is false for a broker's default.
    pub fn adopt(&mut self, name: &str, value: &str, is_override: bool) {
        let Some(definition) = definitions::find(name) else { return };
        let is_needed = is_override || (INHERITED.contains(&name) && definition.default != Some(value));
        // Throttles name Kafka's brokers, and can exceed the size limit of the settings.
        if is_needed
            && !name.ends_with(".throttled.replicas")
            && let Ok(value) = definition.normalize(value, 1)
        {
            self.overrides.insert(name.to_owned(), value);
        }
    }

    /// Returns a topic with these settings, without a name or partitions.
    pub fn to_topic(&self) -> Topic {
        let mut kafka_settings = self.overrides.clone();
        kafka_settings.remove(PARTITIONER);
        Topic {
            event_bytes_max: self.event_bytes_max(),
            retention: weft_cluster_base::retention::changed(None, Some(self.retention())),
            partitioner: self.partitioner().into(),
            kafka_settings,
            ..Topic::default()
        }
    }

    /// Returns the shortest time for which Kafka keeps a tombstone, if the topic is compacted.
    pub fn tombstone_lifetime_ms(&self) -> Option<i64> {
        self.has_policy("compact").then(|| self.integer(DELETE_RETENTION_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adopts_overrides_and_the_defaults_that_have_an_effect() {
        let mut config = TopicConfig::default();
        for (name, value, is_override) in [
            (RETENTION_MS, "604800000", false),
            (RETENTION_BYTES, "-1", false),
            ("segment.bytes", "1000000", false),
            ("segment.ms", "5000", true),
            ("remote.storage.enable", "true", true),
            ("vendor.tier", "hot", true),
            ("leader.replication.throttled.replicas", "0:1", true),
        ] {
            config.adopt(name, value, is_override);
        }
        assert_eq!(Vec::from_iter(config.to_topic().kafka_settings.keys()), [RETENTION_MS, "segment.ms"]);
        assert_eq!(config.to_topic().retention.unwrap_or_default().age_ms(), 604_800_000);

        config.adopt(CLEANUP_POLICY, "compact", true);
        assert_eq!(config.to_topic().retention.unwrap_or_default().age_ms(), 0);
        assert_eq!(config.tombstone_lifetime_ms(), Some(86_400_000));
    }
}
