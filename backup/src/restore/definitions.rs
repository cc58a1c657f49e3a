//! Restores cluster metadata: topic settings, schemas, groups and their cursors, handlers, roles, services and quotas.

use serde_json::Value;
use weft_common::address::redact_webhook;
use weft_proto::v1;
use weft_sdk::handlers::Binding;
use weft_sdk::{Client, Error as Refusal, ErrorCode, GroupSettings, StartAt};

use super::plan::TopicRestore;
use super::positions::Positions;
use super::retry_unknown_outcome;
use super::services::set_service;
use crate::concurrent::{commit_all, try_all};
use crate::error::Error;
use crate::format::manifest::{Cluster, Group};
use crate::format::message::{Named, read};
use crate::format::secrets::is_redacted;
use crate::restore::RestoreReport;

/// Maximum number of offset ranges in one settle request.
const RANGES: usize = 256;
/// The built-in role, which is not restored.
const ADMIN: &str = "admin";

/// Formats the error of `outcome`, if any, for the restore's report.
pub(super) fn refusal<T>(subject: String, outcome: Result<T, Refusal>) -> Option<String> {
    outcome.err().map(|error| format!("{subject}: {error}"))
}

pub(crate) fn message<M: Named>(json: &Value) -> Result<M, Error> {
    read(json).map_err(Error::Damaged)
}

/// Restores the groups of all topics, and returns the rejections of each topic. `positions` has an entry for each topic.
pub(crate) async fn groups(targets: &[TopicRestore], positions: &[Vec<Positions>]) -> Result<Vec<Vec<String>>, Error> {
    let restore = async |(topic, group): (usize, &Group)| {
        let target = &targets[topic];
        let known: v1::Group = message(&group.settings)?;
        let restored = set_group(target, &positions[topic], group, &known).await?;
        Ok((topic, refusal(format!("group {} of topic {}", known.name, target.full_name()), restored)))
    };
    let groups = targets.iter().enumerate();
    let groups = groups.flat_map(|(topic, target)| target.source.groups.iter().map(move |group| (topic, group)));
    let mut refused = vec![Vec::new(); targets.len()];
    for (topic, refusal) in commit_all(groups.map(&restore)).await? {
        refused[topic].extend(refusal);
    }
    Ok(refused)
}

/// Restores a topic's schemas and settings, and returns the rejections.
///
/// They follow the events, groups and schedules, some of which they could reject: older releases did not check the rules between
/// topic features.
pub(super) async fn settings(target: &TopicRestore, has_all_groups: bool) -> Result<Vec<String>, Error> {
    let topics = target.client.topics();
    let name = target.full_name();
    let schemas: Result<Vec<v1::Schema>, Error> = target.source.schemas.iter().map(message).collect();
    let mut refused: Vec<String> =
        refusal(format!("schema of topic {name}"), set_schemas(&target.client, &target.name, schemas?).await)
            .into_iter()
            .collect();
    let mut settings: v1::ConfigureTopicRequest = message(&target.source.settings)?;
    settings.retention = target.settings.retention;
    // If a group is missing, retention of acked events stays off, or it would delete events that this group has not consumed.
    if !has_all_groups
        && let Some(retention) = &mut settings.retention
        && retention.acked.take() == Some(true)
    {
        refused.push(format!("retention of acked events in topic {name}: one of its groups is missing"));
    }
    // An existing topic keeps a higher event size limit, unless the backup's was lowered.
    let event_bytes_max = settings.event_bytes_max.filter(|_| target.settings.event_bytes_peak > 0);
    let change = v1::ConfigureTopicRequest {
        name: target.name.clone(),
        event_bytes_max,
        partitions: None,
        restored: true,
        ..settings
    };
    refused.extend(refusal(format!("settings of topic {name}"), topics.change(change).await));
    Ok(refused)
}

/// Adds the schema versions that the topic lacks, then sets its compatibility rule.
pub(crate) async fn set_schemas(client: &Client, topic: &str, versions: Vec<v1::Schema>) -> Result<(), Refusal> {
    let Some(newest) = versions.last().cloned() else { return Ok(()) };
    let schemas = client.schemas();
    let there = match schemas.describe(topic, None).await {
        Ok(schema) => schema.version as usize,
        Err(error) if error.code() == ErrorCode::NotFound => 0,
        Err(error) => return Err(error),
    };
    for version in with_fillers(&versions).skip(there) {
        schemas.restore(topic, version.definition.clone().unwrap_or_default()).await?;
    }
    let rule = newest.compatibility();
    schemas.set(topic, newest.definition.unwrap_or_default(), rule).await.map(drop)
}

/// Returns one schema for each version number from 1 on, so that the retained versions keep their numbers.
///
/// The two oldest alternate in place of those that were dropped, because setting the same definition twice adds no version. The
/// registry drops these fillers in turn.
fn with_fillers(versions: &[v1::Schema]) -> impl Iterator<Item = &v1::Schema> {
    let dropped = match versions {
        [oldest, _, ..] => oldest.version.saturating_sub(1) as usize,
        _ => 0,
    };
    (1..=dropped).rev().map(|distance| &versions[distance % 2]).chain(versions)
}

/// Offset ranges of a topic: partition, first offset and last offset.
type Ranges = Vec<(u32, u64, u64)>;

async fn set_group(
    target: &TopicRestore,
    positions: &[Positions],
    group: &Group,
    known: &v1::Group,
) -> Result<Result<(), Refusal>, Error> {
    let mut done = Ranges::new();
    let mut redeliveries = Ranges::new();
    for cursor in &group.cursors {
        let cursor: v1::GroupCursor = message(cursor)?;
        let Some(partition) = positions.get(cursor.partition as usize) else { continue };
        done.extend(
            partition.numbering.acked(&cursor).into_iter().map(|(first, last)| (cursor.partition, first, last)),
        );
        let pending = partition.redeliveries.get(&known.id).into_iter().flatten();
        redeliveries.extend(pending.map(|offset| (cursor.partition, *offset, *offset)));
    }
    let mut settings = known.settings.clone().unwrap_or_default();
    if target.name != target.source.name {
        // It belongs to the group of the original topic.
        settings.dead_letter_topic = None;
    }
    Ok(place_group(target, known, settings, &done, &redeliveries).await)
}

/// Creates a group, which stays paused until it has its position.
async fn place_group(
    target: &TopicRestore,
    known: &v1::Group,
    settings: GroupSettings,
    done: &[(u32, u64, u64)],
    redeliveries: &[(u32, u64, u64)],
) -> Result<(), Refusal> {
    let groups = target.client.groups();
    let topic = &target.name;
    let group = &known.name;
    let paused = GroupSettings { paused: Some(true), ..settings.clone() };
    match retry_unknown_outcome(|| groups.create_for(&known.owner, topic, group, StartAt::Earliest, paused.clone()))
        .await
    {
        Ok(_) => {}
        // An earlier attempt created it.
        Err(error) if error.code() == ErrorCode::FailedPrecondition => {}
        Err(error) => return Err(error),
    }
    for ranges in done.chunks(RANGES) {
        groups.skip(topic, group, ranges).await?;
    }
    for ranges in redeliveries.chunks(RANGES) {
        groups.redeliver(topic, group, ranges).await?;
    }
    groups.configure(topic, group, settings).await.map(drop)
}

/// Binds the handlers of all topics, and adds the rejections to `report`.
///
/// A handler with secrets stays unbound, because it would reject unsigned events until they are dead-lettered. So does a
/// webhook whose URL is redacted. That is only a warning, because a rejection would block the promotion of a standby.
pub(crate) async fn handlers(targets: &[TopicRestore], report: &mut RestoreReport) -> Result<(), Error> {
    let mut bindings = Vec::new();
    for target in targets {
        for handler in target.source.groups.iter().filter_map(|group| group.handler.as_ref()) {
            let handler: v1::Handler = message(handler)?;
            if handler.secret_count == 0 && !is_redacted(&handler) {
                bindings.push(bind(target, handler));
                continue;
            }
            report.warnings.push(format!(
                "the handler of group {} of topic {} was not restored, because its secrets are not copied; bind {} with \
                 `weft handler bind{}{}`{}",
                handler.group,
                target.full_name(),
                weft_batch::handler_name(&redact_webhook(&handler.service), &handler.method),
                if handler.skip_handshake { " --skip-handshake" } else { "" },
                if handler.secret_count > 0 { " --secret-file" } else { "" },
                if handler.structured { " and `--structured`" } else { "" },
            ));
        }
    }
    let refusals = try_all(bindings).await?;
    report.refused.extend(refusals.into_iter().flatten());
    Ok(())
}

async fn bind(target: &TopicRestore, handler: v1::Handler) -> Result<Option<String>, Error> {
    let to = weft_batch::handler_name(&handler.service, &handler.method);
    let binding = Binding { structured: handler.structured, ..Binding::default() };
    let bound = target
        .client
        .handlers()
        .skip_handshake(handler.skip_handshake)
        .bind(&target.name, &handler.group, &to, binding)
        .await;
    Ok(refusal(format!("handler of group {} of topic {}", handler.group, target.full_name()), bound))
}

/// Restores roles, grants and credentials, and returns the rejections.
pub(crate) async fn access(client: &Client, cluster: &Cluster, replaces_passwords: bool) -> Result<Vec<String>, Error> {
    let access = client.access();
    let mut refused = Vec::new();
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
    if let Some(credentials) = &cluster.credentials {
        refused.extend(credentials.restore(client, replaces_passwords).await?);
    }
    Ok(refused)
}

/// Restores services and quotas. Quotas come last, because they could block the rest.
pub(crate) async fn cluster(client: &Client, cluster: &Cluster) -> Result<Vec<String>, Error> {
    let access = client.access();
    let mut refused = Vec::new();
    let described: Vec<v1::ConfigureServiceRequest> =
        cluster.descriptors.iter().map(message).collect::<Result<_, _>>()?;
    let restore_service = async |service: &Value| {
        let service: v1::Service = message(service)?;
        let its = described.iter().find(|it| (&it.namespace, &it.service) == (&service.namespace, &service.name));
        let descriptors = its.map(|its| its.descriptors.clone());
        let set = set_service(&client.in_namespace(&service.namespace), &service, descriptors).await;
        Ok(refusal(format!("settings of service {}/{}", service.namespace, service.name), set))
    };
    refused.extend(try_all(cluster.services.iter().map(&restore_service)).await?.into_iter().flatten());
    for quota in &cluster.quotas {
        let quota: v1::Quota = message(quota)?;
        refused.extend(refusal(format!("quota of namespace {}", quota.namespace), access.set_quota(quota).await));
    }
    Ok(refused)
}
