//! The permissions that registry commands require, and their descriptions in the audit log.

use weft_cluster_base::ids::{NodeId, TopicId};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{AlterUser, DeleteUser, DrainNode, RemoveNode};
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{GroupSettings, Permission};

use super::Resource;
use super::services::{to_configure, to_register};
use crate::registry::{State, names};

/// Returns the permission and the resource that a command requires, or `None` if the command refers to something that
/// `registry` lacks.
pub fn required_permission<'a>(registry: &'a State, command: &'a Command) -> Option<(Permission, Resource<'a>)> {
    let topic = |id: u32| registry.topic_by_id(TopicId(id)).map(|topic| Resource::Topic(&topic.namespace, &topic.name));
    let schedule = |namespace: &str, name: &str| topic(registry.schedule(namespace, name)?.topic);
    Some(match command {
        Command::CreateTopic(it) => (Permission::Admin, Resource::Topic(&it.namespace, &it.name)),
        Command::ConfigureTopic(it) => (Permission::Admin, Resource::Topic(&it.namespace, &it.name)),
        Command::DeleteTopic(it) => (Permission::Admin, Resource::Topic(&it.namespace, &it.name)),
        Command::SetSchema(it) => (Permission::Admin, topic(it.topic)?),
        Command::DeleteSchema(it) => (Permission::Admin, topic(it.topic)?),
        // The node calls the handler under its own identity, so subscribers must not be able to choose the target.
        Command::BindHandler(it) => (Permission::Admin, topic(it.topic)?),
        Command::CreateGroup(it) => (Permission::Subscribe, topic(it.topic)?),
        Command::ConfigureGroup(it) => (Permission::Subscribe, topic(it.topic)?),
        Command::DeleteGroup(it) => (Permission::Subscribe, topic(it.topic)?),
        Command::CreateSchedule(it) => (Permission::Publish, topic(it.topic)?),
        Command::PauseSchedule(it) => (Permission::Publish, schedule(&it.namespace, &it.name)?),
        Command::DeleteSchedule(it) => (Permission::Publish, schedule(&it.namespace, &it.name)?),
        Command::OpenProducer(_) => (Permission::Publish, Resource::Anything),
        Command::PutInstance(it) => to_register(registry, it),
        Command::ConfigureService(it) => to_configure(registry, it),
        Command::Bootstrap(_)
        | Command::Recover(_)
        | Command::RegisterNode(_)
        | Command::RemoveNode(_)
        | Command::EdgesLost(_)
        | Command::RewindLogTime(_)
        | Command::AnnounceKafkaBroker(_)
        | Command::AnnounceAgent(_)
        | Command::ForgetAgents(_)
        | Command::DeclareService(_)
        | Command::MoveSlots(_)
        | Command::ReleaseSlots(_)
        | Command::DrainNode(_)
        | Command::PlanShards(_)
        | Command::PlanBalance(_)
        | Command::ChangePlacement(_)
        | Command::ShardMoved(_)
        | Command::ReplaceReplica(_)
        | Command::PlanSeats(_)
        | Command::SeatsTaken(_)
        | Command::PreferLeader(_)
        | Command::SetFeatureLevel(_)
        | Command::RemoveInstance(_)
        | Command::InstanceHealth(_)
        | Command::RehomeInstances(_)
        | Command::ObserversSeen(_)
        | Command::MarkTopic(_)
        | Command::RestoreTokens(_)
        | Command::RestoreTopics(_)
        | Command::RecordBackup(_)
        | Command::ChangeMirror(_)
        | Command::SetWriteMode(_)
        | Command::BytesStored(_)
        | Command::AlterUser(_)
        | Command::DeleteUser(_)
        | Command::RestoreUsers(_)
        | Command::SetRole(_)
        | Command::DeleteRole(_)
        | Command::GrantRole(_)
        | Command::PutToken(_)
        | Command::RevokeToken(_)
        | Command::SetAccessMode(_)
        | Command::SetQuota(_) => (Permission::Admin, Resource::Cluster),
    })
}

/// Returns the topics on which a group command also requires the publish permission, because the group's parked events
/// reach them. That is the dead-letter topic if the command names one. Otherwise it is every topic whose groups have,
/// or could get, the same default dead-letter topic.
pub fn dead_letter_resources<'a>(registry: &'a State, command: &'a Command) -> Vec<Resource<'a>> {
    let named = |settings: &'a Option<GroupSettings>| settings.as_ref()?.dead_letter_topic.as_deref();
    let (topic, group, named) = match command {
        Command::CreateGroup(it) => (it.topic, &it.name, named(&it.settings)),
        Command::ConfigureGroup(it) if named(&it.settings).is_some() => (it.topic, &it.name, named(&it.settings)),
        _ => return Vec::new(),
    };
    let Some(topic) = registry.topic_by_id(TopicId(topic)) else { return Vec::new() };
    if let Some(name) = named.filter(|name| !name.is_empty()) {
        return vec![Resource::Topic(&topic.namespace, name)];
    }
    // Names may have dots: `eu.billing` of `orders` and `billing` of `orders.eu` both park in `orders.eu.billing.parked`.
    let both = format!("{}.{group}", topic.name);
    let shares = |(at, _): (usize, &str)| {
        let other = registry.topic(&topic.namespace, &both[..at]).filter(|other| other.id != topic.id)?;
        // A dot in the group's name can collide with another topic's groups, including those that are created later.
        let is_shared = at > topic.name.len() || registry.group(TopicId(other.id), &both[at + 1..]).is_some();
        is_shared.then(|| Resource::Topic(&other.namespace, &other.name))
    };
    both.match_indices('.').filter_map(shares).collect()
}

/// Names a command's action for the audit log.
pub fn audit_action(command: &Command) -> &'static str {
    match command {
        Command::CreateTopic(_) => "create topic",
        Command::ConfigureTopic(_) => "configure topic",
        Command::DeleteTopic(_) => "delete topic",
        Command::SetSchema(_) => "set schema",
        Command::DeleteSchema(_) => "delete schema",
        Command::BindHandler(_) => "bind handler",
        Command::CreateGroup(_) => "create group",
        Command::ConfigureGroup(_) => "configure group",
        Command::DeleteGroup(_) => "delete group",
        Command::CreateSchedule(_) => "create schedule",
        Command::PauseSchedule(_) => "pause schedule",
        Command::DeleteSchedule(_) => "delete schedule",
        Command::OpenProducer(_) => "open producer",
        Command::PutInstance(_) => "register instance",
        Command::RemoveInstance(_) => "deregister instance",
        Command::ConfigureService(_) => "configure service",
        Command::RemoveNode(_) => "remove node",
        Command::DrainNode(it) if it.undo => "undrain node",
        Command::DrainNode(_) => "drain node",
        Command::PlanShards(_) => "move shards",
        Command::PreferLeader(_) => "move leader",
        Command::PlanBalance(_) => "rebalance",
        Command::ChangePlacement(_) => "change placement",
        Command::SetFeatureLevel(_) => "finalize upgrade",
        Command::AlterUser(_) => "set user",
        Command::DeleteUser(_) => "delete user",
        Command::RestoreUsers(_) => "restore users",
        Command::SetRole(_) => "set role",
        Command::DeleteRole(_) => "delete role",
        Command::GrantRole(it) if it.undo => "take role",
        Command::GrantRole(_) => "grant role",
        Command::RestoreTokens(_) => "restore tokens",
        Command::RestoreTopics(_) => "restore topics",
        Command::RecordBackup(_) => "record backup",
        Command::ChangeMirror(it) if matches!(it.change, Some(Change::Promote(_) | Change::PromoteWithFence(_))) => {
            "promote mirror"
        }
        Command::ChangeMirror(it) if matches!(it.change, Some(Change::Delete(_))) => "delete mirror",
        Command::ChangeMirror(_) => "change mirror",
        Command::SetWriteMode(_) => "set write mode",
        Command::PutToken(_) => "create token",
        Command::RevokeToken(_) => "revoke token",
        Command::SetAccessMode(it) if it.is_enforced => "enable access control",
        Command::SetAccessMode(_) => "disable access control",
        Command::SetQuota(_) => "set quota",
        // Only nodes propose these.
        Command::Bootstrap(_)
        | Command::Recover(_)
        | Command::RegisterNode(_)
        | Command::EdgesLost(_)
        | Command::RewindLogTime(_)
        | Command::AnnounceKafkaBroker(_)
        | Command::AnnounceAgent(_)
        | Command::ForgetAgents(_)
        | Command::DeclareService(_)
        | Command::MoveSlots(_)
        | Command::ReleaseSlots(_)
        | Command::ShardMoved(_)
        | Command::ReplaceReplica(_)
        | Command::PlanSeats(_)
        | Command::SeatsTaken(_)
        | Command::InstanceHealth(_)
        | Command::RehomeInstances(_)
        | Command::ObserversSeen(_)
        | Command::MarkTopic(_)
        | Command::BytesStored(_) => "keep the registry",
    }
}

/// Describes a command's object for the audit log, without secrets.
pub fn audit_object(registry: &State, command: &Command) -> String {
    let token = |id: &str, to: &str| format!("token {id} of {to}");
    match command {
        Command::AlterUser(AlterUser { name, .. }) | Command::DeleteUser(DeleteUser { name }) => format!("user {name}"),
        Command::SetRole(it) => format!("role {}", it.role.as_ref().map_or("", |role| role.name.as_str())),
        Command::DeleteRole(it) => format!("role {}", it.name),
        Command::GrantRole(it) => {
            it.grant.as_ref().map_or_else(String::new, |it| format!("role {} of {}", it.role, it.to))
        }
        Command::RestoreTokens(it) => format!("{} tokens and {} revocations", it.tokens.len(), it.revoked.len()),
        Command::RestoreTopics(it) => {
            let topics = it.topics.iter().filter_map(|restored| restored.topic.as_ref());
            let names = topics.map(|topic| format!("{}/{}", names::namespace_or_default(&topic.namespace), topic.name));
            format!("topics {}", names.collect::<Vec<_>>().join(", "))
        }
        Command::PutToken(it) => it.token.as_ref().map_or_else(String::new, |it| token(&it.id, &it.principal)),
        Command::RevokeToken(it) => token(&it.id, registry.token(&it.id).map_or("", |token| token.principal.as_str())),
        Command::DrainNode(DrainNode { id, .. }) | Command::RemoveNode(RemoveNode { id, .. }) => {
            format!("node {}", registry.node(NodeId(*id)).map_or("", |node| node.name.as_str()))
        }
        Command::ChangeMirror(it) => format!("mirror {}", it.name),
        Command::SetWriteMode(it) => it.mode().as_str_name().to_owned(),
        Command::PreferLeader(it) => format!("shard {}", it.shard),
        Command::SetQuota(it) => {
            format!("namespace {}", it.quota.as_ref().map_or("", |quota| quota.namespace.as_str()))
        }
        _ => required_permission(registry, command).map_or_else(String::new, |(_, on)| on.to_string()),
    }
}
