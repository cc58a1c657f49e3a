//! The limits of what clients send that are no keys of the configuration: errors name them, docs/errors.md lists them.

use weft_batch::{
    ATTRIBUTE_BYTES_MAX, BATCH_BYTES_MAX, BATCH_EVENTS_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
    KEY_BYTES_MAX,
};
use weft_cluster::delivery::ASIDE_EVENTS_MAX;
use weft_cluster::registry::limits::{DESCRIPTORS_BYTES_MAX, GROUPS_PER_TOPIC_MAX, SCHEMA_BYTES_MAX};
use weft_cluster::shard::{AWAITED_MAX, DELAYED_EVENTS_MAX, RESULT_BYTES_MAX};

use super::checks::{
    ACK_RANGES_MAX, FORM_FIELDS_BYTES_MAX, FORM_FILES_MAX, PUBLISH_EVENTS_MAX, REPLIES_BYTES_MAX, REQUEST_BYTES_MAX,
    SHARED_CONSUMERS_MAX, SUBSCRIPTION_RANGES_MAX, SUBSCRIPTIONS_MAX,
};

/// Name, value, and what it limits.
pub(super) const LIMITS: [(&str, u64, &str); 24] = [
    (
        "publish_events_max",
        PUBLISH_EVENTS_MAX as u64,
        "events in one `Publish`; larger frames of a publish stream are processed in pieces",
    ),
    (
        "ack_ranges_max",
        ACK_RANGES_MAX as u64,
        "ranges in one request; larger frames of a gRPC subscription are processed in pieces",
    ),
    (
        "subscription_ranges_max",
        SUBSCRIPTION_RANGES_MAX as u64,
        "ranges of a subscription's acks, nacks and extends that wait for owners; each of these counts 8 more",
    ),
    (
        "connection_subscriptions_max",
        SUBSCRIPTIONS_MAX as u64,
        "groups and topics that a connection of a Thrift client consumes from and observes",
    ),
    ("shared_consumers_max", SHARED_CONSUMERS_MAX as u64, "groups that the HTTP clients of a node consume from"),
    ("form_files_max", FORM_FILES_MAX as u64, "files of one form over HTTP"),
    ("form_fields_bytes_max", FORM_FIELDS_BYTES_MAX as u64, "bytes of its other fields"),
    ("replies_bytes_max", REPLIES_BYTES_MAX, "bytes of the replies to one request; 128 MiB over all of a node"),
    ("request_bytes_max", REQUEST_BYTES_MAX, "bytes of a request that holds no events"),
    ("groups_per_topic_max", GROUPS_PER_TOPIC_MAX as u64, "groups of a topic, and those that a publish names"),
    ("schema_bytes_max", SCHEMA_BYTES_MAX as u64, "bytes of a topic's schema"),
    (
        "descriptors_bytes_max",
        DESCRIPTORS_BYTES_MAX as u64,
        "bytes of the descriptors that a gRPC service is registered with",
    ),
    (
        "schema_steps_max",
        weft_schemas::STEPS_MIN,
        "steps of checking an event against a JSON Schema, and 64 more for each byte of its data",
    ),
    ("result_bytes_max", RESULT_BYTES_MAX as u64, "bytes of what a consumer says with an ack"),
    (
        "awaited_max",
        AWAITED_MAX as u64,
        "events of a shard whose publishers wait for groups (`HANDLED`), each counted once for every group",
    ),
    (
        "aside_events_max",
        ASIDE_EVENTS_MAX as u64,
        "events of a partition that a group has not finished while later ones go on; past it no error comes, but those wait",
    ),
    ("batch_bytes_max", BATCH_BYTES_MAX as u64, "bytes of a packed batch"),
    ("batch_events_max", BATCH_EVENTS_MAX as u64, "events of a packed batch"),
    ("key_bytes_max", KEY_BYTES_MAX as u64, "bytes of an event's key"),
    (
        "id_bytes_max",
        ATTRIBUTE_BYTES_MAX as u64,
        "bytes of an event's id; the same for source, type, subject and datacontenttype",
    ),
    ("headers_max", HEADERS_MAX as u64, "headers of an event"),
    ("header_name_bytes_max", HEADER_NAME_BYTES_MAX as u64, "bytes of the name of an event's header"),
    ("headers_bytes_max", HEADERS_BYTES_MAX as u64, "bytes of an event's headers together"),
    ("delayed_events_max", DELAYED_EVENTS_MAX as u64, "delayed events that wait for their time in one shard"),
];
