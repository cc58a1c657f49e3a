//! Polled subscriptions, for request-based frontends such as Thrift and HTTP. Events are buffered here until the client polls.

mod consumer;
mod frames;
mod observer;
mod prefetched;
mod shared;
mod tokens;

use bytes::Bytes;
use prost::Message;
use weft_api::error;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_host::Tasks;
use weft_proto::v1::{Error, ErrorCode, Event, SubscribeOpen};

pub use super::subscribe::ClientKind;
pub use consumer::PolledConsumer;
pub use frames::{SessionFrames, SessionRequests, SessionResponses, abandon};
pub use observer::{ObservedEvent, PolledObserver};
pub use shared::{SettleAction, SharedConsumers};
pub use tokens::{DeliveryPosition, delivery_position, ranges, read as read_tokens, read_acks, write as write_token};

use super::SessionManager;

/// Maximum bytes of events in one response, which a single event may exceed. Thrift libraries reject frames over 16 MiB.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The name of a topic, a schedule or a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QualifiedName {
    pub namespace: String,
    pub name: String,
}

/// A group of a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupName {
    pub topic: QualifiedName,
    pub name: String,
}

/// Opens and runs polled subscriptions. Cheap to clone.
#[derive(Clone)]
pub struct SubscriptionOpener {
    pub sessions: SessionManager,
    pub tasks: Tasks,
}

impl SubscriptionOpener {
    /// Returns the request that joins a group in order to settle tokens with the topic ID `topic`.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the group does not exist, because joining would create it.
    pub async fn open_for_settling(&self, group: &GroupName, topic: u32) -> Result<SubscribeOpen, Error> {
        let GroupName { topic: QualifiedName { namespace, name: topic_name }, name } = group.clone();
        let exists = |registry: &State| {
            registry.topic(&namespace, &topic_name).is_some_and(|record| record.id == topic)
                && registry.group(TopicId(topic), &name).is_some()
        };
        // The node that delivered the event may have seen a new group before this one.
        let inner = &self.sessions.inner;
        if !exists(&inner.forward.view().registry) && !exists(&*inner.registry.read(inner.config.open_timeout).await?) {
            let message = format!("the token belongs to a deleted topic, or to a group {name:?} that does not exist");
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        Ok(SubscribeOpen { topic: topic_name, namespace, group: name, ..SubscribeOpen::default() })
    }
}

/// Decodes a delivered event.
///
/// # Errors
///
/// Fails if the stored record is not a valid event.
pub fn decode_event(record: Bytes) -> Result<Event, Error> {
    Event::decode(record).map_err(|reason| error(ErrorCode::Corrupt, format!("cannot decode an event: {reason}")))
}
