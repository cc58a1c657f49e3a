//! Finds the selected topics, their partitions' leaders and their settings.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weft_cluster_base::filter::glob;
use weft_kafka_mapping::topic_config::{TopicConfig, ValueSource};
use weft_kafka_wire::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataResponse, MetadataResponsePartition};
use weft_kafka_wire::{ErrorCode, Uuid};

use crate::acls::KafkaAcl;
use crate::brokers::{BrokerPool, broker_address};
use crate::error::{SourceError, check};

const GROUPS_TOPIC: &str = "__consumer_offsets";
const TOPIC_RESOURCE: i8 = 2;
const TOPICS_PER_REQUEST: usize = 200;

/// The topics to copy, as names in which `*` matches any text. Kafka's internal topics are never copied.
#[derive(Clone, Debug, Default)]
pub struct TopicSelection {
    pub include: Vec<String>,
    pub exclude: Vec<String>,
}

impl TopicSelection {
    fn contains(&self, topic: &str) -> bool {
        let matches = |pattern: &String| glob::matches(pattern, topic);
        self.include.iter().any(matches) && !self.exclude.iter().any(matches)
    }

    /// Whether an ACL can apply to a selected topic. Exclusions are ignored for a prefix.
    pub fn overlaps(&self, acl: &KafkaAcl) -> bool {
        let Some(prefix) = acl.prefix() else { return acl.resource == "Topic" && self.contains(&acl.name) };
        let overlaps = |pattern: &String| match pattern.split_once('*') {
            Some((start, _)) => start.starts_with(prefix) || prefix.starts_with(start),
            None => pattern.starts_with(prefix),
        };
        acl.resource == "Topic" && self.include.iter().any(overlaps)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicPartition {
    pub(crate) topic: String,
    pub(crate) index: i32,
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "partition {} of topic {}", self.index, self.topic)
    }
}

pub(crate) struct KafkaTopic {
    /// Zero before Kafka 2.8.
    pub(crate) id: Uuid,
    pub(crate) partitions: i32,
}

/// The selected part of a cluster's metadata.
#[derive(Default)]
pub(crate) struct ClusterLayout {
    pub(crate) topics: BTreeMap<String, KafkaTopic>,
    /// Every broker's address, with the partitions that it leads and their leader epochs.
    pub(crate) leaders: BTreeMap<String, BTreeMap<TopicPartition, i32>>,
    /// The selected topics that cannot be read now, with the causes. The other fields omit them.
    pub(crate) unavailable: BTreeMap<String, String>,
}

impl ClusterLayout {
    /// `mirrored` are the topics that the standby has. They stay selected, so that a switch cannot leave one of them behind.
    pub(crate) fn new(
        metadata: MetadataResponse,
        selection: &TopicSelection,
        mirrored: &BTreeSet<String>,
    ) -> Result<ClusterLayout, SourceError> {
        let addresses: BTreeMap<i32, String> =
            metadata.brokers.iter().map(|it| (it.node_id, broker_address(&it.host, it.port))).collect();
        let mut layout = ClusterLayout::default();
        layout.leaders.extend(addresses.values().map(|address| (address.clone(), BTreeMap::new())));

        for topic in metadata.topics {
            let name = topic.name.unwrap_or_default();
            let is_selected = !topic.is_internal && (selection.contains(&name) || mirrored.contains(&name));
            // No broker lists the groups of a partition without a leader.
            if !is_selected && name != GROUPS_TOPIC {
                continue;
            }
            let leaders = match leaders_of(&name, topic.error_code, &topic.partitions, &addresses) {
                Err(SourceError::Unavailable(cause)) if is_selected => {
                    layout.unavailable.insert(name, cause);
                    continue;
                }
                leaders => leaders?,
            };
            if is_selected {
                for (address, id, leader_epoch) in leaders {
                    layout.leaders.entry(address.clone()).or_default().insert(id, leader_epoch);
                }
                layout
                    .topics
                    .insert(name, KafkaTopic { id: topic.topic_id, partitions: topic.partitions.len() as i32 });
            }
        }

        // Kafka hides the topics that the user may not describe.
        for pattern in &selection.include {
            if !layout
                .topics
                .keys()
                .chain(layout.unavailable.keys())
                .chain(mirrored)
                .any(|topic| glob::matches(pattern, topic))
            {
                return Err(SourceError::Blocked(format!(
                    "no Kafka topic matches {pattern:?}; check --topic, and the user's permissions"
                )));
            }
        }
        Ok(layout)
    }
}

/// Returns each partition of a topic with its leader's address and epoch.
fn leaders_of<'a>(
    topic: &str,
    error_code: ErrorCode,
    partitions: &[MetadataResponsePartition],
    addresses: &'a BTreeMap<i32, String>,
) -> Result<Vec<(&'a String, TopicPartition, i32)>, SourceError> {
    check(error_code, format_args!("topic {topic}"))?;
    let mut leaders = Vec::new();
    for partition in partitions {
        let id = TopicPartition { topic: topic.to_owned(), index: partition.partition_index };
        let Some(address) = addresses.get(&partition.leader_id) else {
            return Err(SourceError::Unavailable(format!("{id} has no leader in Kafka")));
        };
        leaders.push((address, id, partition.leader_epoch));
    }
    Ok(leaders)
}

/// Reads metadata from any broker, so that the bootstrap brokers can fail.
#[derive(Default)]
pub(crate) struct MetadataReader {
    /// The brokers of the last response, starting with the one that sent it.
    known: Vec<String>,
}

impl MetadataReader {
    pub(crate) async fn read(&mut self, pool: &BrokerPool) -> Result<MetadataResponse, SourceError> {
        let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        let mut failure = SourceError::Unavailable("Kafka lists no brokers".to_owned());
        let mut tried = BTreeSet::new();
        for address in [&self.known[..], pool.bootstrap()].concat() {
            if !tried.insert(address.clone()) {
                continue;
            }
            match pool.call(&address, 9..=12, &request).await {
                Ok(metadata) if metadata.brokers.is_empty() => {}
                Ok(metadata) => {
                    self.known = metadata.brokers.iter().map(|it| broker_address(&it.host, it.port)).collect();
                    self.known.sort_by_key(|known| *known != address);
                    return Ok(metadata);
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Prefers another broker. One that is cut off from the controller keeps returning stale metadata.
    pub(crate) fn rotate(&mut self) {
        if !self.known.is_empty() {
            self.known.rotate_left(1);
        }
    }
}

#[derive(Default)]
pub(crate) struct TopicSettings {
    pub(crate) config: TopicConfig,
    /// Kafka keeps older segments in remote storage, which Weft does not have.
    pub(crate) is_tiered: bool,
}

impl TopicSettings {
    fn adopt(&mut self, name: &str, value: &str, is_override: bool) {
        self.is_tiered |= name == "remote.storage.enable" && value.eq_ignore_ascii_case("true");
        self.config.adopt(name, value, is_override);
    }
}

/// Reads the topics' effective settings, which include the defaults of a broker that leads them.
pub(crate) async fn read_settings(
    pool: &BrokerPool,
    layout: &ClusterLayout,
) -> Result<BTreeMap<String, TopicSettings>, SourceError> {
    let mut settings = BTreeMap::new();
    for (address, led) in &layout.leaders {
        let resources = led.keys().filter(|partition| partition.index == 0).map(|partition| DescribeConfigsResource {
            resource_type: TOPIC_RESOURCE,
            resource_name: partition.topic.clone(),
            configuration_keys: None,
        });
        for chunk in Vec::from_iter(resources).chunks(TOPICS_PER_REQUEST) {
            let request = DescribeConfigsRequest { resources: chunk.to_vec(), ..Default::default() };
            for result in pool.call(address, 1..=4, &request).await?.results {
                check(result.error_code, format_args!("the settings of topic {}", result.resource_name))?;
                let mut config = TopicSettings::default();
                for setting in &result.configs {
                    let Some(value) = &setting.value else { continue };
                    config.adopt(&setting.name, value, setting.config_source == ValueSource::Topic as i8);
                }
                settings.insert(result.resource_name, config);
            }
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use weft_kafka_wire::messages::metadata::{MetadataResponseBroker, MetadataResponseTopic};

    use super::*;

    fn layout(leaders: &[(&str, i32)]) -> Result<ClusterLayout, SourceError> {
        let topics = leaders.iter().map(|&(name, leader_id)| MetadataResponseTopic {
            name: Some(name.to_owned()),
            is_internal: name == GROUPS_TOPIC,
            partitions: vec![MetadataResponsePartition { leader_id, ..Default::default() }],
            ..Default::default()
        });
        let brokers =
            vec![MetadataResponseBroker { node_id: 1, host: "kafka".into(), port: 9092, ..Default::default() }];
        let selection = TopicSelection { include: vec!["*".into()], ..TopicSelection::default() };
        let metadata = MetadataResponse { brokers, topics: topics.collect(), ..Default::default() };
        ClusterLayout::new(metadata, &selection, &BTreeSet::new())
    }

    #[test]
    fn a_topic_without_a_leader_does_not_hide_the_others() {
        let found = layout(&[("offline", -1), ("orders", 1)]).expect("one topic is available");
        assert_eq!(Vec::from_iter(found.topics.keys()), ["orders"]);
        assert_eq!(Vec::from_iter(found.unavailable.keys()), ["offline"]);
        assert_eq!(found.leaders["kafka:9092"].len(), 1);
        assert!(layout(&[(GROUPS_TOPIC, -1), ("orders", 1)]).is_err(), "some groups are unknown");
    }

    #[test]
    fn detects_tiered_storage() {
        for (value, is_tiered) in [("false", false), ("true", true), ("TRUE", true)] {
            let mut settings = TopicSettings::default();
            settings.adopt("remote.storage.enable", value, true);
            assert_eq!(settings.is_tiered, is_tiered);
        }
    }
}
