//! The registry's limits and defaults. Every table that clients can grow has a limit.

pub use weft_cluster_base::FEATURE_LEVEL;

/// How long a command's outcome is kept for retries: one minute of log time, in milliseconds.
pub const ANSWERED_MS_MAX: i64 = 60_000;
/// Total size of the outcomes that are kept for retries: 4 MiB. The oldest are evicted first.
pub const ANSWERED_BYTES_MAX: usize = 4 << 20;
/// The encoded size of the registry from which it accepts only small records: 256 MiB. Every node holds all of it in memory.
pub const REGISTRY_BYTES_MAX: usize = 256 << 20;
/// The size of an instance, a schedule or a change to a service that is accepted even then: 1 KiB.
pub const SMALL_RECORD_BYTES: usize = 1 << 10;
/// The number of slots of a service that sets none.
pub const SLOTS_DEFAULT: u32 = 256;
/// The maximum number of slots of one service.
pub const SLOTS_MAX: u32 = 4_096;
/// The largest `catch_up_max` of a schedule.
pub const CATCH_UP_MAX: u32 = 1_000;
/// Topics of a cluster, over all namespaces.
pub const TOPICS_MAX: usize = 100_000;
/// Names of deleted topics that are remembered, so that a new topic of that name does not reuse their offsets. The oldest
/// is evicted.
pub const DELETED_TOPICS_MAX: usize = 10_000;
/// Partitions of one topic.
pub const PARTITIONS_MAX: u32 = 1_024;
/// Default number of partitions of a topic.
pub const PARTITIONS_DEFAULT: u32 = 8;
/// Partitions of a cluster, over all topics.
pub const PARTITIONS_TOTAL_MAX: u64 = 1_000_000;
/// The largest `event_bytes_max` of a topic: 8 MiB.
pub const EVENT_BYTES_MAX: u32 = 8 << 20;
/// Default `event_bytes_max` of a topic: 1 MiB.
pub const EVENT_BYTES_DEFAULT: u32 = 1 << 20;
/// Bytes of the names and values of a topic's Kafka settings: 4 KiB.
pub const KAFKA_SETTINGS_BYTES_MAX: usize = 4 << 10;
/// The lowest `event_bytes_max` of a topic that stores files: 64 KiB.
pub const FILE_EVENT_BYTES_MIN: u32 = 64 << 10;
/// The deduplication window of a topic that is created without one: two minutes, in milliseconds.
pub const DEDUP_WINDOW_MS_DEFAULT: u32 = 120_000;
/// The longest deduplication window of a topic: one day, in milliseconds.
pub const DEDUP_WINDOW_MS_MAX: u32 = 24 * 3_600_000;
/// Groups of one topic.
pub const GROUPS_PER_TOPIC_MAX: usize = 1_000;
/// Groups of a cluster, over all topics.
pub const GROUPS_MAX: usize = 200_000;
/// Groups of a cluster that have a handler.
pub const HANDLERS_MAX: usize = 10_000;
/// Bytes of a webhook's URL, or of the path of a handler on an HTTP service.
pub const WEBHOOK_BYTES_MAX: usize = 1_024;
/// Signing keys of one handler: the current one, and another during a rotation.
pub const SIGNING_KEYS_MAX: usize = 2;
/// Length of a signing key: the range that Standard Webhooks specifies.
pub const SIGNING_KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;
/// Named observers of one topic. The least recently seen is evicted.
pub const OBSERVERS_PER_TOPIC_MAX: usize = 100;
/// The shortest ack deadline of a group, in milliseconds.
pub const ACK_DEADLINE_MS_MIN: u32 = 10;
/// The longest ack deadline of a group: one hour, in milliseconds.
pub const ACK_DEADLINE_MS_MAX: u32 = 3_600_000;
/// The largest `max_deliveries` of a group.
pub const DELIVERIES_MAX: u32 = 10_000;
/// The longest wait between two deliveries of an event: one day, in milliseconds.
pub const BACKOFF_MS_MAX: u32 = 24 * 3_600_000;
/// The largest `backoff_factor` of a group.
pub const BACKOFF_FACTOR_MAX: u32 = 10;
/// The largest `max_in_flight` of a group, in events per partition.
pub const IN_FLIGHT_MAX: u32 = 10_000;
/// The largest `max_concurrent` and `rate_limit` of a group.
pub const GROUP_LIMIT_MAX: u32 = 1_000_000;
/// The shortest period of a group's rate limit: one second, in milliseconds.
pub const RATE_PERIOD_MS_MIN: u32 = 1_000;
/// The longest period of a group's rate limit: one day, in milliseconds.
pub const RATE_PERIOD_MS_MAX: u32 = 24 * 3_600_000;
/// Bytes of the name of a group's `fair_header`.
pub const FAIR_HEADER_BYTES_MAX: usize = 256;
/// Bytes of the media types that a group accepts.
pub const ACCEPT_BYTES_MAX: usize = 256;
/// Schedules of a cluster, over all namespaces.
pub const SCHEDULES_MAX: usize = 10_000;
/// Bytes of the event that a schedule publishes, encoded: 64 KiB.
pub const SCHEDULE_EVENT_BYTES_MAX: usize = 64 << 10;
/// Bytes of a cron expression, or of a time zone's name.
pub const CRON_BYTES_MAX: usize = 255;
/// Encoded size of a topic's schema: 128 KiB.
pub const SCHEMA_BYTES_MAX: usize = 128 << 10;
/// Versions that are kept of a topic's schema. The oldest are deleted first.
pub const SCHEMA_VERSIONS_MAX: usize = 10;
/// Bytes of the schemas of a cluster, with all versions: 32 MiB.
pub const SCHEMAS_BYTES_MAX: usize = 32 << 20;
/// Bytes of the descriptors that a service is registered with: 128 KiB.
pub const DESCRIPTORS_BYTES_MAX: usize = 128 << 10;
/// Bytes of the descriptors of all services: 32 MiB.
pub const DESCRIPTORS_TOTAL_BYTES_MAX: usize = 32 << 20;
/// Bytes of the policies of all services: 16 MiB.
pub const POLICIES_TOTAL_BYTES_MAX: usize = 16 << 20;
/// Roles of a cluster.
pub const ROLES_MAX: usize = 1_000;
/// Patterns of one role.
pub const PATTERNS_MAX: usize = 100;
/// Grants of a cluster, over all grantees.
pub const GRANTS_MAX: usize = 10_000;
/// Tokens of a cluster.
pub const TOKENS_MAX: usize = 10_000;
/// Namespaces that have a quota.
pub const QUOTAS_MAX: usize = 1_000;
/// Users of a cluster. The IDs of as many deleted users are remembered.
pub const USERS_MAX: usize = 10_000;
/// Users that one request restores.
pub const RESTORED_USERS_MAX: usize = 1_000;
/// Iterations of a SCRAM credential: the range that Kafka accepts.
pub const SCRAM_ITERATIONS: std::ops::RangeInclusive<u32> = 4_096..=16_384;
/// Length of a SCRAM credential's salt.
pub const SCRAM_SALT_BYTES_MAX: usize = 128;
/// Groups of a token.
pub const TOKEN_GROUPS_MAX: usize = 32;
/// Characters of a principal's name, or of a group's.
pub const PRINCIPAL_CHARS_MAX: usize = 255;
/// Named producers of a cluster. Unnamed ones get an ID but are not stored.
pub const PRODUCERS_MAX: usize = 1_000_000;
/// Services of a cluster, over all namespaces.
pub const SERVICES_MAX: usize = 10_000;
/// gRPC service names of one service.
pub const GRPC_SERVICES_MAX: usize = 100;
/// Entries in a service's list of idempotent methods.
pub const IDEMPOTENT_METHODS_MAX: usize = 1_000;
/// Maximum number of methods of a Thrift service that are configured as oneway.
pub const ONEWAY_METHODS_MAX: usize = 256;
/// Methods of a Thrift service whose calls have their key in an argument.
pub const CALL_KEYS_MAX: usize = 1_000;
/// Nesting depth of the Thrift field that holds a call's key.
pub const KEY_DEPTH_MAX: usize = 8;
/// Slots of all owned services of a cluster.
pub const SLOTS_TOTAL_MAX: u32 = 131_072;
/// Instances of one service.
pub const INSTANCES_PER_SERVICE_MAX: usize = 10_000;
/// Instances of a cluster.
pub const INSTANCES_MAX: usize = 100_000;
/// Entries in an instance's metadata.
pub const INSTANCE_METADATA_MAX: usize = 64;
/// Bytes of an instance's metadata, names and values together: 16 KiB.
pub const INSTANCE_METADATA_BYTES_MAX: usize = 16 << 10;
/// Bytes of the certificates that an instance's registration may carry: 64 KiB.
pub const INSTANCE_CA_BYTES_MAX: usize = 64 << 10;
/// The maximum number of Kubernetes pods whose agents are announced.
pub const POD_AGENTS_MAX: usize = 50_000;
/// The maximum size of the CA that a pod's agent announces.
pub const POD_AGENT_CA_BYTES_MAX: usize = 1 << 10;
/// The maximum number of open and closed ports that a pod's agent announces.
pub const POD_AGENT_PORTS_MAX: usize = 256;
/// The maximum number of listening ports that a pod's agent announces.
pub const POD_LISTENING_PORTS_MAX: usize = 64;
/// Characters of a service's name or of a gRPC service name.
pub const SERVICE_CHARS_MAX: usize = 255;
/// The shortest lease of an instance, in milliseconds.
pub const LEASE_MS_MIN: u32 = 1_000;
/// The longest lease of an instance: one hour, in milliseconds.
pub const LEASE_MS_MAX: u32 = 3_600_000;
/// The shortest time between two health checks, in milliseconds.
pub const CHECK_MS_MIN: u32 = 100;
/// The longest time between two health checks: one hour, in milliseconds.
pub const CHECK_MS_MAX: u32 = 3_600_000;
/// Default time between two health checks: 2 s, in milliseconds.
pub const CHECK_MS_DEFAULT: u32 = 2_000;
/// Default timeout of a health check: 1 s, in milliseconds.
pub const CHECK_TIMEOUT_MS_DEFAULT: u32 = 1_000;
/// Default number of consecutive failed checks that make an instance unhealthy.
pub const UNHEALTHY_AFTER_DEFAULT: u32 = 2;
/// Default number of consecutive passed checks that make an instance healthy again.
pub const HEALTHY_AFTER_DEFAULT: u32 = 1;
/// The largest `unhealthy_after` and `healthy_after`.
pub const CHECKS_IN_A_ROW_MAX: u32 = 100;
/// Nodes of a cluster.
pub const NODES_MAX: usize = 1_000;
/// Superseded node IDs that are remembered. The oldest are evicted first.
pub const SUPERSEDED_MAX: usize = 1_000;
/// Shards of a cluster.
pub const SHARDS_MAX: u32 = 4_096;
/// The number of shard replicas up to which a node is known to stay healthy.
pub const REPLICAS_PER_NODE_MAX: u32 = 1_024;
/// Replicas of one shard.
pub const REPLICATION_MAX: u32 = 7;
/// Voters in the registry's Raft group.
pub const REGISTRY_VOTERS_MAX: usize = 7;
/// Characters of the name of a namespace, group, node or producer, and of a topic below feature level 3.
pub const NAME_CHARS_MAX: usize = 128;
/// Characters of a topic's name, as in Kafka.
pub const TOPIC_NAME_CHARS_MAX: usize = 249;
/// Bytes of an address, zone or version in a node's record.
pub const NODE_TEXT_BYTES_MAX: usize = 255;
/// Bytes of the reason why an instance is unhealthy. Longer reasons are truncated.
pub const REASON_BYTES_MAX: usize = 512;
/// Default weight of a node or an instance.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The largest weight of a node or an instance.
pub const WEIGHT_MAX: u32 = 10_000;
/// The namespace that an empty one stands for.
pub const NAMESPACE_DEFAULT: &str = "default";
/// The only pool of shards.
pub const POOL_DEFAULT: &str = "default";

/// Maximum body size of a call with an idempotency key or of a queued call, and of its response.
pub const CALL_BYTES_MAX: usize = 1 << 20;
/// The memory for the requests of keyed calls that a node reads or makes at a time.
pub const CALL_REQUESTS_BYTES_MAX: u64 = 64 << 20;
/// The memory for responses that are not stored yet. A response that does not fit is lost, so this limit is the higher one.
pub const CALL_RESPONSES_BYTES_MAX: u64 = 256 << 20;
/// Maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_CHARS_MAX: usize = 255;
/// The longest idempotency window, and the longest wait of a queued call: 30 days.
pub const IDEMPOTENCY_WINDOW_MS_MAX: u32 = 30 * 24 * 3_600_000;
/// The time to live of queued calls that a new idempotency window gets: 7 days.
pub const QUEUE_TTL_MS_DEFAULT: u32 = 7 * 24 * 3_600_000;
/// The default number of idempotency keys that one service keeps.
pub const IDEMPOTENCY_KEYS_DEFAULT: u32 = 2_000_000;
/// Maximum number of headers that identify the caller of a durable call.
pub const CALLER_HEADERS_MAX: usize = 8;
/// How long a node's claim on an idempotency key lasts unless the node renews it.
pub const CALL_CLAIM_LEASE_MS: u32 = 10_000;
