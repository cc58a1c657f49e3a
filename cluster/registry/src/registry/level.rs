//! Feature levels: which commands a cluster may write while some of its nodes are older than others.
//!
//! A cluster runs at one level, and each node supports all levels up to its own. A command is written only if the cluster
//! runs at its level, so no node receives a command that it cannot apply. `docs/operations/upgrades.md` lists the features
//! of each level.

use weft_batch::{has_extended_fields, has_large_fields};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    ConfigureGroup, ConfigureService, CreateGroup, CreateSchedule, GrantRole, PutInstance, RegistryCommand,
};
use weft_proto::v1::{Balance, GroupSettings, Partitioner, Policy, Retention, ThriftTransport};

use super::names;

/// The level from which a command can have an ID. Older nodes would run it again on each retry.
pub const IDS: u32 = 2;

/// The level from which a batch can be compressed. Older nodes cannot read such a batch.
pub const COMPRESSION: u32 = 2;

/// The level from which a restore keeps offsets, log times and topic IDs, and a backup includes delayed events.
pub const BACKUPS: u32 = 3;

/// The level from which nodes detect a Thrift instance's format on the first call, and identify the client's connection in
/// forwarded Thrift calls. Older nodes would treat an undetected format as framed binary.
pub const THRIFT_CLIENT_INFO: u32 = 3;

/// The level from which a home node tracks the processes that share an instance's lease.
pub const LEASE_HOLDERS: u32 = 4;

/// The level from which service discovery can keep a service that has no instances.
pub const DECLARED_SERVICES: u32 = 3;

/// The level from which a topic can have a partitioner other than the default. Older nodes would put its keys in other partitions.
const PARTITIONERS: u32 = 3;

/// The level from which an event can have `empty_key`, `null_data` and `raw_headers`. Older nodes would drop them.
pub const EXTENDED_EVENTS: u32 = 3;

/// The level from which only an event's size limits its key and its raw headers, and an empty key counts as a key for compaction.
pub const LARGE_FIELDS: u32 = 4;

/// The level from which nodes can serve Kafka clients, and topics can have any name that Kafka allows.
pub const KAFKA: u32 = 3;

/// Nodes that support this level exchange health reports, whatever level their cluster runs at. The reports are not stored.
pub const HEALTH_REPORTS: u32 = 4;

/// The level from which splits can fall back, slots keep serving while they move or get a new epoch, keys in paths are decoded, and
/// nodes can use each other's spare rate.
pub const CALL_ISOLATION: u32 = 4;

/// The level from which a topic can be truncated, gain partitions, lower its size limit, and have Kafka settings or a compaction
/// deadline.
pub const TOPIC_CHANGES: u32 = 4;

/// Prepares a command for proposal, and tags it with the feature level that it needs.
pub fn command(mut command: Command) -> RegistryCommand {
    if let Command::CreateGroup(CreateGroup { settings: Some(settings), ack_deadline_ms, .. }) = &mut command {
        *ack_deadline_ms = settings.ack_deadline_ms();
    }
    if let Command::CreateTopic(create) = &mut command
        && create.partitioner() == Partitioner::Weft
    {
        // Naming the default must not require a higher level.
        create.set_partitioner(Partitioner::Unspecified);
    }
    RegistryCommand { level: level_of(&command), command: Some(command), id: 0 }
}

/// Returns the lowest feature level at which all nodes understand a command.
pub(super) fn level_of(command: &Command) -> u32 {
    match command {
        Command::CreateTopic(create)
            if !create.earlier_partitions.is_empty()
                || !create.kafka_settings.is_empty()
                || has_compaction_deadline(create.retention) =>
        {
            TOPIC_CHANGES
        }
        Command::ConfigureTopic(change)
            if change.partitions.is_some()
                || !change.kafka_settings.is_empty()
                || has_compaction_deadline(change.retention) =>
        {
            TOPIC_CHANGES
        }
        Command::CreateTopic(create) if !create.former_ids.is_empty() => BACKUPS,
        Command::CreateTopic(create) if names::is_extended_topic(&create.name) => KAFKA,
        Command::GrantRole(GrantRole { grant: Some(grant), .. })
            if super::access::handled_topic(&grant.to).is_some_and(names::is_extended_topic) =>
        {
            KAFKA
        }
        Command::CreateTopic(create) if create.partitioner != 0 => PARTITIONERS,
        Command::CreateSchedule(create) if scheduled_event(create).is_some_and(has_large_fields) => LARGE_FIELDS,
        Command::CreateSchedule(create) if scheduled_event(create).is_some_and(has_extended_fields) => EXTENDED_EVENTS,
        // An older node would create the topic without its deduplication window or retention.
        Command::CreateTopic(create) if create.dedup_window_ms > 0 || create.retention.is_some() => 2,
        Command::RegisterNode(register) if register.node.as_ref().is_some_and(|node| node.edge) => 2,
        Command::PutInstance(put) if thrift_transport(put) == Some(ThriftTransport::HeaderHttp) => 3,
        Command::ConfigureService(service) if has_durable_settings(service) => super::DURABLE_CALLS,
        Command::ConfigureService(service) if has_isolation_settings(service) => CALL_ISOLATION,
        Command::ReleaseSlots(release) if !release.renewed.is_empty() => CALL_ISOLATION,
        Command::ConfigureService(service)
            if service.set_oneway_methods
                || service.set_policies
                || !service.policy_fields.is_empty()
                || service.create
                || !service.grpc_services.is_empty()
                || service.balance() == Balance::Owned =>
        {
            3
        }
        Command::SetRole(set) => set.role.as_ref().map_or(2, super::access::level_of_role),
        Command::PutInstance(put) if !names::is_grpc(&put.service) => 2,
        Command::ConfigureService(service)
            if service.set_call_keys
                || service.set_routes
                || service.set_descriptors
                || service.timeout_ms.is_some()
                || service.balance() == Balance::Keyed =>
        {
            2
        }
        // `Recover` is not proposed. It is written directly, and all nodes that read it restart from it.
        Command::Bootstrap(_)
        | Command::Recover(_)
        | Command::RegisterNode(_)
        | Command::RemoveNode(_)
        | Command::CreateTopic(_)
        | Command::DeleteTopic(_)
        | Command::OpenProducer(_)
        | Command::DeleteGroup(_)
        | Command::PlanShards(_)
        | Command::ShardMoved(_)
        | Command::SetFeatureLevel(_)
        | Command::PutInstance(_)
        | Command::RemoveInstance(_)
        | Command::InstanceHealth(_)
        | Command::RehomeInstances(_)
        | Command::ConfigureService(_)
        | Command::ReplaceReplica(_)
        | Command::PreferLeader(_)
        | Command::PlanSeats(_)
        | Command::SeatsTaken(_) => 1,
        Command::CreateGroup(CreateGroup { settings, .. })
        | Command::ConfigureGroup(ConfigureGroup { settings, .. }) => settings.as_ref().map_or(1, level_of_settings),
        Command::AnnounceKafkaBroker(_) => KAFKA,
        Command::MarkTopic(_) => super::FEATURE_RULES_LEVEL,
        Command::DeclareService(_) => DECLARED_SERVICES,
        Command::MoveSlots(_) | Command::ReleaseSlots(_) => 3,
        Command::DrainNode(_)
        | Command::EdgesLost(_)
        | Command::ConfigureTopic(_)
        | Command::BindHandler(_)
        | Command::ObserversSeen(_)
        | Command::CreateSchedule(_)
        | Command::PauseSchedule(_)
        | Command::DeleteSchedule(_)
        | Command::SetSchema(_)
        | Command::DeleteSchema(_)
        | Command::DeleteRole(_)
        | Command::GrantRole(_)
        | Command::PutToken(_)
        | Command::RevokeToken(_)
        | Command::SetQuota(_)
        | Command::BytesStored(_) => 2,
    }
}

fn has_compaction_deadline(retention: Option<Retention>) -> bool {
    retention.is_some_and(|retention| retention.compact_within_ms() > 0)
}

fn has_isolation_settings(command: &ConfigureService) -> bool {
    let has_value = |policy: &Policy| {
        policy.split_fallback.is_some() || policy.ownership.is_some_and(|ownership| ownership.drain_timeout_ms > 0)
    };
    let is_new_field = |field: &String| field == "split_fallback" || field == "ownership.drain_timeout_ms";
    command.policies.iter().chain(&command.policy).any(has_value) || command.policy_fields.iter().any(is_new_field)
}

fn has_durable_settings(command: &ConfigureService) -> bool {
    command.policies.iter().chain(&command.policy).any(|policy| policy.durable.is_some())
        || command.policy_fields.iter().any(|field| field.starts_with("durable"))
}

fn scheduled_event(create: &CreateSchedule) -> Option<&weft_proto::v1::Event> {
    create.schedule.as_ref()?.event.as_ref()
}

fn thrift_transport(put: &PutInstance) -> Option<ThriftTransport> {
    Some(put.instance.as_ref()?.thrift.as_ref()?.transport())
}

/// Older nodes would drop the fields that they do not know, and their registry would diverge.
fn level_of_settings(settings: &GroupSettings) -> u32 {
    if names::is_extended_topic(settings.dead_letter_topic()) {
        return KAFKA;
    }
    if settings.filter.is_some() || settings.accept.is_some() { 2 } else { 1 }
}
