//! Sends the rehearsed commands of a change to the cluster, as requests of the public API.

use weft_batch::handler_name;
use weft_cli_base::failure::Failure;
use weft_declarative::handler_method;
use weft_proto::internal::v1::ConfigureService;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::{self, ConfigureServiceRequest, ConfigureTopicRequest};
use weft_sdk::handlers::Binding;
use weft_sdk::{Client, StartAt};

use super::plan::{Action, Change, Plan};
use super::resource::TOPICS;

/// The topics that are created at a time.
const CREATIONS_MAX: usize = 64;

/// Makes a plan's changes until one fails, and passes each that was made to `on_made`, in the plan's order.
pub(super) async fn all<'p>(
    client: &Client,
    plan: &'p Plan,
    mut on_made: impl FnMut(&'p Change),
) -> Result<(), Failure> {
    // New topics do not depend on each other, and each waits for its partitions' leaders.
    let creates_topic = |change: &Change| change.action == Action::Create && change.object.kind == TOPICS;
    for independent in plan.changes.chunk_by(|one, next| creates_topic(one) && creates_topic(next)) {
        for changes in independent.chunks(CREATIONS_MAX) {
            let requests: Vec<_> = changes.iter().map(|change| make(client, plan, change)).collect();
            let mut outcome = Ok(());
            for (change, result) in changes.iter().zip(futures::future::join_all(requests).await) {
                match result {
                    Ok(()) => on_made(change),
                    Err(failure) => outcome = outcome.and(Err(failure.context(&change.object.to_string()))),
                }
            }
            outcome?;
        }
    }
    Ok(())
}

async fn make(client: &Client, plan: &Plan, change: &Change) -> Result<(), Failure> {
    let client = client.in_namespace(&change.object.namespace);
    for command in &change.commands {
        Box::pin(send(&client, plan, command.clone())).await?;
    }
    Ok(())
}

async fn send(client: &Client, plan: &Plan, command: Command) -> Result<(), Failure> {
    let topic_name = |id: u32| plan.topic_names.get(&id).map_or("", String::as_str);
    match command {
        Command::CreateTopic(create) => {
            // In the registry, 0 means WEFT, but in a request it selects the default.
            let partitioner = if create.partitioner == 0 { v1::Partitioner::Weft as i32 } else { create.partitioner };
            let request = v1::CreateTopicRequest {
                name: create.name,
                namespace: create.namespace,
                partitions: create.partitions,
                event_bytes_max: create.event_bytes_max,
                dedup_window_ms: Some(create.dedup_window_ms),
                retention: create.retention,
                partitioner,
                kafka_settings: create.kafka_settings,
            };
            client.topics().create_from(request).await?;
        }
        Command::ConfigureTopic(change) => {
            let request = ConfigureTopicRequest {
                name: change.name,
                namespace: change.namespace,
                dedup_window_ms: change.dedup_window_ms,
                event_bytes_max: change.event_bytes_max,
                retention: change.retention,
                restored: change.restored,
                ends_restore: change.ends_restore,
                partitions: change.partitions,
                kafka_settings: change.kafka_settings,
                removed_kafka_settings: change.removed_kafka_settings,
            };
            client.topics().change(request).await?;
        }
        Command::SetSchema(set) => {
            let compatibility = set.compatibility();
            client.schemas().set(topic_name(set.topic), set.definition.unwrap_or_default(), compatibility).await?;
        }
        Command::CreateGroup(create) => {
            let start = if create.start == v1::StartAt::Now as u32 { StartAt::Now } else { StartAt::Earliest };
            let settings = create.settings.unwrap_or_default();
            client.groups().create(topic_name(create.topic), &create.name, start, settings).await?;
        }
        Command::ConfigureGroup(configure) => {
            let settings = configure.settings.unwrap_or_default();
            client.groups().configure(topic_name(configure.topic), &configure.name, settings).await?;
        }
        Command::BindHandler(bind) if bind.handler.is_none() => {
            client.handlers().unbind(topic_name(bind.topic), &bind.group).await?;
        }
        Command::BindHandler(bind) => {
            let handler = bind.handler.unwrap_or_default();
            let target = handler_name(&handler.service, handler_method(&handler));
            let binding = Binding { structured: handler.structured, ..Binding::default() };
            client
                .handlers()
                .skip_handshake(handler.skip_handshake)
                .bind(topic_name(bind.topic), &bind.group, &target, binding)
                .await?;
        }
        Command::ConfigureService(configure) => {
            client.services().update(service_request(configure)).await?;
        }
        Command::CreateSchedule(create) => {
            client.schedules().create(create.schedule.unwrap_or_default()).await?;
        }
        Command::PauseSchedule(pause) => {
            client.schedules().pause(&pause.name, pause.paused).await?;
        }
        Command::DeleteSchedule(delete) => client.schedules().delete(&delete.name).await?,
        Command::SetRole(set) => {
            client.access().set_role(set.role.unwrap_or_default()).await?;
        }
        Command::GrantRole(command) => {
            let grant = command.grant.unwrap_or_default();
            if command.undo {
                client.access().revoke(&grant.role, &grant.to).await?;
            } else {
                client.access().grant(&grant.role, &grant.to).await?;
            }
        }
        Command::SetQuota(set) => {
            client.access().set_quota(set.quota.unwrap_or_default()).await?;
        }
        Command::DeleteTopic(delete) => client.topics().delete(&delete.name).await?,
        Command::DeleteSchema(delete) => client.schemas().delete(topic_name(delete.topic)).await?,
        Command::DeleteGroup(delete) => client.groups().delete(topic_name(delete.topic), &delete.name).await?,
        Command::DeleteRole(delete) => client.access().delete_role(&delete.name).await?,
        _ => return Err(Failure::failed("the plan has a command without an equivalent in the API")),
    }
    Ok(())
}

fn service_request(command: ConfigureService) -> ConfigureServiceRequest {
    ConfigureServiceRequest {
        service: command.service,
        namespace: command.namespace,
        balance: command.balance,
        idempotent_methods: command.idempotent_methods,
        set_idempotent_methods: command.set_idempotent_methods,
        oneway_methods: command.oneway_methods,
        set_oneway_methods: command.set_oneway_methods,
        call_keys: command.call_keys,
        set_call_keys: command.set_call_keys,
        routes: command.routes,
        set_routes: command.set_routes,
        descriptors: command.descriptors,
        set_descriptors: command.set_descriptors,
        timeout_ms: command.timeout_ms,
        policies: command.policies,
        set_policies: command.set_policies,
        policy: command.policy,
        policy_fields: command.policy_fields,
        create: command.create,
        allow_empty_subsets: command.allow_empty_subsets,
        grpc_services: command.grpc_services,
    }
}
