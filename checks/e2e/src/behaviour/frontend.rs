//! The operations that cases need from a protocol.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::Result;
use tonic::async_trait;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, ErrorCode, Event};

/// The next offset to read in each partition.
pub(super) type Cursor = BTreeMap<u32, u64>;

/// A protocol, as its clients use it. An operation that it lacks fails with [`NotApplicable`].
///
/// Errors that the node reports are a [`Rejection`]. They may be returned by the first read instead of by `join` or `observe`.
#[async_trait]
pub(super) trait Frontend: Sync {
    fn name(&self) -> &'static str;

    /// The address at which each node serves the protocol.
    fn addresses(&self, cluster: &Cluster) -> Vec<String> {
        cluster.addresses()
    }

    /// The metric that counts the open connections at those addresses.
    fn connections_gauge(&self) -> &'static str {
        "weft_api_connections_open"
    }

    /// Whether clients request each delivery. Otherwise the node pushes them.
    fn polls(&self) -> bool {
        false
    }

    /// Whether a consumer is tied to its connection. Otherwise only its ack deadline reveals a crash.
    fn has_sessions(&self) -> bool {
        true
    }

    /// Whether events travel as Kafka records, whose attributes are only headers, and which have no TTL or deduplication by ID.
    fn uses_kafka_records(&self) -> bool {
        false
    }

    /// Publishes events in one request, and returns a result for each.
    async fn publish(&self, _address: &str, _publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        Err(NotApplicable("it does not publish").into())
    }

    async fn join(&self, _address: &str, _membership: Membership<'_>) -> Result<Box<dyn Consumer>> {
        Err(NotApplicable("it has no consumer groups").into())
    }

    async fn observe(&self, _address: &str, _topic: &str, _start: Start) -> Result<Box<dyn Observer>> {
        Err(NotApplicable("it has no observers").into())
    }
}

/// A member of a consumer group.
#[async_trait]
pub(super) trait Consumer: Send {
    /// Returns the next delivery, or `None` if none arrives within `wait`.
    async fn receive(&mut self, wait: Duration) -> Result<Option<Delivery>>;

    /// Acks a delivery and waits for the commit.
    async fn ack(&mut self, token: &str) -> Result<()>;

    /// Nacks a delivery, or dead-letters it if `park` is set.
    async fn nack(&mut self, token: &str, reason: &str, park: bool) -> Result<()>;

    /// Leaves the group gracefully.
    async fn leave(self: Box<Self>) -> Result<()> {
        Err(NotApplicable("its consumers cannot leave").into())
    }

    /// Ends the subscription as client libraries do when the application throws an exception.
    async fn abort(self: Box<Self>) -> Result<()> {
        Err(NotApplicable("it cannot abort a subscription").into())
    }
}

/// A reader without a group.
#[async_trait]
pub(super) trait Observer: Send {
    /// Returns the next event and the cursor that resumes after it, or `None` if none arrives within `wait`.
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>>;
}

pub(super) struct Publish<'a> {
    pub(super) topic: &'a str,
    pub(super) events: &'a [Event],
    pub(super) ack: Ack,
}

pub(super) struct Membership<'a> {
    pub(super) topic: &'a str,
    pub(super) group: &'a str,
    /// The number of events that the consumer may hold.
    pub(super) prefetch: u32,
}

#[derive(Clone, Debug)]
pub(super) enum Start {
    Earliest,
    Cursor(Cursor),
}

/// The parts of a receipt that all protocols have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) partition: u32,
    pub(super) offset: Option<u64>,
    pub(super) ticket: Option<u64>,
    pub(super) duplicate: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Delivery {
    pub(super) event: Event,
    pub(super) attempt: u32,
    /// Identifies the delivery to the consumer that received it.
    pub(super) token: String,
}

/// An error that Weft reported.
#[derive(Clone, Debug)]
pub(super) struct Rejection {
    pub(super) code: ErrorCode,
    pub(super) message: String,
}

impl fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}: {}", self.code, self.message)
    }
}

impl std::error::Error for Rejection {}

impl From<weft_sdk::Error> for Rejection {
    fn from(error: weft_sdk::Error) -> Rejection {
        Rejection { code: error.code(), message: error.to_string() }
    }
}

/// The protocol cannot express a case, for this reason.
#[derive(Debug)]
pub(super) struct NotApplicable(pub(super) &'static str);

impl fmt::Display for NotApplicable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "not applicable: {}", self.0)
    }
}

impl std::error::Error for NotApplicable {}
