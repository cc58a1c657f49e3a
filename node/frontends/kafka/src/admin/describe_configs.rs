//! The DescribeConfigs API, for topics, brokers and groups.

use weft_cluster_registry::registry::{State, names};
use weft_control::metadata::kafka_groups::KafkaGroupId;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};

use super::cluster_settings::{self, Setting};
use super::rejection::{Rejection, check_topic_name};
use super::topic_config::TopicConfig;
use super::{BROKER_RESOURCE, GROUP_RESOURCE, TOPIC_RESOURCE, distinct};
use crate::brokers::{Broker, BrokerDirectory};
use crate::context::RequestContext;
use crate::groups::errors::group_code;

/// Returns the settings of topics, brokers and groups.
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
        brokers: directory.brokers(),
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
    brokers: Vec<Broker>,
}

impl ConfigDescriber<'_> {
    fn resource(&self, resource: DescribeConfigsResource, include_synonyms: bool) -> DescribeConfigsResult {
        let DescribeConfigsResource { resource_type, resource_name, configuration_keys } = resource;
        let described = match resource_type {
            TOPIC_RESOURCE => self.topic(&resource_name),
            BROKER_RESOURCE => self.broker(&resource_name),
            GROUP_RESOURCE => self.group(&resource_name),
            _ => {
                let message =
                    format!("resource type {resource_type} has no settings; use 2 (topic), 4 (broker) or 32 (group)");
                Err(Rejection::new(ErrorCode::INVALID_REQUEST, message))
            }
        };
        let mut configs: Vec<Setting> = Vec::new();
        let (error_code, error_message) = Rejection::fields(described.map(|settings| configs = settings));

        // As in Kafka, an empty list of keys selects all settings.
        if let Some(keys) = configuration_keys.filter(|keys| !keys.is_empty()) {
            configs.retain(|setting| keys.contains(&setting.name));
        }
        let configs = configs.into_iter().map(|setting| entry(setting, include_synonyms)).collect();
        DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs }
    }

    fn topic(&self, name: &str) -> Result<Vec<Setting>, Rejection> {
        let RequestContext { frontend, caller, namespace, .. } = self.context;
        check_topic_name(name)?;
        frontend.backends.topics.check_visible(caller, namespace, name)?;
        let topic = self.registry.topic(namespace, name).ok_or_else(|| Rejection::unknown_topic(namespace, name))?;
        let config = TopicConfig::with_default(topic, frontend.config.default_retention_ms());
        Ok(config
            .describe(cluster_settings::majority(self.replication_factor))
            .into_iter()
            .map(Setting::from)
            .collect())
    }

    /// Any node responds for any broker.
    fn broker(&self, name: &str) -> Result<Vec<Setting>, Rejection> {
        let RequestContext { frontend, caller, .. } = self.context;
        let known = frontend.backends.access.check_known(caller);
        known.map_err(|error| Rejection::new(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, error.message))?;
        if name.is_empty() {
            return Ok(cluster_settings::broker_defaults(&frontend.config));
        }
        let Some(broker) = self.brokers.iter().find(|broker| broker.id.to_string() == name) else {
            let message = format!("there is no broker {}; use an ID from the cluster's metadata", names::shown(name));
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
        };
        Ok(cluster_settings::of_broker(broker, &frontend.config, self.replication_factor))
    }

    fn group(&self, name: &str) -> Result<Vec<Setting>, Rejection> {
        let RequestContext { frontend, caller, namespace, .. } = self.context;
        let group = KafkaGroupId::new(namespace, name)
            .map_err(|error| Rejection::new(ErrorCode::INVALID_REQUEST, error.message))?;
        let permitted = frontend.backends.groups.check_readable(caller, group);
        permitted.map_err(|error| Rejection::new(group_code(error.clone()), error.message))?;
        Ok(cluster_settings::of_group())
    }
}

fn entry(setting: Setting, include_synonyms: bool) -> DescribeConfigsResourceResult {
    let Setting { name, value, value_type, source, is_read_only } = setting;
    let synonym = || DescribeConfigsSynonym { name: name.clone(), value: value.clone(), source: source as i8 };
    DescribeConfigsResourceResult {
        synonyms: Vec::from_iter((include_synonyms && value.is_some()).then(synonym)),
        name,
        value,
        read_only: is_read_only,
        config_source: source as i8,
        config_type: value_type as i8,
        ..DescribeConfigsResourceResult::default()
    }
}
