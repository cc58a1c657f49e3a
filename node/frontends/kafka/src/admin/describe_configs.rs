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
use super::topic_config::{DescribedSetting, TopicConfig, ValueSource, ValueType};
use super::{BROKER_RESOURCE, TOPIC_RESOURCE, distinct};
use crate::brokers::BrokerDirectory;
use crate::context::RequestContext;

/// Returns the settings of topics and brokers.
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
        let mut configs: Vec<DescribedSetting> = Vec::new();
        let (error_code, error_message) = Rejection::fields(described.map(|settings| configs = settings));

        // As in Kafka, an empty list of keys selects all settings.
        if let Some(keys) = configuration_keys.filter(|keys| !keys.is_empty()) {
            configs.retain(|setting| keys.contains(&setting.name));
        }
        let configs = configs.into_iter().map(|setting| entry(setting, include_synonyms)).collect();
        DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs }
    }

    fn topic(&self, name: &str) -> Result<Vec<DescribedSetting>, Rejection> {
        let RequestContext { frontend, caller, namespace, .. } = self.context;
        check_topic_name(name)?;
        frontend.backends.topics.check_visible(caller, namespace, name)?;
        let topic = self.registry.topic(namespace, name).ok_or_else(|| Rejection::unknown_topic(namespace, name))?;
        Ok(TopicConfig::with_default(topic, frontend.config.default_retention_ms()).describe(self.majority()))
    }

    /// Any node responds for any broker, with its own settings.
    fn broker(&self, name: &str) -> Result<Vec<DescribedSetting>, Rejection> {
        let RequestContext { frontend, caller, .. } = self.context;
        let known = frontend.backends.access.check_known(caller);
        known.map_err(|error| Rejection::new(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, error.message))?;
        let retention_ms = frontend.config.default_retention_ms().map_or_else(|| "-1".to_owned(), |ms| ms.to_string());
        let retention = DescribedSetting {
            source: ValueSource::ClusterDefault,
            ..broker_setting(("log.retention.ms", retention_ms, ValueType::Long))
        };
        if name.is_empty() {
            // The empty name selects the defaults of all brokers.
            return Ok(vec![retention]);
        }
        if !self.broker_ids.contains(name) {
            let message = format!("there is no broker {}; use an ID from the cluster's metadata", names::shown(name));
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
        }

        let config = &frontend.config;
        let partitions = if config.default_partitions == 0 { PARTITIONS_DEFAULT } else { config.default_partitions };
        let settings = [
            ("broker.id", name.to_owned(), ValueType::Int),
            ("node.id", name.to_owned(), ValueType::Int),
            ("auto.create.topics.enable", config.auto_create_topics.to_string(), ValueType::Boolean),
            ("delete.topic.enable", true.to_string(), ValueType::Boolean),
            ("num.partitions", partitions.to_string(), ValueType::Int),
            ("default.replication.factor", self.replication_factor.to_string(), ValueType::Int),
            ("min.insync.replicas", self.majority().to_string(), ValueType::Int),
            ("log.cleanup.policy", "delete".to_owned(), ValueType::List),
            ("log.retention.bytes", "-1".to_owned(), ValueType::Long),
            ("message.max.bytes", EVENT_BYTES_DEFAULT.to_string(), ValueType::Int),
            ("socket.request.max.bytes", config.request_bytes_max.as_u64().to_string(), ValueType::Int),
            ("fetch.max.bytes", config.fetch_bytes_max.as_u64().to_string(), ValueType::Int),
            ("connections.max.idle.ms", config.idle_timeout.as_millis().to_string(), ValueType::Long),
        ];
        Ok(settings.into_iter().map(broker_setting).chain([retention]).collect())
    }

    fn majority(&self) -> u32 {
        self.replication_factor / 2 + 1
    }
}

fn broker_setting((name, value, value_type): (&str, String, ValueType)) -> DescribedSetting {
    DescribedSetting { name: name.to_owned(), value, value_type, source: ValueSource::StaticBroker, is_read_only: true }
}

fn entry(setting: DescribedSetting, include_synonyms: bool) -> DescribeConfigsResourceResult {
    let DescribedSetting { name, value, value_type, source, is_read_only } = setting;
    let synonym = || DescribeConfigsSynonym { name: name.clone(), value: Some(value.clone()), source: source as i8 };
    DescribeConfigsResourceResult {
        synonyms: Vec::from_iter(include_synonyms.then(synonym)),
        name,
        value: Some(value),
        read_only: is_read_only,
        config_source: source as i8,
        config_type: value_type as i8,
        ..DescribeConfigsResourceResult::default()
    }
}
