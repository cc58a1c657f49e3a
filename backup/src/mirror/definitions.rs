//! Applies the definitions that the standby's readers need before a promotion: schemas, access rules and credentials.
//!
//! Whatever the source has removed is removed too. A reversed standby still has its services and quotas, and a promotion only sets
//! those that the source has.

use std::collections::BTreeSet;

use serde_json::Value;
use weft_proto::v1::{Grant, Quota, Schema, Service};
use weft_sdk::{Client, ErrorCode, Retry};

use super::Checkpoint;
use super::checkpoint::{RemovedRules, TopicCheckpoint};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::Cluster;
use crate::restore::definitions::{access, message, set_schemas};
use crate::restore::services::{has_settings, reset_service};

impl RemovedRules {
    /// Returns the definitions that any checkpoint of `earlier` has, and `checkpoint` lacks.
    pub(super) fn since(earlier: &[&Checkpoint], checkpoint: &Checkpoint) -> Result<RemovedRules, Error> {
        let mut removed = RemovedRules::default();
        let Some(after) = &checkpoint.cluster else { return Ok(removed) };
        for before in earlier.iter().filter_map(|checkpoint| checkpoint.cluster.as_ref()) {
            removed.roles.extend(role_names(before).difference(&role_names(after)).cloned());
            removed.grants.extend(without(&before.grants, &after.grants));
            removed.services.extend(configured_services(before)?.difference(&configured_services(after)?).cloned());
            removed.quotas.extend(limited_namespaces(before)?.difference(&limited_namespaces(after)?).cloned());
        }
        Ok(removed)
    }
}

fn configured_services(cluster: &Cluster) -> Result<BTreeSet<(String, String)>, Error> {
    let services: Vec<Service> = cluster.services.iter().map(message).collect::<Result<_, _>>()?;
    Ok(services.into_iter().filter(has_settings).map(|service| (service.namespace, service.name)).collect())
}

fn limited_namespaces(cluster: &Cluster) -> Result<BTreeSet<String>, Error> {
    cluster.quotas.iter().map(|quota| Ok(message::<Quota>(quota)?.namespace)).collect()
}

fn role_names(cluster: &Cluster) -> BTreeSet<String> {
    cluster.roles.iter().filter_map(|role| Some(role["name"].as_str()?.to_owned())).collect()
}

fn without(all: &[Value], others: &[Value]) -> Vec<Value> {
    let others: BTreeSet<String> = others.iter().map(Value::to_string).collect();
    all.iter().filter(|it| !others.contains(&it.to_string())).cloned().collect()
}

/// Applies what differs from the checkpoint `applied`, and returns the rejections. Idempotent.
pub(super) async fn apply(
    client: &Client,
    checkpoint: &Checkpoint,
    applied: &Checkpoint,
) -> Result<Vec<String>, Error> {
    let Some(cluster) = &checkpoint.cluster else { return Ok(Vec::new()) };
    let nothing = Cluster::default();
    let before = applied.cluster.as_ref().unwrap_or(&nothing);
    let added = Cluster {
        roles: without(&cluster.roles, &before.roles),
        grants: without(&cluster.grants, &before.grants),
        credentials: cluster.credentials.clone().filter(|_| cluster.credentials != before.credentials),
        ..Cluster::default()
    };
    let mut refused = access(client, &added, true).await?;
    for grant in &checkpoint.removed.grants {
        let Grant { role, to } = message(grant)?;
        refused
            .extend(rejection(&format!("removal of role {role} from {to}"), client.access().revoke(&role, &to).await)?);
    }
    for role in &checkpoint.removed.roles {
        refused.extend(rejection(&format!("deletion of role {role}"), client.access().delete_role(role).await)?);
    }
    for (namespace, name) in &checkpoint.removed.services {
        let reset = reset_service(&client.in_namespace(namespace), name).await;
        refused.extend(rejection(&format!("removal of the settings of service {namespace}/{name}"), reset)?);
    }
    for namespace in &checkpoint.removed.quotas {
        let deleted = client.access().set_quota(Quota { namespace: namespace.clone(), ..Quota::default() }).await;
        refused.extend(rejection(&format!("deletion of the quota of namespace {namespace}"), deleted.map(drop))?);
    }

    let changed = checkpoint
        .topics
        .iter()
        .filter(|(id, topic)| applied.topics.get(id).is_none_or(|it| it.schemas != topic.schemas));
    refused.extend(try_all(changed.map(|(_, topic)| apply_schemas(client, topic))).await?.into_iter().flatten());
    Ok(refused)
}

/// Describes a permanent error. A missing object needs no change, and a temporary error fails the round.
fn rejection(subject: &str, outcome: Result<(), weft_sdk::Error>) -> Result<Option<String>, Error> {
    match outcome {
        Err(error) if error.retry() != Retry::Never => Err(error.into()),
        Err(error)
            if !matches!(error.code(), ErrorCode::NotFound | ErrorCode::UnknownTopic | ErrorCode::UnknownService) =>
        {
            Ok(Some(format!("{subject}: {error}")))
        }
        _ => Ok(None),
    }
}

async fn apply_schemas(client: &Client, topic: &TopicCheckpoint) -> Result<Option<String>, Error> {
    let versions = topic.schemas.iter().map(message).collect::<Result<_, _>>()?;
    let replaced = replace_schemas(&client.in_namespace(&topic.saved.namespace), &topic.saved.name, versions).await;
    rejection(&format!("schema of topic {}", topic.saved.full_name()), replaced)
}

async fn replace_schemas(client: &Client, topic: &str, versions: Vec<Schema>) -> Result<(), weft_sdk::Error> {
    match client.schemas().describe(topic, None).await {
        Ok(newest)
            if versions.iter().any(|it| (it.version, &it.definition) == (newest.version, &newest.definition)) => {}
        // The source's schema was deleted since.
        Ok(_) => client.schemas().delete(topic).await?,
        Err(error) if error.code() == ErrorCode::NotFound => {}
        Err(error) => return Err(error),
    }
    set_schemas(client, topic, versions).await
}
