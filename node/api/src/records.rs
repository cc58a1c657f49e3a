//! Converts registry records to the topics and groups that clients see.

use weft_batch::{handler_name, is_webhook};
use weft_cluster_events::delivery::Config;
use weft_cluster_registry::registry::{dead_letter_topic, names};
use weft_common::address::redact_webhook;
use weft_proto::internal::v1::{GroupRecord, HandlerRecord, TopicRecord};
use weft_proto::v1::{Group, GroupSettings, Topic};

/// The method of the Thrift `Handler` service.
const THRIFT_HANDLER_METHOD: &str = "handle";

/// Returns a topic with its settings.
pub fn topic(record: &TopicRecord) -> Topic {
    Topic {
        id: record.id,
        name: record.name.clone(),
        namespace: record.namespace.clone(),
        partitions: record.partitions,
        event_bytes_max: record.event_bytes_max,
        pool: record.pool.clone(),
        created_ms: record.created_ms,
        dedup_window_ms: record.dedup_window_ms,
        retention: record.retention,
        partitioner: record.partitioner,
        earlier_partitions: record.earlier_partitions.clone(),
        event_bytes_peak: record.event_bytes_peak,
        restoring: record.is_restoring,
        mirror: record.mirror.as_ref().map(|mirror| mirror.name.clone()).unwrap_or_default(),
        kafka_settings: record.kafka_settings.clone(),
    }
}

/// Returns a group of `topic` with its effective settings, including defaults.
pub fn group(record: &GroupRecord, topic: &TopicRecord) -> Group {
    let explicit = record.settings.clone().unwrap_or_default();
    let settings = GroupSettings {
        dead_letter_topic: Some(dead_letter_topic(&topic.name, record)),
        filter: Some(explicit.filter().to_owned()),
        accept: Some(explicit.accept().to_owned()),
        max_concurrent: explicit.max_concurrent,
        rate_limit: explicit.rate_limit,
        rate_period_ms: explicit.rate_period_ms,
        fair_header: explicit.fair_header.clone(),
        keep_results_ms: explicit.keep_results_ms,
        ..Config::of(&explicit).settings()
    };
    let name_of = |handler: &HandlerRecord| handler_name(&redact_webhook(&handler.service), handler_method(handler));
    Group {
        id: record.id,
        name: record.name.clone(),
        topic: topic.name.clone(),
        start: i32::try_from(record.start).unwrap_or_default(),
        ack_deadline_ms: record.ack_deadline_ms,
        created_ms: record.created_ms,
        settings: Some(settings),
        handler: record.handler.as_ref().map(name_of).unwrap_or_default(),
        owner: record.owner.clone(),
        original_id: record.original_id,
    }
}

/// Returns the name that clients use for a handler's method.
pub fn handler_method(handler: &HandlerRecord) -> &str {
    fixed_handler_method(&handler.service).unwrap_or(&handler.method)
}

/// Returns the method name of a webhook or a Thrift handler, whose method cannot be chosen.
pub fn fixed_handler_method(service: &str) -> Option<&'static str> {
    if is_webhook(service) { Some("") } else { service.starts_with(names::THRIFT).then_some(THRIFT_HANDLER_METHOD) }
}
