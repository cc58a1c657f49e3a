//! Brings back what the registry held: settings, schemas, groups and where they were, and what works with events.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use weft_proto::v1;
use weft_proto::v1::schedule::When;
use weft_sdk::handlers::Binding;
use weft_sdk::{Client, Compatibility, Error as Refusal, ErrorCode, GroupSettings, ServiceSettings, StartAt};

use super::known;
use super::plan::Target;
use crate::cursors::handled;
use crate::error::Error;
use crate::manifest::{Cluster, Group};
use crate::message::{Named, read};

/// Ranges of events that are settled with one request.
const RANGES: usize = 256;
/// The role that is always there.
const ADMIN: &str = "admin";
/// Nobody listens there. A service is made by its first instance, and keeps its settings when that has gone.
const NOWHERE: &str = "127.0.0.1:1";
/// The instance goes by itself if nobody takes it out.
const NOWHERE_TTL: Duration = Duration::from_secs(5);

/// What was refused, if anything was.
fn refusal<T>(what: String, outcome: Result<T, Refusal>) -> Option<String> {
    outcome.err().map(|error| format!("{what}: {error}"))
}

fn message<M: Named>(json: &Value) -> Result<M, Error> {
    read(json).map_err(Error::Damaged)
}

/// A topic's settings, schemas and groups, now that its events are there: schemas and ids would have refused some of them. `renamed`:
/// it stands beside the topic that it was.
pub(super) async fn topic(target: &Target, renamed: bool) -> Result<Vec<String>, Error> {
    let (topics, name) = (target.client.topics(), target.full_name());
    let schemas: Result<Vec<v1::Schema>, Error> = target.source.schemas.iter().map(message).collect();
    let mut refused: Vec<String> =
        refusal(format!("schema of topic {name}"), set_schemas(target, schemas?).await).into_iter().collect();
    let without_groups = refused.len();
    for group in &target.source.groups {
        let known: v1::Group = message(&group.settings)?;
        let restored = set_group(target, group, &known, renamed).await?;
        refused.extend(refusal(format!("group {} of topic {name}", known.name), restored));
    }
    let mut settings: v1::ConfigureTopicRequest = message(&target.source.settings)?;
    // Retention comes behind the groups, and without one of them not whole: what all others have handled would go before it is read.
    if refused.len() > without_groups
        && let Some(retention) = &mut settings.retention
        && retention.acked.take() == Some(true)
    {
        refused.push(format!("retention of what is acked in topic {name}: one of its groups is missing"));
    }
    // One that was there may take larger events than the backup's did.
    let change = v1::ConfigureTopicRequest { name: target.name.clone(), event_bytes_max: None, ..settings };
    refused.extend(refusal(format!("settings of topic {name}"), topics.change(change).await));
    Ok(refused)
}

/// All versions that the topic does not have yet, then the rule for the next one.
async fn set_schemas(target: &Target, versions: Vec<v1::Schema>) -> Result<(), Refusal> {
    let Some(newest) = versions.last().cloned() else { return Ok(()) };
    let schemas = target.client.schemas();
    let there = match schemas.describe(&target.name, None).await {
        Ok(schema) => schema.version as usize,
        Err(error) if error.code() == ErrorCode::NotFound => 0,
        Err(error) => return Err(error),
    };
    for version in versions.into_iter().skip(there) {
        schemas.set(&target.name, version.definition.unwrap_or_default(), Compatibility::None).await?;
    }
    let rule = newest.compatibility();
    schemas.set(&target.name, newest.definition.unwrap_or_default(), rule).await.map(drop)
}

/// A group gives nothing out before it is where it was.
async fn set_group(
    target: &Target,
    group: &Group,
    known: &v1::Group,
    renamed: bool,
) -> Result<Result<(), Refusal>, Error> {
    let mut handled_before = Vec::new();
    for cursor in &group.cursors {
        let cursor: v1::GroupCursor = message(cursor)?;
        if let Some(partition) = target.source.partitions.get(cursor.partition as usize) {
            let ranges = handled(&partition.objects, &cursor);
            handled_before.extend(ranges.into_iter().map(|(first, last)| (cursor.partition, first, last)));
        }
    }
    let mut settings = known.settings.clone().unwrap_or_default();
    if renamed {
        // That of the other topic's group.
        settings.dead_letter_topic = None;
    }
    Ok(place_group(target, &known.name, settings, &handled_before).await)
}

async fn place_group(
    target: &Target,
    group: &str,
    settings: GroupSettings,
    handled: &[(u32, u64, u64)],
) -> Result<(), Refusal> {
    let (groups, topic) = (target.client.groups(), &target.name);
    let paused = GroupSettings { paused: Some(true), ..settings.clone() };
    match known(|| groups.create(topic, group, StartAt::Earliest, paused.clone())).await {
        Ok(_) => {}
        // An earlier try has made it.
        Err(error) if error.code() == ErrorCode::FailedPrecondition => {}
        Err(error) => return Err(error),
    }
    for ranges in handled.chunks(RANGES) {
        groups.skip(topic, group, ranges).await?;
    }
    groups.configure(topic, group, settings).await.map(drop)
}

/// What works with a topic's events: handlers, and schedules that are not over. `now_ms`: since 1970.
pub(super) async fn work(target: &Target, now_ms: i64) -> Vec<String> {
    let name = target.full_name();
    let mut refused = Vec::new();
    for handler in target.source.groups.iter().filter_map(|group| group.handler.as_ref()) {
        let Ok(handler) = read::<v1::Handler>(handler) else { continue };
        let to = weft_batch::handler_name(&handler.service, &handler.method);
        let binding = Binding { structured: handler.structured, ..Binding::default() };
        let bound = target.client.handlers().bind(&target.name, &handler.group, &to, binding).await;
        refused.extend(refusal(format!("handler of group {} of topic {name}", handler.group), bound));
    }
    for schedule in &target.source.schedules {
        let Ok(schedule) = read::<v1::Schedule>(schedule) else { continue };
        if matches!(schedule.when, Some(When::AtMs(at)) if at < now_ms) {
            continue;
        }
        let (what, schedules) = (format!("schedule {}", schedule.name), target.client.schedules());
        match known(|| schedules.create(schedule.clone())).await {
            // An earlier try has made it.
            Err(error) if error.code() == ErrorCode::FailedPrecondition => {}
            created => refused.extend(refusal(what, created)),
        }
    }
    refused
}

/// Roles, grants, the settings of services, and last of all quotas: they would hold up the rest.
pub(super) async fn cluster(client: &Client, cluster: &Cluster) -> Result<Vec<String>, Error> {
    let (access, mut refused) = (client.access(), Vec::new());
    for role in &cluster.roles {
        let role: v1::Role = message(role)?;
        if role.name != ADMIN {
            refused.extend(refusal(format!("role {}", role.name), access.set_role(role).await));
        }
    }
    for grant in &cluster.grants {
        let grant: v1::Grant = message(grant)?;
        let granted = access.grant(&grant.role, &grant.to).await;
        refused.extend(refusal(format!("role {} for {}", grant.role, grant.to), granted));
    }
    let described: Vec<v1::ConfigureServiceRequest> =
        cluster.descriptors.iter().map(message).collect::<Result<_, _>>()?;
    for service in &cluster.services {
        let service: v1::Service = message(service)?;
        let its = described.iter().find(|it| (&it.namespace, &it.service) == (&service.namespace, &service.name));
        let descriptors = its.map(|its| its.descriptors.clone());
        let set = set_service(&client.in_namespace(&service.namespace), &service, descriptors).await;
        refused.extend(refusal(format!("settings of service {}/{}", service.namespace, service.name), set));
    }
    for quota in &cluster.quotas {
        let quota: v1::Quota = message(quota)?;
        refused.extend(refusal(format!("quota of namespace {}", quota.namespace), access.set_quota(quota).await));
    }
    Ok(refused)
}

async fn set_service(client: &Client, service: &v1::Service, descriptors: Option<Bytes>) -> Result<(), Refusal> {
    let is_http = service.name.starts_with("http:");
    let is_set = !matches!(service.balance(), v1::Balance::Unspecified | v1::Balance::LeastRequest)
        || !service.idempotent_methods.is_empty()
        || !service.oneway_methods.is_empty()
        || service.timeout_ms > 0
        || !service.call_keys.is_empty()
        || descriptors.is_some();
    if !is_set {
        // Its instances bring all that there is.
        return Ok(());
    }
    let settings = ServiceSettings {
        balance: Some(service.balance()),
        idempotent_methods: Some(service.idempotent_methods.clone()),
        call_keys: Some(service.call_keys.clone()),
        timeout: Some(std::time::Duration::from_millis(service.timeout_ms.into())),
        routes: is_http.then(|| service.grpc_services.clone()),
        descriptors,
    };
    let services = client.services();
    let configure = || async {
        // First, because this may be the only setting that keeps a service without instances.
        if !service.oneway_methods.is_empty() {
            services.set_oneway_methods(&service.name, service.oneway_methods.clone()).await?;
        }
        services.configure(&service.name, settings.clone()).await
    };
    match configure().await {
        Err(error) if error.code() == ErrorCode::UnknownService => {}
        configured => return configured.map(drop),
    }
    let mut instance = services.instance(&service.name, NOWHERE).ttl(NOWHERE_TTL);
    if !service.grpc_services.is_empty() {
        instance = instance.grpc_services(service.grpc_services.clone());
    }
    if let Some(speaks) = speaks(&service.name) {
        instance = instance.thrift(speaks);
    }
    instance.register_once().await?;
    let configured = configure().await;
    services.deregister(&service.name, NOWHERE).await?;
    configured.map(drop)
}

/// What the first instance of a Thrift service is said to speak: a node would ask one that does not say it, and nobody answers.
fn speaks(service: &str) -> Option<v1::ThriftInstance> {
    service.starts_with("thrift:").then(|| v1::ThriftInstance {
        protocol: v1::ThriftProtocol::Binary.into(),
        transport: v1::ThriftTransport::Framed.into(),
        ..v1::ThriftInstance::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_instance_of_a_thrift_service_leaves_nothing_to_find_out() {
        let said = speaks("thrift:Cart").expect("it is of Thrift");
        assert_ne!(said.protocol(), v1::ThriftProtocol::Unspecified);
        assert_ne!(said.transport(), v1::ThriftTransport::Unspecified);
        assert_eq!((speaks("shop.Cart"), speaks("http:shop")), (None, None));
    }
}
