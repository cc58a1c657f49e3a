//! Finds the selected topics, their partitions' leaders and their settings.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weft_cluster_base::filter::glob;
use weft_kafka_mapping::topic_config::{TopicConfig, ValueSource};
use weft_kafka_wire::Uuid;
use weft_kafka_wire::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataResponse};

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
            check(topic.error_code, format_args!("topic {name}"))?;
            for partition in &topic.partitions {
                let id = TopicPartition { topic: name.clone(), index: partition.partition_index };
                let Some(led) = addresses.get(&partition.leader_id).and_then(|it| layout.leaders.get_mut(it)) else {
                    return Err(SourceError::Unavailable(format!("{id} has no leader in Kafka")));
                };
                if is_selected {
                    led.insert(id, partition.leader_epoch);
                }
            }
            if is_selected {
                layout
                    .topics
                    .insert(name, KafkaTopic { id: topic.topic_id, partitions: topic.partitions.len() as i32 });
            }
        }

        // Kafka hides the topics that the user may not describe.
        for pattern in &selection.include {
            if !layout.topics.keys().chain(mirrored).any(|topic| glob::matches(pattern, topic)) {
                return Err(SourceError::Blocked(format!(
                    "no Kafka topic matches {pattern:?}; check --topic, and the user's permissions"
                )));
            }
        }
        Ok(layout)
    }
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

/// Reads the topics' effective settings, which include the defaults of a broker that leads them.
pub(crate) async fn read_settings(
    pool: &BrokerPool,
    layout: &ClusterLayout,
) -> Result<BTreeMap<String, TopicConfig>, SourceError> {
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
                let mut config = TopicConfig::default();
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
