//! The fixed limits on client requests, from which `docs/reference/limits.md` is generated.

use weft_batch::{
    ATTRIBUTE_BYTES_MAX, BATCH_BYTES_MAX, BATCH_EVENTS_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
    KEY_BYTES_MAX, RAW_HEADERS_MAX,
};
use weft_cluster_events::delivery::ASIDE_EVENTS_MAX;
use weft_cluster_events::outputs::{ACK_OUTPUT_BYTES_MAX, ACK_OUTPUTS_MAX, FRAME_OUTPUTS_MAX};
use weft_cluster_events::shard::{
    AWAITED_MAX, DELAYED_EVENTS_MAX, PRODUCERS_PER_PARTITION_MAX, REDRIVE_BYTES_MAX, RESULT_BYTES_MAX, SEEN_IDS_MAX,
};
use weft_cluster_registry::registry::limits::SLOTS_MAX;
use weft_cluster_registry::registry::limits::{
    self as registry, DESCRIPTORS_BYTES_MAX, GROUPS_PER_TOPIC_MAX, SCHEMA_BYTES_MAX,
};
use weft_cluster_routing::ownership::KEY_QUEUE_MAX;

use super::checks::{
    ACK_RANGES_MAX, CLAIMED_EVENTS_MAX, FORM_FIELDS_BYTES_MAX, FORM_FILES_MAX, JSON_VALUES_MAX, PUBLISH_EVENTS_MAX,
    REPLIES_BYTES_MAX, REQUEST_BYTES_MAX, SHARED_CONSUMERS_MAX, SUBSCRIPTION_RANGES_MAX, SUBSCRIPTIONS_MAX,
};

/// The name, value and subject of each limit that errors name.
pub(super) const LIMITS: &[(&str, u64, &str)] = &[
    (
        "publish_events_max",
        PUBLISH_EVENTS_MAX as u64,
        "Events in one `Publish` request. Larger frames of a publish stream are processed in pieces",
    ),
    (
        "ack_ranges_max",
        ACK_RANGES_MAX as u64,
        "Offset ranges in one request. Larger frames of a gRPC subscription are processed in pieces",
    ),
    (
        "subscription_ranges_max",
        SUBSCRIPTION_RANGES_MAX as u64,
        "Ranges in a subscription's pending acks, nacks and extensions. Each such request counts as 8 more",
    ),
    ("claimed_events_max", CLAIMED_EVENTS_MAX as u64, "Deliveries that a consumer claims when it opens a stream"),
    (
        "connection_subscriptions_max",
        SUBSCRIPTIONS_MAX as u64,
        "Groups consumed and topics observed on one Thrift connection",
    ),
    (
        "shared_consumers_max",
        SHARED_CONSUMERS_MAX as u64,
        "Consumer groups that the HTTP clients of one node consume from",
    ),
    ("form_files_max", FORM_FILES_MAX as u64, "Files in one HTTP form"),
    ("form_fields_bytes_max", FORM_FIELDS_BYTES_MAX as u64, "All other fields of one HTTP form"),
    (
        "replies_bytes_max",
        REPLIES_BYTES_MAX,
        "All replies to one request. The limit for all requests on a node is 128 MiB",
    ),
    ("request_bytes_max", REQUEST_BYTES_MAX, "A request that contains no events"),
    (
        "groups_per_topic_max",
        GROUPS_PER_TOPIC_MAX as u64,
        "Consumer groups of a topic, and groups named in one publish",
    ),
    ("schema_bytes_max", SCHEMA_BYTES_MAX as u64, "A topic's schema"),
    ("descriptors_bytes_max", DESCRIPTORS_BYTES_MAX as u64, "The descriptors registered for a gRPC service"),
    (
        "policies_max",
        weft_cluster_registry::policy::POLICIES_MAX as u64,
        "Policies of a service: one per method or path",
    ),
    ("policies_bytes_max", weft_cluster_registry::registry::POLICIES_BYTES_MAX as u64, "All policies of a service"),
    (
        "subsets_max",
        weft_cluster_registry::registry::SUBSETS_MAX as u64,
        "Distinct subsets in the policies of a service",
    ),
    (
        "schema_steps_max",
        weft_schemas::STEPS_MIN,
        "Steps to validate an event against a JSON Schema, plus 64 per byte of data",
    ),
    ("schema_patterns_bytes_max", weft_schemas::PATTERNS_BYTES_MAX as u64, "The compiled patterns of a JSON Schema"),
    (
        "schema_alternatives_max",
        weft_schemas::ALTERNATIVES_MAX,
        "Alternatives multiplied by their size, when two versions of a JSON Schema are compared",
    ),
    (
        "schema_comparison_steps_max",
        weft_schemas::COMPARISON_STEPS_MAX as u64,
        "Types and fields visited when two versions of a protobuf or Thrift schema are compared",
    ),
    ("schema_name_bytes_max", weft_schemas::NAME_BYTES_MAX as u64, "A full name in a protobuf schema"),
    ("json_values_max", JSON_VALUES_MAX as u64, "Values in a request to the JSON API"),
    ("result_bytes_max", RESULT_BYTES_MAX as u64, "The result that a consumer attaches to an ack"),
    ("awaited_max", AWAITED_MAX as u64, "Events per shard whose publishers wait for `HANDLED`, counted once per group"),
    (
        "aside_events_max",
        ASIDE_EVENTS_MAX as u64,
        "Unfinished events per partition that a group has moved past. At the limit, later events wait without an error",
    ),
    ("batch_bytes_max", BATCH_BYTES_MAX as u64, "A packed batch"),
    ("batch_events_max", BATCH_EVENTS_MAX as u64, "Events in a packed batch"),
    ("sequenced_batches_max", weft_cluster_events::shard::FRAME_BATCHES_MAX as u64, "Batches in a `batches` frame"),
    ("sequenced_events_max", weft_cluster_events::shard::SPAN_EVENTS_MAX as u64, "Events in an `EventBatch`"),
    ("sequenced_bytes_max", weft_cluster_events::shard::SPAN_BYTES_MAX as u64, "An `EventBatch` of several events"),
    ("key_bytes_max", KEY_BYTES_MAX as u64, "A key in an HTTP header. Otherwise only the event's size limits its key"),
    (
        "id_bytes_max",
        ATTRIBUTE_BYTES_MAX as u64,
        "Each of an event's `id`, `source`, `type`, `subject` and `datacontenttype`",
    ),
    ("ack_outputs_max", ACK_OUTPUTS_MAX as u64, "Outputs of one ack"),
    ("frame_outputs_max", FRAME_OUTPUTS_MAX as u64, "Outputs of all acks in one frame or request"),
    ("ack_output_bytes_max", ACK_OUTPUT_BYTES_MAX as u64, "The outputs and results in one frame or request"),
    ("restore_batches_max", weft_batch::RESTORE_BATCHES_MAX as u64, "Batches in one request of a restore"),
    ("redrive_bytes_max", REDRIVE_BYTES_MAX as u64, "Retried dead-letter copies that await delivery in one shard"),
    ("key_queue_max", KEY_QUEUE_MAX as u64, "Calls waiting for one key of a serial service"),
    (
        "durable_call_bytes_max",
        registry::CALL_BYTES_MAX as u64,
        "The request or response body of a keyed or queued call",
    ),
    (
        "durable_requests_bytes_max",
        registry::CALL_REQUESTS_BYTES_MAX,
        "The requests of a node's keyed calls, plus 8 KiB each",
    ),
    ("durable_responses_bytes_max", registry::CALL_RESPONSES_BYTES_MAX, "The responses that a node has not stored yet"),
    ("headers_max", HEADERS_MAX as u64, "Entries in an event's `headers`"),
    ("header_name_bytes_max", HEADER_NAME_BYTES_MAX as u64, "A name in an event's `headers`"),
    ("headers_bytes_max", HEADERS_BYTES_MAX as u64, "All names and values in an event's `headers`"),
    ("raw_headers_max", RAW_HEADERS_MAX as u64, "Entries in an event's `raw_headers`"),
    ("delayed_events_max", DELAYED_EVENTS_MAX as u64, "Pending delayed events per shard"),
    ("dedup_ids_max", SEEN_IDS_MAX as u64, "Event IDs within their deduplication window, per shard"),
];

/// The subject and value of each limit on the contents of a cluster.
pub(super) const CLUSTER_LIMITS: &[(&str, u64)] = &[
    ("Nodes", registry::NODES_MAX as u64),
    ("Shards", registry::SHARDS_MAX as u64),
    ("Replicas of a shard", registry::REPLICATION_MAX as u64),
    ("Topics", registry::TOPICS_MAX as u64),
    ("Names of deleted topics whose offsets are not reused", registry::DELETED_TOPICS_MAX as u64),
    ("Partitions of a topic", registry::PARTITIONS_MAX as u64),
    ("Partitions of all topics", registry::PARTITIONS_TOTAL_MAX),
    ("Bytes of Kafka settings of a topic", registry::KAFKA_SETTINGS_BYTES_MAX as u64),
    ("Consumer groups", registry::GROUPS_MAX as u64),
    ("Handlers", registry::HANDLERS_MAX as u64),
    ("Schedules", registry::SCHEDULES_MAX as u64),
    ("Services", registry::SERVICES_MAX as u64),
    ("Slots of an owned service", SLOTS_MAX as u64),
    ("Slots of all owned services", registry::SLOTS_TOTAL_MAX as u64),
    ("Instances", registry::INSTANCES_MAX as u64),
    ("Instances of a service", registry::INSTANCES_PER_SERVICE_MAX as u64),
    ("Kubernetes pods with agents", registry::POD_AGENTS_MAX as u64),
    ("gRPC service names of a service", registry::GRPC_SERVICES_MAX as u64),
    ("Metadata entries of an instance", registry::INSTANCE_METADATA_MAX as u64),
    ("Bytes of metadata of an instance", registry::INSTANCE_METADATA_BYTES_MAX as u64),
    ("Bytes of all schemas", registry::SCHEMAS_BYTES_MAX as u64),
    ("Roles", registry::ROLES_MAX as u64),
    ("Tokens", registry::TOKENS_MAX as u64),
    ("Users", registry::USERS_MAX as u64),
    (
        "Bytes of the registry. From its next checkpoint on, instances, schedules and service settings over 1 KiB are rejected",
        registry::REGISTRY_BYTES_MAX as u64,
    ),
    ("Producer sessions of a partition. The least recently used one is evicted", PRODUCERS_PER_PARTITION_MAX as u64),
];
