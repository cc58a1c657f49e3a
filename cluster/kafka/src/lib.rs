//! The state machines of Kafka's coordinators.
//!
//! - [`group`] coordinates consumer groups and stores their committed offsets.
//! - [`transaction`] decides the transactions of producers, and holds the offsets that they commit.
//!
//! Everything is synchronous and deterministic, and takes time as an argument. The replicated parts belong to a shard's state in
//! `weft-cluster-events`, and `weft-shard` performs the I/O.

pub mod group;
pub mod transaction;
