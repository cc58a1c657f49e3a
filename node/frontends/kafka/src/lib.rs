//! The Kafka frontend: serves Kafka's protocol on top of Weft's topics.
//!
//! [`KafkaListener`] accepts connections. The `connection` module frames and authenticates requests and orders their responses.
//! The other modules each handle a family of APIs. Every node serves every partition and group, by forwarding to its leader.
//!
//! [`KafkaConfig`] is the `[kafka]` table, [`KafkaSockets`] holds the bound ports, and [`KafkaBackends`] holds the components of the
//! node that handlers call. Each connection is one task on the client workers.
//!
//! Invariants:
//! - Responses leave in the order of their requests.
//! - Each record batch becomes one batch of events, which is stored whole or not at all. It is published with COMMITTED, whatever
//!   `acks` the client sets.
//! - A record that is converted to an event and back is unchanged.
//! - A fetch keeps no state between requests.
//! - Requests and responses count against the memory budget that the gRPC and HTTP frontends share.

mod acls;
mod admin;
mod brokers;
mod codecs;
mod config;
mod connection;
mod context;
mod convert;
mod epoch_reminders;
mod fetch;
mod groups;
mod leader_epochs;
mod list_offsets;
mod listener;
mod metadata;
mod metrics;
mod produce;
mod sasl;
#[cfg(test)]
mod tests;
mod topic_ids;
mod transactions;

use weft_kafka_mapping::errors;

pub use config::{KafkaConfig, KafkaPort};
pub use context::KafkaBackends;
pub use listener::{KafkaListener, KafkaSockets, KafkaTls};
