//! The settings of brokers and groups.

use weft_kafka_wire::messages::describe_configs::DescribeConfigsResult;

use super::*;

async fn settings(context: &RequestContext, resource_type: i8, name: &str) -> DescribeConfigsResult {
    let resource = DescribeConfigsResource { resource_type, resource_name: name.into(), configuration_keys: None };
    let request = DescribeConfigsRequest { resources: vec![resource], ..DescribeConfigsRequest::default() };
    describe_configs(context, request).await.results.remove(0)
}

fn value<'a>(result: &'a DescribeConfigsResult, name: &str) -> Option<&'a str> {
    result.configs.iter().find(|setting| setting.name == name).expect("the setting is listed").value.as_deref()
}

#[tokio::test]
async fn a_broker_has_the_rack_of_its_metadata_and_the_limits_of_the_node() {
    let config = KafkaConfig { transaction_timeout_max: Duration::from_secs(120), ..KafkaConfig::default() };
    let server = TestServer::start(config.clone()).await;
    let context = context_of(&server, Caller::anonymous()).await;
    let broker = settings(&context, BROKER_RESOURCE, "1").await;
    assert_eq!(value(&broker, "broker.rack"), describe(&context, None, false).await.brokers[0].rack.as_deref());
    assert_eq!(value(&broker, "transaction.max.timeout.ms"), Some("120000"));
    assert_eq!(value(&broker, "offsets.retention.minutes"), Some("10080"));

    let other = crate::brokers::Broker { id: 2, host: "n2".into(), port: 9092, rack: Some("west".into()) };
    let other = cluster_settings::of_broker(&other, &config, 3);
    assert!(other.iter().any(|setting| setting.name == "broker.rack" && setting.value.as_deref() == Some("west")));
}

#[tokio::test]
async fn a_group_has_read_only_settings_for_callers_that_may_use_groups() {
    let server = TestServer::start(KafkaConfig::default()).await;
    let group = settings(&server.context(4), GROUP_RESOURCE, "billing").await;
    assert_eq!(value(&group, "consumer.session.timeout.ms"), Some("45000"));
    assert!(group.configs.iter().all(|setting| setting.read_only));
    assert_eq!(settings(&server.context(4), GROUP_RESOURCE, "").await.error_code, ErrorCode::INVALID_REQUEST);

    let guarded = TestServer::start_with_access_control(KafkaConfig::default()).await;
    let denied = settings(&guarded.context(4), GROUP_RESOURCE, "billing").await;
    assert_eq!((denied.error_code, denied.configs.len()), (ErrorCode::GROUP_AUTHORIZATION_FAILED, 0));
}
