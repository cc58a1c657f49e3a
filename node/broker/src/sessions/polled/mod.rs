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
use weft_host::Tasks;
use weft_proto::v1::{Error, ErrorCode, Event};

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

/// Decodes a delivered event.
///
/// # Errors
///
/// Fails if the stored record is not a valid event.
pub fn decode_event(record: Bytes) -> Result<Event, Error> {
    Event::decode(record).map_err(|reason| error(ErrorCode::Corrupt, format!("cannot decode an event: {reason}")))
}
