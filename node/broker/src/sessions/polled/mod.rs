//! Subscriptions of clients that ask for events when they want some: what comes waits here until then. For doors whose clients
//! make calls, as those of Thrift and HTTP do.

mod consumer;
mod frames;
mod observer;
mod shared;
mod tokens;

use bytes::Bytes;
use prost::Message;
use weft_api::error;
use weft_host::Tasks;
use weft_proto::v1::{Error, ErrorCode, Event};

pub use consumer::PolledConsumer;
pub use frames::{SessionFrames, SessionRequests, SessionResponses};
pub use observer::{ObservedEvent, PolledObserver};
pub use shared::{SettleAction, SharedConsumers};
pub use tokens::{DeliveryPosition, place, ranges, read as read_tokens, write as write_token};

use super::SessionManager;

/// Bytes of events in one answer; one event may exceed it. Thrift's libraries refuse frames of more than 16 MiB.
pub const ANSWER_BYTES_MAX: usize = 4 << 20;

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

/// Where such subscriptions run. Cheap to clone.
#[derive(Clone)]
pub struct SubscriptionOpener {
    pub sessions: SessionManager,
    pub tasks: Tasks,
}

/// The event of a delivery.
///
/// # Errors
/// It cannot be read, which says that somebody has stored what is no event.
pub fn event(record: Bytes) -> Result<Event, Error> {
    Event::decode(record).map_err(|wrong| error(ErrorCode::Corrupt, format!("an event cannot be read: {wrong}")))
}
