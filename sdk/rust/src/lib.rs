//! Weft from Rust: publish and handle events through any node of a cluster.
//!
//! A [`Client`] connects to one of the nodes it is given, learns the others from it, and goes on through
//! another one when that fails. From it come:
//!
//! - [`Producer`]: idempotent, ordered per partition, packs the final bytes of each batch itself;
//! - [`Observer`]: every event of a topic, from now, from the earliest or from an offset;
//! - [`Consumer`]: a member of a durable group, with explicit acks;
//! - [`Groups`]: their settings, and what they have [`Parked`];
//! - [`Handlers`]: pushes the events of groups to services, for programs that would rather be called;
//! - [`Services`]: registers instances and keeps them registered (calls need no SDK);
//! - [`Schedules`]: events that are published at certain times, and those that wait for theirs;
//! - [`Schemas`]: what the events of a topic must look like;
//! - [`Access`]: who may do what;
//! - [`Topics`] and [`Cluster`]: what there is, and where.
//!
//! ```no_run
//! # async fn example() -> Result<(), weft_sdk::Error> {
//! use weft_sdk::{Client, event};
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! client.topics().create("orders", 8).await?;
//! let producer = client.producer("orders").open().await?;
//! let receipt = producer.send(event("customer-7", "one espresso")).await?.await?;
//! println!("partition {} offset {:?}", receipt.partition, receipt.offset);
//! producer.close().await?;
//! # Ok(())
//! # }
//! ```

mod client;
mod connect;
mod error;
mod manager;
mod request;
mod tls;
mod token;

pub mod access;
pub mod cluster;
pub mod groups;
pub mod handlers;
pub mod parked;
pub mod producer;
pub mod schedules;
pub mod schemas;
pub mod services;
pub mod subscriber;
pub mod topics;

pub use access::Access;
pub use client::{Builder, Client};
pub use cluster::Cluster;
pub use connect::{Connector, Io, channel, explain, server_address};
pub use error::{Error, ErrorCode, Retry};
pub use groups::Groups;
pub use handlers::Handlers;
pub use parked::{Parked, ParkedEvent};
pub use producer::{EventReceipt, Pending, Producer, ProducerBuilder, Published};
pub use schedules::Schedules;
pub use schemas::Schemas;
pub use services::{InstanceBuilder, Registration, ServiceSettings, Services};
pub use subscriber::{Consumer, Delivery, Handle, Observed, ObservedBatch, Observer, StartAt, SubscriberBuilder};
pub use tls::Tls;
pub use token::{Channel, Token};
pub use topics::Topics;
pub use weft_proto::v1::{
    Ack, Balance, ClusterStatus, Compatibility, Compression, Decision, Event, EventsWay, FlowPrediction, Grant, Group,
    GroupCursor, GroupDescription, GroupFlow, GroupPosition, GroupSettings, Handled, HandledAs, HealthCheck, Instance,
    Member, MemberState, PartitionDescription, Permission, ProtobufSchema, Quota, Receipt, RegisterInstanceResponse,
    Retention, Role, Schedule, ScheduleDescription, Schema, SchemaDefinition, Service, ServiceDescription, Shard,
    ThriftInstance, ThriftProtocol, ThriftSchema, ThriftTransport, Ticket, TicketState, Topic, TopicDescription,
    Version,
};
pub use weft_proto::v1::{ListDecisionsResponse as Decisions, health_check, schema_definition};

/// An event with a key and data, all else empty.
pub fn event(key: impl Into<bytes::Bytes>, data: impl Into<bytes::Bytes>) -> Event {
    Event { key: key.into(), data: data.into(), ..Event::default() }
}

/// The header of an event with its W3C trace context.
const TRACEPARENT: &str = "traceparent";

/// The event as a part of a W3C trace, which goes on at handlers and subscribers. `parent`: `00-TRACE-SPAN-FLAGS`, of the span in which
/// it is published. Nodes take one that breaks this format for none.
pub fn traced(mut event: Event, parent: impl Into<String>) -> Event {
    event.headers.insert(TRACEPARENT.to_owned(), parent.into());
    event
}

/// The W3C trace context that an event was published with, by whatever door: the parent of the span that handles it.
pub fn traceparent(event: &Event) -> Option<&str> {
    event.headers.get(TRACEPARENT).map(String::as_str)
}

/// An event that says that a key is gone: a compacted topic lets go of all that the key had, and later of this event.
pub fn tombstone(key: impl Into<bytes::Bytes>) -> Event {
    Event { key: key.into(), r#type: weft_batch::TOMBSTONE.to_owned(), ..Event::default() }
}
