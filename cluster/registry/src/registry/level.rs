//! The feature level of each registry command. A command is written only if the cluster runs at its level, so no node receives a
//! command that it cannot apply.

use weft_batch::{has_extended_fields, has_large_fields};
use weft_cluster_base::Feature;
use weft_cluster_base::filter::Filter;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    ConfigureGroup, ConfigureService, CreateGroup, CreateSchedule, GrantRole, PutInstance, RegistryCommand,
};
use weft_proto::v1::{Balance, GroupSettings, Partitioner, Policy, Retention, ThriftTransport};

use super::{ThriftConnections, names};

/// Prepares a command for proposal, and tags it with the feature level that it needs.
pub fn command(mut command: Command) -> RegistryCommand {
    if let Command::CreateGroup(CreateGroup { settings: Some(settings), ack_deadline_ms, .. }) = &mut command {
        *ack_deadline_ms = settings.ack_deadline_ms();
    }
    if let Command::CreateTopic(create) = &mut command
        && create.partitioner() == Partitioner::Weft
    {
        // The registry stores WEFT as 0.
        create.set_partitioner(Partitioner::Unspecified);
    }
    let mut level = level_of(&command);
    // Older nodes would store this metadata, but ignore it.
    if let Command::PutInstance(PutInstance { service, instance: Some(instance), .. }) = &command
        && ThriftConnections::of(service, instance) == Ok(ThriftConnections::Session)
    {
        level = level.max(Feature::ThriftSessions.level());
    }
    RegistryCommand { level, command: Some(command), id: 0 }
}

/// Returns the lowest feature level at which all nodes understand a command.
pub(super) fn level_of(command: &Command) -> u32 {
    match command {
        Command::SetAccessMode(_) => Feature::ClusterAccessMode.level(),
        Command::CreateGroup(create) if !create.owner.is_empty() => Feature::GroupOwners.level(),
        Command::BindHandler(bind) if bind.handler.as_ref().is_some_and(|handler| handler.skip_handshake) => {
            Feature::ConsumerSessions.level()
        }
        Command::OpenProducer(open) if super::producers::without_owner(&open.name).is_some() => {
            Feature::TenantScopes.level()
        }
        Command::BindHandler(bind) if bind.denies_local_webhook => Feature::LocalTargetRules.level(),
        Command::PutInstance(put) if put.instance.as_ref().is_some_and(|instance| instance.denies_local_address) => {
            Feature::LocalTargetRules.level()
        }
        Command::CreateTopic(create)
            if !create.earlier_partitions.is_empty()
                || !create.kafka_settings.is_empty()
                || has_compaction_deadline(create.retention) =>
        {
            Feature::TopicChanges.level()
        }
        Command::ConfigureTopic(change)
            if change.partitions.is_some()
                || !change.kafka_settings.is_empty()
                || has_compaction_deadline(change.retention) =>
        {
            Feature::TopicChanges.level()
        }
        Command::BindHandler(bind) if bind.signing_keys.is_some() => Feature::SignedWebhooks.level(),
        Command::BindHandler(bind) if bind.handler.as_ref().is_some_and(super::handlers::is_http_service) => {
            Feature::HttpHandlers.level()
        }
        Command::DeleteTopic(delete) if delete.id.is_some() => Feature::TopicDeletionById.level(),
        Command::CreateTopic(create) if !create.former_ids.is_empty() => Feature::Backups.level(),
        Command::CreateTopic(create) if names::is_extended_topic(&create.name) => Feature::Kafka.level(),
        Command::GrantRole(GrantRole { grant: Some(grant), .. })
            if super::access::handled_topic(&grant.to).is_some_and(names::is_extended_topic) =>
        {
            Feature::Kafka.level()
        }
        Command::CreateTopic(create) if create.partitioner != 0 => Feature::Partitioners.level(),
        Command::CreateSchedule(create) if scheduled_event(create).is_some_and(has_large_fields) => {
            Feature::LargeFields.level()
        }
        Command::CreateSchedule(create) if scheduled_event(create).is_some_and(has_extended_fields) => {
            Feature::ExtendedEvents.level()
        }
        // An older node would create the topic without its deduplication window or retention.
        Command::CreateTopic(create) if create.dedup_window_ms > 0 || create.retention.is_some() => 2,
        Command::RegisterNode(register) if register.node.as_ref().is_some_and(|node| node.edge) => 2,
        Command::AnnounceAgent(_) | Command::ForgetAgents(_) => Feature::PodAgents.level(),
        Command::PutInstance(put) if put.instance.as_ref().is_some_and(|instance| instance.pod_port != 0) => {
            Feature::PodAgents.level()
        }
        Command::DeclareService(declare)
            if declare.declaration.iter().any(|it| it.port != 0 || !it.port_names.is_empty()) =>
        {
            Feature::UndeclaredPorts.level()
        }
        Command::DeclareService(declare)
            if declare.declaration.iter().any(|it| it.has_agents || it.is_permissive || it.is_implicit) =>
        {
            Feature::PodAgents.level()
        }
        Command::InstanceHealth(health) if health.flips.iter().any(|flip| flip.is_busy) => {
            Feature::DirectConnections.level()
        }
        Command::PutInstance(put) if put.instance.as_ref().is_some_and(|instance| instance.is_busy) => {
            Feature::DirectConnections.level()
        }
        Command::PutInstance(put) if thrift_transport(put) >= Some(ThriftTransport::Zlib) => {
            Feature::ThriftSessions.level()
        }
        Command::PutInstance(_) | Command::ConfigureService(_) | Command::DeclareService(_)
            if has_workload_settings(command) =>
        {
            Feature::Workloads.level()
        }
        Command::PutInstance(put) if thrift_transport(put) == Some(ThriftTransport::HeaderHttp) => 3,
        Command::ConfigureService(service) if has_durable_rules(service) => Feature::DurableCallRules.level(),
        Command::ConfigureService(service) if has_durable_settings(service) => Feature::DurableCalls.level(),
        Command::ConfigureService(service) if has_isolation_settings(service) => Feature::CallIsolation.level(),
        Command::ReleaseSlots(release) if !release.renewed.is_empty() => Feature::CallIsolation.level(),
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
        Command::AlterUser(_) | Command::DeleteUser(_) | Command::RestoreUsers(_) => Feature::ScramUsers.level(),
        Command::MarkTopic(mark) if mark.has_key_lookups => Feature::CompactedGrowth.level(),
        Command::AnnounceKafkaBroker(_) => Feature::Kafka.level(),
        Command::SetWriteMode(request) => super::write_mode::feature_of(request).level(),
        Command::ChangeMirror(request) => super::mirrors::feature_of(request).level(),
        Command::RestoreTokens(_) => Feature::ConsistentCuts.level(),
        Command::RestoreTopics(_) => Feature::BatchedRestores.level(),
        Command::RewindLogTime(_) => 7,
        Command::RecordBackup(_) => Feature::BackupTimes.level(),
        Command::MarkTopic(mark) if mark.histories.is_some() => Feature::ConsistentCuts.level(),
        Command::MarkTopic(_) => Feature::TopicRules.level(),
        Command::DeclareService(_) => Feature::DeclaredServices.level(),
        Command::PlanBalance(_) | Command::ChangePlacement(_) => Feature::MoveControl.level(),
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

fn has_durable_rules(command: &ConfigureService) -> bool {
    const FIELDS: [&str; 3] = ["durable.caller_cookie", "durable.caller_claim", "durable.not_run_statuses"];
    let mut sections = command.policies.iter().chain(&command.policy).filter_map(|policy| policy.durable.as_ref());
    sections.any(|it| !it.caller_cookie.is_empty() || !it.caller_claim.is_empty() || !it.not_run_statuses.is_empty())
        || command.policy_fields.iter().any(|field| FIELDS.contains(&field.as_str()))
}

fn has_workload_settings(command: &Command) -> bool {
    let is_new = |service: &str, routes: &[String]| {
        service.starts_with(names::TCP) || routes.iter().any(|route| route.starts_with("http://*."))
    };
    match command {
        Command::PutInstance(put) => is_new(&put.service, &put.grpc_services),
        Command::DeclareService(declare) => declare
            .declaration
            .iter()
            .any(|it| is_new(&declare.service, &it.routes) || !it.aliases.is_empty() || !it.servers.is_empty()),
        Command::ConfigureService(change) => {
            is_new(&change.service, &change.routes)
                || change.call_keys.iter().any(|key| key.contains("=cookie:"))
                || change
                    .policies
                    .iter()
                    .chain(&change.policy)
                    .any(|it| it.public || it.external || !it.aliases.is_empty())
                || change.policy_fields.iter().any(|field| ["aliases", "public", "external"].contains(&&**field))
        }
        _ => false,
    }
}

fn scheduled_event(create: &CreateSchedule) -> Option<&weft_proto::v1::Event> {
    create.schedule.as_ref()?.event.as_ref()
}

fn thrift_transport(put: &PutInstance) -> Option<ThriftTransport> {
    Some(put.instance.as_ref()?.thrift.as_ref()?.transport())
}

/// Older nodes would drop the fields that they do not know, and their registry would diverge.
fn level_of_settings(settings: &GroupSettings) -> u32 {
    if settings.keep_results_ms.is_some() {
        return Feature::JobStates.level();
    }
    let GroupSettings { max_concurrent, rate_limit, rate_period_ms, fair_header, .. } = settings;
    if max_concurrent.or(*rate_limit).or(*rate_period_ms).is_some() || fair_header.is_some() {
        return Feature::GroupLimits.level();
    }
    if Filter::of(settings).is_ok_and(|filter| filter.is_some_and(|it| it.feature() == Feature::FilterOperators)) {
        return Feature::FilterOperators.level();
    }
    if names::is_extended_topic(settings.dead_letter_topic()) {
        return Feature::Kafka.level();
    }
    if settings.filter.is_some() || settings.accept.is_some() { 2 } else { 1 }
}
