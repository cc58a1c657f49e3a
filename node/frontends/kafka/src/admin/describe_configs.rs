//! The DescribeConfigs API, for topics and brokers.

use std::collections::BTreeSet;

use weft_cluster_registry::registry::limits::{EVENT_BYTES_DEFAULT, PARTITIONS_DEFAULT};
use weft_cluster_registry::registry::{State, names};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};

use super::rejection::{Rejection, check_topic_name};
use super::topic_config::{CLEANUP_POLICY, MAX_MESSAGE_BYTES, PARTITIONER, TopicConfig};
use super::{BROKER_RESOURCE, TOPIC_RESOURCE, distinct};
use crate::brokers::BrokerDirectory;
use crate::context::RequestContext;

// Kafka's codes for the origin of a value.
const SOURCE_TOPIC: i8 = 1;
const SOURCE_STATIC_BROKER: i8 = 4;
const SOURCE_DEFAULT: i8 = 5;

// Kafka's codes for the type of a value.
const TYPE_BOOLEAN: i8 = 1;
const TYPE_STRING: i8 = 2;
const TYPE_INT: i8 = 3;
const TYPE_LONG: i8 = 5;
const TYPE_LIST: i8 = 7;

type Setting = DescribeConfigsResourceResult;

/// Returns the settings of topics and brokers. Settings that Weft ignores are omitted, or have the value that describes Weft.
pub(crate) async fn describe_configs(
    context: &RequestContext,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let registry = context.frontend.backends.topics.store().newest().await;
    let view = context.view();
    let directory = BrokerDirectory::new(context, &view);
    let describer = ConfigDescriber {
        context,
        registry: &registry,
        replication_factor: directory.replication_factor(),
        broker_ids: directory.brokers().iter().map(|broker| broker.id.to_string()).collect(),
    };
    let resources = distinct(request.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let results = resources.into_iter().map(|it| describer.resource(it.resource, request.include_synonyms));
    DescribeConfigsResponse { throttle_time_ms: 0, results: results.collect() }
}

struct ConfigDescriber<'a> {
    context: &'a RequestContext,
    registry: &'a State,
    /// As the client sees it in Metadata.
    replication_factor: u32,
    broker_ids: BTreeSet<String>,
}

impl ConfigDescriber<'_> {
    fn resource(&self, resource: DescribeConfigsResource, include_synonyms: bool) -> DescribeConfigsResult {
        let DescribeConfigsResource { resource_type, resource_name, configuration_keys } = resource;
        let described = match resource_type {
            TOPIC_RESOURCE => self.topic(&resource_name),
            BROKER_RESOURCE => self.broker(&resource_name),
            _ => {
                let message = format!("resource type {resource_type} has no settings; use 2 (topic) or 4 (broker)");
                Err(Rejection::new(ErrorCode::INVALID_REQUEST, message))
            }
        };
        let mut configs = Vec::new();
        let (error_code, error_message) = Rejection::fields(described.map(|settings| configs = settings));

        // As in Kafka, an empty list of keys selects all settings.
        if let Some(keys) = configuration_keys.filter(|keys| !keys.is_empty()) {
            configs.retain(|setting| keys.contains(&setting.name));
        }
        if include_synonyms {
            for setting in &mut configs {
                let Setting { name, value, config_source: source, .. } = setting.clone();
                setting.synonyms.push(DescribeConfigsSynonym { name, value, source });
            }
        }
        DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs }
    }

    fn topic(&self, name: &str) -> Result<Vec<Setting>, Rejection> {
        let RequestContext { frontend, caller, namespace, .. } = self.context;
        check_topic_name(name)?;
        frontend.backends.topics.check_visible(caller, namespace, name)?;
        let topic = self.registry.topic(namespace, name).ok_or_else(|| Rejection::unknown_topic(namespace, name))?;

        let mut settings = Vec::new();
        for ((name, value), (_, default)) in
            TopicConfig::of(topic).values().into_iter().zip(TopicConfig::default().values())
        {
            let source = if value == default { SOURCE_DEFAULT } else { SOURCE_TOPIC };
            let value_type = match name {
                CLEANUP_POLICY => TYPE_LIST,
                MAX_MESSAGE_BYTES => TYPE_INT,
                PARTITIONER => TYPE_STRING,
                _ => TYPE_LONG,
            };
            // Tools that copy a topic to Kafka skip read-only settings. Kafka would reject this one.
            settings.push(Setting { read_only: name == PARTITIONER, ..setting(name, &value, value_type, source) });
        }
        let constants = [
            ("min.insync.replicas", &*self.majority(), TYPE_INT),
            ("compression.type", "producer", TYPE_STRING),
            ("message.timestamp.type", "CreateTime", TYPE_STRING),
            ("unclean.leader.election.enable", "false", TYPE_BOOLEAN),
            ("flush.messages", "1", TYPE_LONG),
        ]
        .map(|(name, value, value_type)| setting(name, value, value_type, SOURCE_DEFAULT));
        settings.extend(constants);
        Ok(settings)
    }

    /// Any node responds for any broker, with its own settings.
    fn broker(&self, name: &str) -> Result<Vec<Setting>, Rejection> {
        let RequestContext { frontend, caller, .. } = self.context;
        let known = frontend.backends.access.check_known(caller);
        known.map_err(|error| Rejection::new(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, error.message))?;
        if name.is_empty() {
            // The empty name selects the dynamic defaults of all brokers, and there are none.
            return Ok(Vec::new());
        }
        if !self.broker_ids.contains(name) {
            let message = format!("there is no broker {}; use an ID from the cluster's metadata", names::shown(name));
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
        }

        let config = &frontend.config;
        let partitions = if config.default_partitions == 0 { PARTITIONS_DEFAULT } else { config.default_partitions };
        let settings = [
            ("broker.id", name.to_owned(), TYPE_INT),
            ("node.id", name.to_owned(), TYPE_INT),
            ("auto.create.topics.enable", config.auto_create_topics.to_string(), TYPE_BOOLEAN),
            ("delete.topic.enable", true.to_string(), TYPE_BOOLEAN),
            ("num.partitions", partitions.to_string(), TYPE_INT),
            ("default.replication.factor", self.replication_factor.to_string(), TYPE_INT),
            ("min.insync.replicas", self.majority(), TYPE_INT),
            ("log.cleanup.policy", "delete".to_owned(), TYPE_LIST),
            ("log.retention.ms", "-1".to_owned(), TYPE_LONG),
            ("log.retention.bytes", "-1".to_owned(), TYPE_LONG),
            ("message.max.bytes", EVENT_BYTES_DEFAULT.to_string(), TYPE_INT),
            ("socket.request.max.bytes", config.request_bytes_max.as_u64().to_string(), TYPE_INT),
            ("fetch.max.bytes", config.fetch_bytes_max.as_u64().to_string(), TYPE_INT),
            ("connections.max.idle.ms", config.idle_timeout.as_millis().to_string(), TYPE_LONG),
        ];
        let fixed = |(name, value, value_type): (&str, String, i8)| Setting {
            read_only: true,
            ..setting(name, &value, value_type, SOURCE_STATIC_BROKER)
        };
        Ok(settings.map(fixed).into())
    }

    fn majority(&self) -> String {
        (self.replication_factor / 2 + 1).to_string()
    }
}

fn setting(name: &str, value: &str, config_type: i8, config_source: i8) -> Setting {
    Setting { name: name.to_owned(), value: Some(value.to_owned()), config_source, config_type, ..Setting::default() }
}
