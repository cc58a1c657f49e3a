//! A test that every field of the registry is either backed up or excluded for a stated reason.
//!
//! After adding a field, restore it, set it in the round trip (`checks/e2e/src/backup/round_trip`), and list it here.

use std::collections::BTreeSet;

use prost_reflect::{Kind, MessageDescriptor};

/// Messages, and their fields that a backup contains and a restore sets. The test descends into these fields.
const BACKED_UP: &[(&str, &str)] = &[
    ("RegistryState", "topics groups services schedules schemas roles grants quotas tokens"),
    ("TokenRecord", "id principal groups secret_sha256 expires_ms"),
    ("TopicRecord", "id namespace name partitions event_bytes_max dedup_window_ms retention former_ids partitioner"),
    ("TopicRecord", "earlier_partitions event_bytes_peak kafka_settings histories"),
    ("OffsetHistory", "floor ends"),
    ("Retention", "age_ms partition_bytes acked compacted compact_after_ms compact_within_ms tombstones_ms"),
    ("GroupRecord", "topic name ack_deadline_ms settings handler owner"),
    ("GroupSettings", "ack_deadline_ms max_deliveries backoff_first_ms backoff_max_ms backoff_factor backoff_jitter"),
    ("GroupSettings", "max_in_flight order paused dead_letter_topic filter accept"),
    ("GroupSettings", "max_concurrent rate_limit rate_period_ms fair_header keep_results_ms"),
    ("HandlerRecord", "service method structured skip_handshake"),
    ("ServiceRecord", "namespace name grpc_services balance idempotent_methods call_keys descriptors timeout_ms"),
    ("ServiceRecord", "oneway_methods policies retained thrift_sessions"),
    ("Policy", "method outlier_detection retry timeout_ms concurrency circuit_breaker rate_limits split header_routes"),
    ("Policy", "split_fallback mirror fault zone_preference ownership durable aliases public external"),
    ("OutlierDetection", "disabled consecutive_failures ejection_ms ejection_ms_max ejected_percent_max"),
    ("RetryPolicy", "attempts_max statuses attempt_timeout_ms backoff_ms hedge_after_ms"),
    ("ConcurrencyLimit", "concurrent_max pending_max"),
    ("CircuitBreaker", "failure_percent calls_min open_ms"),
    ("RateLimit", "calls_per_second caller"),
    ("Subset", "metadata"),
    ("SplitTarget", "subset percent"),
    ("HeaderRoute", "header value subset"),
    ("Mirror", "subset percent"),
    ("FaultInjection", "delay_ms delay_percent abort_percent expires_ms"),
    ("ZonePreference", "available_percent_min"),
    ("KeyOwnership", "serial slots drain_timeout_ms"),
    ("DurableCalls", "idempotency_window_ms queue_ttl_ms queue_disabled keys_max caller_headers"),
    ("DurableCalls", "caller_cookie caller_claim not_run_statuses"),
    ("ScheduleRecord", "topic schedule"),
    ("Schedule", "name namespace topic cron every_ms at_ms event catch_up catch_up_max paused"),
    ("Cron", "expression time_zone"),
    ("Event", "key data id source type subject datacontenttype time_ms headers ttl_s deliver_at_ms"),
    ("Event", "empty_key null_data raw_headers"),
    ("RawHeader", "name value"),
    ("SchemaRecord", "topic compatibility versions"),
    ("SchemaVersion", "version definition"),
    ("SchemaDefinition", "json_schema protobuf thrift"),
    ("ProtobufSchema", "descriptors message"),
    ("ThriftSchema", "description name"),
    ("RegistryState", "users"),
    ("UserTable", "saved"),
    ("SavedUsers", "users deleted"),
    ("SavedUser", "id name kafka_namespace credentials has_separate_passwords"),
    ("ScramCredential", "mechanism iterations salt stored_key server_key"),
    ("Role", "name allows namespaces topics services methods trial groups"),
    ("Grant", "role to"),
    ("QuotaRecord", "quota"),
    ("Quota", "namespace topics_max publish_bytes_per_second calls_per_second connections_max stored_bytes_max"),
];

const OF_THE_CLUSTER: &str = "describes the cluster that holds the data";
const INTERNAL_ID: &str = "an internal ID, which the new cluster assigns";
const CREATION_TIME: &str = "the restore creates a new object";

/// Messages, their fields that a restore does not set, and the reason.
const EXCLUDED: &[(&str, &str, &str)] = &[
    ("RegistryState", "cluster_id level shards_total replication shards_version log_time_ms", OF_THE_CLUSTER),
    ("RegistryState", "nodes shards applied superseded answered kafka_brokers history placement", OF_THE_CLUSTER),
    ("RegistryState", "next_replica_id next_topic_id next_group_id next_producer_id", INTERNAL_ID),
    ("RegistryState", "next_instance_id next_schedule_id", INTERNAL_ID),
    ("RegistryState", "producers", "producers open new sessions when they connect"),
    ("RegistryState", "instances", "instances register again, at their new addresses"),
    ("RegistryState", "pod_agents", "agents announce themselves again"),
    ("RegistryState", "slot_tables slot_epoch", "slots are assigned again, with epochs that follow the clock"),
    ("RegistryState", "observers", "named observers are listed again when they connect"),
    ("RegistryState", "bootstrap_level mirrors write_mode write_mode_owner redirect", OF_THE_CLUSTER),
    ("RegistryState", "last_backup_ms enforces_access", OF_THE_CLUSTER),
    ("TopicRecord", "mirror first_epoch origin", "a restored topic is writable, and begins a new history"),
    ("SavedUsers", "replaces", "only a request sets it"),
    ("TokenRecord", "created_ms", CREATION_TIME),
    ("TopicRecord", "pool", "there is only the default pool"),
    ("TopicRecord", "created_ms", CREATION_TIME),
    ("TopicRecord", "offset_floor", "a restore begins a new history"),
    ("TopicRecord", "holds_files has_misplaced_keys", "follows from the restored events"),
    ("TopicRecord", "is_restoring", "set only while a restore runs"),
    ("TopicRecord", "grown_ms", "matters only for minutes after partitions were added"),
    ("GroupRecord", "id original_id", INTERNAL_ID),
    ("TopicRecord", "has_key_lookups", "recorded again at the next lookup"),
    ("UserTable", "decoy_key", "a secret, which the new cluster generates"),
    ("GroupRecord", "start", "only sets the first position, and the restore sets the position"),
    (
        "GroupRecord",
        "signing_keys",
        "secrets, which never leave the nodes; the restore warns instead of binding the handler",
    ),
    ("GroupRecord", "created_ms", CREATION_TIME),
    ("GroupRecord", "denies_local_webhook", "decided again, for the caller that restores the binding"),
    ("ServiceRecord", "declaration", "service discovery declares the service again"),
    ("ScheduleRecord", "id", INTERNAL_ID),
    ("ScheduleRecord", "since_ms", "ticks between the backup and the restore are skipped"),
    ("ScheduleRecord", "partitions", "a restored schedule uses the topic's current partition count"),
    ("Schedule", "created_ms", CREATION_TIME),
    ("SchemaVersion", "id", INTERNAL_ID),
    ("SchemaVersion", "created_ms", CREATION_TIME),
    ("QuotaRecord", "slot", INTERNAL_ID),
    ("QuotaRecord", "stored_bytes", "measured again"),
];

fn qualified(message: &str, fields: &str) -> Vec<String> {
    fields.split(' ').map(|field| format!("{message}.{field}")).collect()
}

/// Adds the fields of `message`, and those of the messages in its fields that are backed up.
fn collect(message: &MessageDescriptor, backed_up: &BTreeSet<String>, found: &mut BTreeSet<String>) {
    for field in message.fields() {
        let name = format!("{}.{}", message.name(), field.name());
        if found.insert(name.clone())
            && backed_up.contains(&name)
            && !field.is_map()
            && let Kind::Message(inner) = field.kind()
        {
            collect(&inner, backed_up, found);
        }
    }
}

#[test]
fn every_registry_field_is_backed_up_or_excluded() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../proto/proto");
    let mut compiler = protox::Compiler::new([root]).expect("the directory exists");
    compiler.open_file("weft/internal/v1/registry.proto").expect("it compiles");
    let state = compiler.descriptor_pool().get_message_by_name("weft.internal.v1.RegistryState").expect("it exists");

    let backed_up: BTreeSet<String> =
        BACKED_UP.iter().flat_map(|(message, fields)| qualified(message, fields)).collect();
    let mut listed = backed_up.clone();
    listed.extend(EXCLUDED.iter().flat_map(|(message, fields, _)| qualified(message, fields)));
    let mut found = BTreeSet::new();
    collect(&state, &backed_up, &mut found);

    let unlisted: Vec<&String> = found.difference(&listed).collect();
    assert!(unlisted.is_empty(), "back up these fields, or exclude them with a reason: {unlisted:?}");
    let gone: Vec<&String> = listed.difference(&found).collect();
    assert!(gone.is_empty(), "these fields are listed, but are not in the registry: {gone:?}");
}
