//! Finds the topics of a Metadata request, and creates missing ones if that is allowed.

use std::collections::BTreeSet;

use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{State, names};
use weft_kafka_wire::{ErrorCode, Uuid};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{self, Permission};

use crate::admin::{default_topic, is_kafka_internal};
use crate::context::RequestContext;
use crate::topic_ids::{TopicIdResolver, latest_registry};

/// Maximum number of topics that one request creates. Clients retry for the others.
const AUTO_CREATIONS_MAX: usize = 32;

/// A topic that exists.
pub(super) struct FoundTopic {
    pub(super) id: TopicId,
    pub(super) partitions: u32,
}

impl From<&TopicRecord> for FoundTopic {
    fn from(record: &TopicRecord) -> FoundTopic {
        FoundTopic { id: TopicId(record.id), partitions: record.partitions }
    }
}

/// The result for one topic name.
pub(super) struct TopicLookup {
    pub(super) name: String,
    pub(super) result: Result<FoundTopic, ErrorCode>,
}

impl TopicLookup {
    fn is_missing(&self) -> bool {
        matches!(self.result, Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION))
    }
}

/// Returns the namespace's topics that the caller may see.
pub(super) async fn all_topics(context: &RequestContext) -> Vec<TopicLookup> {
    let latest = latest_registry(context).await;
    let view = context.view();
    latest
        .as_ref()
        .unwrap_or(&view.registry)
        .topics(&context.namespace)
        .filter(|topic| access::may_see_topic(&view, &context.caller, &context.namespace, &topic.name))
        .map(|topic| TopicLookup { name: topic.name.clone(), result: Ok(topic.into()) })
        .collect()
}

/// Looks up topics by name. A name that is repeated has one result, so a small request cannot cause a large response.
pub(super) async fn named_topics(
    context: &RequestContext,
    mut names: Vec<String>,
    client_allows_creation: bool,
) -> Vec<TopicLookup> {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let local = context.view().registry.clone();
    let look_up = |name: String| {
        let result = check_name(context, &name).and_then(|()| find(context, &local, &name));
        TopicLookup { name, result }
    };
    let mut lookups: Vec<TopicLookup> = names.into_iter().map(look_up).collect();
    if !lookups.iter().any(TopicLookup::is_missing) {
        return lookups;
    }

    // A topic that was just created through another node may not be in this node's replica yet.
    let latest = latest_registry(context).await;
    for lookup in lookups.iter_mut().filter(|lookup| lookup.is_missing()) {
        lookup.result = match &latest {
            Some(latest) => find(context, latest, &lookup.name),
            None => Err(ErrorCode::LEADER_NOT_AVAILABLE),
        };
    }
    if client_allows_creation && context.frontend.config.auto_create_topics {
        create_missing(context, &mut lookups).await;
    }
    lookups
}

/// Looks up a topic by its UUID. An error does not reveal the topic's name.
pub(super) async fn topic_by_uuid(
    context: &RequestContext,
    resolver: &mut TopicIdResolver<'_>,
    uuid: Uuid,
) -> Result<TopicLookup, ErrorCode> {
    let topic = resolver.resolve(uuid).await.map_err(|code| match code {
        ErrorCode::NOT_LEADER_OR_FOLLOWER => ErrorCode::LEADER_NOT_AVAILABLE,
        code => code,
    })?;
    check_name(context, &topic.name)?;
    Ok(TopicLookup { name: topic.name.clone(), result: Ok(topic.into()) })
}

fn check_name(context: &RequestContext, name: &str) -> Result<(), ErrorCode> {
    names::check_topic("topic", name).map_err(|_| ErrorCode::INVALID_TOPIC_EXCEPTION)?;
    let visible = context.frontend.backends.topics.check_visible(&context.caller, &context.namespace, name);
    visible.map_err(|_| ErrorCode::TOPIC_AUTHORIZATION_FAILED)
}

fn find(context: &RequestContext, registry: &State, name: &str) -> Result<FoundTopic, ErrorCode> {
    registry.topic(&context.namespace, name).map(FoundTopic::from).ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)
}

/// A topic that the caller may not create stays unknown. An authorization error would stop a consumer that is waiting for it.
async fn create_missing(context: &RequestContext, lookups: &mut [TopicLookup]) {
    let view = context.view();
    let mut creations = Vec::new();
    for lookup in lookups {
        let topic = Resource::Topic(&context.namespace, &lookup.name);
        let may_create =
            || !is_kafka_internal(&lookup.name) && access::permits(&view, &context.caller, Permission::Admin, topic);
        if !lookup.is_missing() || !may_create() {
            continue;
        }
        lookup.result = Err(ErrorCode::LEADER_NOT_AVAILABLE);
        if creations.len() < AUTO_CREATIONS_MAX {
            creations.push(create(context, lookup));
        }
    }
    futures::future::join_all(creations).await;
}

async fn create(context: &RequestContext, lookup: &mut TopicLookup) {
    let request = default_topic(context, &lookup.name);
    lookup.result = match context.frontend.backends.topics.create(&context.caller, request).await {
        Ok(topic) => Ok(FoundTopic { id: TopicId(topic.id), partitions: topic.partitions }),
        // Another client created it first.
        Err(error) if error.code() == v1::ErrorCode::TopicExists => {
            let latest = latest_registry(context).await;
            latest.map_or(Err(ErrorCode::LEADER_NOT_AVAILABLE), |latest| find(context, &latest, &lookup.name))
        }
        Err(error) => {
            tracing::debug!(topic = lookup.name, reason = error.message, "cannot create a topic for a Kafka client");
            match error.retry() {
                v1::Retry::Never => Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
                _ => Err(ErrorCode::LEADER_NOT_AVAILABLE),
            }
        }
    };
}
