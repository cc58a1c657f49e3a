//! The UUIDs by which Kafka clients tell a topic from an earlier one with the same name.

use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_kafka_wire::{ErrorCode, Uuid};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::TopicOrigin;

use crate::context::RequestContext;

/// Starts every UUID. Kafka's tools print UUIDs in base64, and would mistake one that starts with `-` for a flag.
const PREFIX: [u8; 4] = *b"weft";
/// How long a lookup waits for the registry's leader. Clients need metadata most during a failover, so this is short.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the UUID of the topic with this ID. A cluster never reuses a topic ID.
///
/// A mirror's copy has the UUID of its origin, because franz-go stops using a topic whose UUID changes.
pub(crate) fn topic_uuid(registry: &State, id: u32) -> Uuid {
    let origin = registry.topic_by_id(TopicId(id)).and_then(|topic| topic.origin);
    encode(origin.unwrap_or(TopicOrigin { cluster_id: registry.cluster_id(), topic: id }))
}

fn encode(origin: TopicOrigin) -> Uuid {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&PREFIX);
    bytes[4..12].copy_from_slice(&origin.cluster_id.to_be_bytes());
    bytes[12..].copy_from_slice(&origin.topic.to_be_bytes());
    Uuid(bytes)
}

/// Returns the ID of the topic with this UUID, unless the UUID is from another cluster and has no copy here.
pub(crate) fn topic_id(registry: &State, uuid: Uuid) -> Option<TopicId> {
    let id = TopicId(u32::from_be_bytes(*uuid.0.last_chunk()?));
    let same_id = (topic_uuid(registry, id.0) == uuid).then_some(id);
    if same_id.is_some() && registry.topic_by_id(id).is_some() {
        return same_id;
    }
    // A copy cannot always keep its origin's ID.
    let copies = registry.topics_all().filter(|topic| topic.origin.map(encode) == Some(uuid));
    copies.map(|topic| TopicId(topic.id)).max().or(same_id)
}

/// Reads the registry from its leader. Returns `None` if that does not respond.
pub(crate) async fn latest_registry(context: &RequestContext) -> Option<Arc<State>> {
    tokio::time::timeout(READ_TIMEOUT, context.frontend.backends.topics.store().read()).await.ok()?.ok()
}

/// Finds the topics that one request identifies by UUID. It consults the registry's leader at most once.
pub(crate) struct TopicIdResolver<'a> {
    context: &'a RequestContext,
    registry: Arc<State>,
    /// The error for a topic that `registry` does not know yet. Set once the leader has been consulted.
    unknown: Option<ErrorCode>,
}

impl<'a> TopicIdResolver<'a> {
    pub(crate) fn new(context: &'a RequestContext) -> TopicIdResolver<'a> {
        TopicIdResolver { context, registry: context.view().registry.clone(), unknown: None }
    }

    /// Returns a topic of the client's namespace, without authorizing the client.
    ///
    /// Fails with `UNKNOWN_TOPIC_ID`, or with `NOT_LEADER_OR_FOLLOWER` if this node cannot tell whether the topic exists.
    pub(crate) async fn resolve(&mut self, uuid: Uuid) -> Result<&TopicRecord, ErrorCode> {
        let id = topic_id(&self.registry, uuid).ok_or(ErrorCode::UNKNOWN_TOPIC_ID)?;
        let is_new = |registry: &State| registry.topic_by_id(id).is_none() && !registry.topic_gone(id);
        // A topic that was just created through another node may not be in this node's replica yet.
        if is_new(&self.registry) && self.unknown.is_none() {
            self.unknown = Some(ErrorCode::NOT_LEADER_OR_FOLLOWER);
            if let Some(latest) = Box::pin(latest_registry(self.context)).await {
                self.registry = latest;
                self.unknown = Some(ErrorCode::UNKNOWN_TOPIC_ID);
            }
        }
        match self.unknown {
            Some(code) if is_new(&self.registry) => Err(code),
            _ => {
                let topic = self.registry.topic_by_id(id);
                topic.filter(|topic| *topic.namespace == *self.context.namespace).ok_or(ErrorCode::UNKNOWN_TOPIC_ID)
            }
        }
    }
}
