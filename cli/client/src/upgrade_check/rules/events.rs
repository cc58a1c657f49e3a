//! The steps for topics, groups and handlers.

use std::collections::BTreeSet;

use weft_cluster_base::filter::Filter;
use weft_cluster_registry::registry::{Webhook, is_call_topic, names};
use weft_proto::v1::{Group, Handler, Partitioner, Topic};

use super::{Affected, ClusterState, Rule, Unread};
use crate::upgrade_check::state::Namespaced;

pub(super) const RULES: &[Rule] = &[
    Rule {
        about: "filters",
        effect: "these filters probably skip events by mistake; they keep their meaning, but cannot be set again",
        remedy: "correct them with `weft group configure --filter`, or double-quote the text",
        find: Some(misleading_filters),
    },
    Rule {
        about: "deleted keys",
        effect: "typed handlers of the new SDKs dead-letter a key's deletion in these groups, instead of acking it unseen",
        remedy: "add the deletion callback before you upgrade their SDK",
        find: Some(groups_of_compacted_topics),
    },
    Rule {
        about: "compacted topics",
        effect: "partitions can no longer be added to these topics, because a deletion would miss a key's old value",
        remedy: "to allow it, add cleanup.policy to their kafka_settings with `weft apply`",
        find: Some(compacted_topics),
    },
    Rule {
        about: "event IDs",
        effect: "a shard that cannot hold all IDs of their windows rejects new ones, instead of evicting old ones",
        remedy: "shorten the windows of these topics if a shard gets 2,000,000 IDs within them",
        find: Some(topics_beyond_id_limit),
    },
    Rule {
        about: "handler paths",
        effect: "only nodes can call these paths, and those below them",
        remedy: "move direct callers and pages to another path",
        find: Some(handler_paths),
    },
    Rule {
        about: "webhooks",
        effect: "exports hide the paths of these webhooks, and a 410 pauses them instead of unbinding them",
        remedy: "set the variable that `path_env` names when you apply an export, and unsubscribe with `weft handler unbind`",
        find: Some(|state| Ok(webhooks(state)?.map(|(handler, _)| describe_handler(handler)).collect())),
    },
    Rule {
        about: "applications",
        effect: "a consumer fails if its group's filter is narrower than its own, new topics and groups have other defaults, \
                 and the new SDKs need newer runtimes and report more failures",
        remedy: "compare applications with the upgrade steps in CHANGELOG.md",
        find: None,
    },
];

pub(super) fn describe_group(group: &Namespaced<Group>) -> String {
    format!("group {} of topic {}/{}", group.object.name, group.namespace, group.object.topic)
}

/// Omits a webhook's URL, which can hold a secret.
pub(super) fn describe_handler(handler: &Namespaced<Handler>) -> String {
    format!("handler {} of topic {}/{}", handler.object.group, handler.namespace, handler.object.topic)
}

pub(super) fn webhooks(state: &ClusterState) -> Result<impl Iterator<Item = (&Namespaced<Handler>, Webhook)>, Unread> {
    let handlers = state.handlers.as_ref()?.iter();
    Ok(handlers.filter_map(|handler| Some((handler, Webhook::read(&handler.object.service).ok()?))))
}

fn misleading_filters(state: &ClusterState) -> Affected {
    let mut objects = Vec::new();
    for group in state.groups.as_ref()? {
        if let Some(settings) = &group.object.settings
            && let Err(error) = Filter::check(settings.filter())
        {
            objects.push(format!("{}: {error}", describe_group(group)));
        }
    }
    Ok(objects)
}

fn topics_beyond_id_limit(state: &ClusterState) -> Affected {
    if !state.status.limits_reached.iter().any(|reached| reached.limit == "dedup_ids_max") {
        return Ok(Vec::new());
    }
    let topics = state.topics.as_ref()?.iter().filter(|topic| topic.dedup_window_ms > 0);
    Ok(topics.map(|topic| format!("topic {}/{}", topic.namespace, topic.name)).collect())
}

/// Returns the compacted topics of applications.
fn compacted(state: &ClusterState) -> Result<impl Iterator<Item = &Topic>, Unread> {
    let topics = state.topics.as_ref()?.iter();
    Ok(topics.filter(|topic| topic.retention.unwrap_or_default().compacted() && !is_call_topic(&topic.name)))
}

fn groups_of_compacted_topics(state: &ClusterState) -> Affected {
    let topics: BTreeSet<_> = compacted(state)?.map(|topic| (&topic.namespace, &topic.name)).collect();
    let groups = state.groups.as_ref()?.iter();
    Ok(groups.filter(|group| topics.contains(&(&group.namespace, &group.object.topic))).map(describe_group).collect())
}

fn compacted_topics(state: &ClusterState) -> Affected {
    let affected = compacted(state)?.filter(|topic| {
        topic.partitioner() == Partitioner::Murmur2 && !topic.kafka_settings.contains_key("cleanup.policy")
    });
    Ok(affected.map(|topic| format!("topic {}/{}", topic.namespace, topic.name)).collect())
}

fn handler_paths(state: &ClusterState) -> Affected {
    let mut objects = Vec::new();
    for handler in state.handlers.as_ref()? {
        let Handler { service, method, .. } = &handler.object;
        if service.starts_with(names::HTTP) && !service.contains("://") {
            objects.push(format!("/{method} of {service} ({})", describe_handler(handler)));
        }
    }
    Ok(objects)
}
