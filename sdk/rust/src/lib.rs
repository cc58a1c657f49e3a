//! The Rust client for Weft, a service mesh and event bus.
//!
//! A [`Client`] connects to one of the nodes it is given, discovers the others, and fails over between them. It
//! requires a Tokio runtime.
//!
//! ```no_run
//! # async fn example() -> Result<(), weft_sdk::Error> {
//! use weft_sdk::{Client, event};
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! client.topics().create("orders", 8).await?;
//!
//! let producer = client.producer("orders").open().await?;
//! let receipt = producer.send(event("customer-7", "one espresso")).await?.await?;
//! println!("stored in partition {} at offset {:?}", receipt.partition, receipt.offset);
//! producer.close().await?;
//!
//! let mut consumer = client.subscriber("orders").group("kitchen").await?;
//! let delivery = consumer.next().await?;
//! println!("received {:?}", delivery.event.data);
//! delivery.handle.ack();
//! consumer.close().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Entry points
//!
//! - [`Client::send`] and [`Producer`] publish events in batches, without duplicates and in order per partition.
//!   [`Client::publish`] is a single request.
//! - [`Client::consumer`] joins a consumer group, with a handler or as a [`Consumer`] that returns one event at a time.
//! - [`Serializer`] converts events from and to values, as [`Json`] or [`Protobuf`].
//! - [`KeyValue`] uses a compacted topic as a key-value store.
//! - [`Observer`] reads a topic without a group, from any position.
//! - [`Client::request`] and [`Client::reply`] implement request-reply over a topic.
//! - [`Handlers`] pushes a group's events to a service or webhook.
//! - [`Services`] registers service instances, and [`Client::channel`] connects a generated gRPC client to the cluster.
//! - [`SlotWatch`] and [`EpochFence`] support servers that use [key ownership](ownership).
//! - [`Topics`], [`Groups`], [`Schedules`] and [`Schemas`] manage those resources. [`Parked`] lists a group's
//!   dead-lettered events.
//! - [`Traffic`] reports call rates, success rates and latencies, and taps calls.
//! - [`Cluster`] manages nodes and shards, and [`Access`] manages roles, tokens and quotas.
//!
//! # Timeouts
//!
//! Wrap any call in [`tokio::time::timeout`]. Cancelling a wait for an event or a delivery loses nothing. A cancelled request may
//! still take effect, and an event that a producer has accepted is still published.
//!
//! # Cargo features
//!
//! `opentelemetry` reports client metrics, and propagates trace context and baggage, through OpenTelemetry's global providers.
//!
//! # Common errors
//!
//! Every fallible operation returns an [`Error`]. In the `Errors` sections of this documentation, `Invalid`,
//! `Unreachable` and `Closed` are variants of [`Error`]. Other names, such as `UnknownTopic`, are values of
//! [`Error::code`].
//!
//! Requests are retried where that is safe, for up to [`Builder::timeout`]. In addition to the errors it lists, any
//! request can fail with:
//!
//! - `Unreachable` if no node could be reached. The request was not sent.
//! - `OutcomeUnknown` or `Deadline` if the connection was lost or the request timed out. It may have taken effect.
//! - `Unauthenticated` or `PermissionDenied` if the cluster enforces access control.
//! - `NotReady`, `NoOwner` or `Overloaded` if a temporary condition outlasts the timeout.
//!
//! [`Error::retry`] reports whether the application can safely retry.

mod client;
mod connect;
mod connection_state;
mod environment;
mod error;
mod failover_channel;
mod manager;
mod monitored_channel;
mod release;
mod request;
mod serializer;
#[cfg_attr(not(feature = "opentelemetry"), path = "telemetry_disabled.rs")]
mod telemetry;
mod tls;
mod token;
mod transport;

pub mod access;
pub mod backups;
pub mod calls;
pub mod cluster;
pub mod groups;
pub mod handlers;
mod jobs;
pub mod kafka_groups;
pub mod kafka_transactions;
pub mod key_value;
pub mod ownership;
pub mod parked;
pub mod producer;
pub mod schedules;
pub mod schemas;
pub mod services;
pub mod subscriber;
pub mod testing;
pub mod topics;
pub mod traffic;

pub use access::Access;
pub use calls::Calls;
pub use client::{Builder, Client};
pub use cluster::Cluster;
pub use connect::{Connector, Io, channel, explain, server_address};
pub use connection_state::ConnectionState;
pub use error::{ConnectFailure, ConnectFailureKind, Error, ErrorCode, Retry};
pub use failover_channel::FailoverChannel;
pub use groups::Groups;
pub use handlers::Handlers;
pub use jobs::JobHandle;
pub use kafka_groups::KafkaGroups;
pub use kafka_transactions::KafkaTransactions;
pub use key_value::{KeyValue, Lock, LockBuilder};
pub use ownership::{EpochFence, SlotChange, SlotWatch};
pub use parked::{Parked, ParkedEvent};
pub use producer::{EventReceipt, Pending, Producer, ProducerBuilder, Published};
pub use schedules::{Schedules, replacing};
pub use schemas::Schemas;
pub use serializer::{Json, Protobuf, Serializer, route_deletions, typed};
pub use services::{InstanceBuilder, Registration, ServiceSettings, Services};
pub use subscriber::{Consumer, Delivery, Handle, Observed, ObservedBatch, Observer, StartAt, SubscriberBuilder};
pub use subscriber::{ConsumerBuilder, HandlerError, PauseSwitch};
pub use tls::Tls;
pub use token::{Channel, Token};
pub use topics::Topics;
pub use traffic::Traffic;
pub use weft_proto::v1::{
    Ack, Balance, CatchUp, ClusterStatus, Compatibility, Compression, Cron, Decision, Event, EventsWay, FlowPrediction,
    Grant, Group, GroupCursor, GroupDescription, GroupFlow, GroupPosition, GroupSettings, Handled, HandledAs,
    HealthCheck, Instance, Job, JobState, Member, MemberState, PartitionDescription, Permission, ProtobufSchema, Quota,
    Receipt, RegisterInstanceResponse, Retention, Role, Schedule, ScheduleDescription, Schema, SchemaDefinition,
    Service, ServiceDescription, Shard, ThriftInstance, ThriftProtocol, ThriftSchema, ThriftTransport, Ticket,
    TicketState, Topic, TopicDescription, Version,
};
pub use weft_proto::v1::{CheckNodeStopResponse, MoveProgress, NodeScrub, PlacementSettings, ScrubPass};
pub use weft_proto::v1::{
    CircuitBreaker, ConcurrencyLimit, ConfigureServiceRequest, DurableCalls, FaultInjection, HeaderRoute, KeyOwnership,
    Mirror, OutlierDetection, Policy, RateLimit, RetryPolicy, SplitTarget, Subset, ZonePreference,
};
pub use weft_proto::v1::{
    CreateTopicRequest, DelayedEvent, LostEvents, Output, Partitioner, RawHeader, TruncatedPartition,
};
pub use weft_proto::v1::{FailingEvent, ListPendingEventsRequest, ListPendingEventsResponse, PendingEvent};
pub use weft_proto::v1::{ListDecisionsResponse as Decisions, health_check, schedule, schema_definition};

/// Creates an event with a key and data, leaving all other attributes empty.
///
/// Events with the same key go to the same partition and are delivered in order. Events with an empty key are
/// unordered.
///
/// # Examples
///
/// ```
/// use weft_sdk::{Event, event};
///
/// let order = Event { id: "order-17".into(), r#type: "order.placed".into(), ..event("customer-7", "one espresso") };
/// assert_eq!(order.key, "customer-7");
/// ```
pub fn event(key: impl Into<bytes::Bytes>, data: impl Into<bytes::Bytes>) -> Event {
    Event { key: key.into(), data: data.into(), ..Event::default() }
}

/// Creates an output: an event that [`Handle::ack_and_publish`] publishes to a topic in the namespace of the acked event.
pub fn output(topic: impl Into<String>, event: Event) -> Output {
    Output { topic: topic.into(), event: Some(event), ..Output::default() }
}

/// The event header that holds the W3C trace context.
const TRACEPARENT: &str = "traceparent";

/// Attaches a W3C trace context to an event, so that the trace continues in handlers and subscribers.
///
/// `parent` is the `traceparent` of the publishing span, in the form `00-TRACE-SPAN-FLAGS`. Nodes ignore a malformed
/// value.
///
/// # Examples
///
/// ```
/// use weft_sdk::{event, traced, traceparent};
///
/// let parent = "00-5d1c8a7e903b4f26a1c47e08b2d9f361-7a3e91c04b58d2f6-01";
/// let order = traced(event("customer-7", "one espresso"), parent);
/// assert_eq!(traceparent(&order), Some(parent));
/// ```
pub fn traced(mut event: Event, parent: impl Into<String>) -> Event {
    event.headers.insert(TRACEPARENT.to_owned(), parent.into());
    event
}

/// Returns the W3C trace context that an event was published with, over any protocol.
///
/// Use it as the parent of the span that handles the event.
pub fn traceparent(event: &Event) -> Option<&str> {
    event.headers.get(TRACEPARENT).map(String::as_str)
}

/// Creates a tombstone: an event that deletes a key from a compacted topic.
///
/// Compaction removes the key's earlier events, and later the tombstone itself.
pub fn tombstone(key: impl Into<bytes::Bytes>) -> Event {
    Event { key: key.into(), r#type: weft_batch::TOMBSTONE.to_owned(), ..Event::default() }
}

/// Compiles the code samples of the manual's SDK guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/clients/rust.md")]
struct Guide;

/// Compiles the sample of the page on outputs as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/events/ack-and-publish.md")]
struct OutputsGuide;

/// Compiles the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
