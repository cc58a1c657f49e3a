//! The registry's limits: every table that the outside can grow has one.

/// The highest feature level that this binary knows; `registry::level` says what each has brought.
pub const FEATURE_LEVEL: u32 = 3;
/// How long the registry knows what a command did that may be asked again: one minute of log time, in milliseconds.
pub const ANSWERED_MS_MAX: i64 = 60_000;
/// Bytes of what it knows of such commands: 4 MiB. The oldest go first.
pub const ANSWERED_BYTES_MAX: usize = 4 << 20;
/// The number of slots of a service that sets none.
pub const SLOTS_DEFAULT: u32 = 256;
/// The maximum number of slots of one service.
pub const SLOTS_MAX: u32 = 4_096;
/// Missed ticks that are caught up with at most.
pub const CATCH_UP_MAX: u32 = 1_000;
/// Topics of a cluster, over all namespaces.
pub const TOPICS_MAX: usize = 100_000;
/// Partitions of one topic.
pub const PARTITIONS_MAX: u32 = 1_024;
/// Partitions of a topic whose creator names no number.
pub const PARTITIONS_DEFAULT: u32 = 8;
/// Partitions of a cluster, over all topics.
pub const PARTITIONS_TOTAL_MAX: u64 = 1_000_000;
/// The largest `event_bytes_max` of a topic: 8 MiB.
pub const EVENT_BYTES_MAX: u32 = 8 << 20;
/// The `event_bytes_max` of a topic whose creator names none: 1 MiB.
pub const EVENT_BYTES_DEFAULT: u32 = 1 << 20;
/// The longest time for which a topic may know the ids of its events: one day, in milliseconds.
pub const DEDUP_WINDOW_MS_MAX: u32 = 24 * 3_600_000;
/// Groups of one topic.
pub const GROUPS_PER_TOPIC_MAX: usize = 1_000;
/// Groups of a cluster, over all topics.
pub const GROUPS_MAX: usize = 200_000;
/// Groups of a cluster that have a handler.
pub const HANDLERS_MAX: usize = 10_000;
/// Bytes of a webhook's URL.
pub const WEBHOOK_BYTES_MAX: usize = 1_024;
/// Named observers of one topic; who was away longest is forgotten.
pub const OBSERVERS_PER_TOPIC_MAX: usize = 100;
/// The shortest ack deadline of a group, in milliseconds.
pub const ACK_DEADLINE_MS_MIN: u32 = 10;
/// The longest ack deadline of a group: one hour, in milliseconds.
pub const ACK_DEADLINE_MS_MAX: u32 = 3_600_000;
/// Deliveries after which a group parks an event, at most.
pub const DELIVERIES_MAX: u32 = 10_000;
/// The longest wait between two deliveries of an event: one day, in milliseconds.
pub const BACKOFF_MS_MAX: u32 = 24 * 3_600_000;
/// What each failure may multiply that wait by, at most.
pub const BACKOFF_FACTOR_MAX: u32 = 10;
/// Events of a partition that a group may limit its unacked ones to, at most.
pub const IN_FLIGHT_MAX: u32 = 10_000;
/// Bytes of the media types that a group accepts.
pub const ACCEPT_BYTES_MAX: usize = 256;
/// Schedules of a cluster, over all namespaces.
pub const SCHEDULES_MAX: usize = 10_000;
/// Bytes of the event that a schedule publishes, encoded: 64 KiB.
pub const SCHEDULE_EVENT_BYTES_MAX: usize = 64 << 10;
/// Bytes of a cron expression, or of a time zone's name.
pub const CRON_BYTES_MAX: usize = 255;
/// Bytes of a topic's schema, as it is in its message: 128 KiB.
pub const SCHEMA_BYTES_MAX: usize = 128 << 10;
/// Versions that are kept of a topic's schema; the oldest go first.
pub const SCHEMA_VERSIONS_MAX: usize = 10;
/// Bytes of the schemas of a cluster, with all versions: 32 MiB.
pub const SCHEMAS_BYTES_MAX: usize = 32 << 20;
/// Bytes of the descriptors that a service is registered with: 128 KiB.
pub const DESCRIPTORS_BYTES_MAX: usize = 128 << 10;
/// The same of all services of a cluster: 32 MiB.
pub const DESCRIPTORS_TOTAL_BYTES_MAX: usize = 32 << 20;
/// Roles of a cluster.
pub const ROLES_MAX: usize = 1_000;
/// Patterns of one role.
pub const PATTERNS_MAX: usize = 100;
/// Roles that are granted to somebody, over all of them.
pub const GRANTS_MAX: usize = 10_000;
/// Tokens of a cluster.
pub const TOKENS_MAX: usize = 10_000;
/// Namespaces that have a quota.
pub const QUOTAS_MAX: usize = 1_000;
/// Groups of a token.
pub const TOKEN_GROUPS_MAX: usize = 32;
/// Characters of a principal's name, or of a group's.
pub const PRINCIPAL_CHARS_MAX: usize = 255;
/// Named producers of a cluster. Unnamed ones take an id and no room.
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
/// Structs that are gone through to a key.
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
/// Time between two health checks of an instance that names none: 2 s, in milliseconds.
pub const CHECK_MS_DEFAULT: u32 = 2_000;
/// Time for one health check of an instance that names none: 1 s, in milliseconds.
pub const CHECK_TIMEOUT_MS_DEFAULT: u32 = 1_000;
/// Failed checks that make an instance unhealthy where its registration names no number.
pub const UNHEALTHY_AFTER_DEFAULT: u32 = 2;
/// Passed checks that make it healthy again where its registration names no number.
pub const HEALTHY_AFTER_DEFAULT: u32 = 1;
/// The largest of both.
pub const CHECKS_IN_A_ROW_MAX: u32 = 100;
/// Nodes of a cluster.
pub const NODES_MAX: usize = 1_000;
/// Superseded data folders that are remembered; the oldest are forgotten.
pub const SUPERSEDED_MAX: usize = 1_000;
/// Shards of a cluster.
pub const SHARDS_MAX: u32 = 4_096;
/// Replicas of one shard.
pub const REPLICATION_MAX: u32 = 7;
/// Seats (voters) in the registry's own group.
pub const REGISTRY_SEATS_MAX: usize = 7;
/// Characters of the name of a namespace, group, node or producer, and of a topic below feature level 3.
pub const NAME_CHARS_MAX: usize = 128;
/// Characters of a topic's name, as in Kafka.
pub const TOPIC_NAME_CHARS_MAX: usize = 249;
/// Bytes of an address, zone or version in a node's record.
pub const NODE_TEXT_BYTES_MAX: usize = 255;
/// Bytes of the reason why an instance is not healthy; more is cut off.
pub const REASON_BYTES_MAX: usize = 512;
/// The weight of a node that names none.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The largest weight of a node.
pub const WEIGHT_MAX: u32 = 10_000;
/// The namespace that an empty one stands for.
pub const NAMESPACE_DEFAULT: &str = "default";
/// The one pool of shards there is yet.
pub const POOL_DEFAULT: &str = "default";
