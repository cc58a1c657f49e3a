//! Weft's sans-I/O state machines: the registry (cluster metadata), shards, delivery, placement, routing and access control.
//!
//! Everything here is synchronous and deterministic. Time and randomness are passed in as arguments, and results are returned as
//! effects or outcomes. The node's crates perform the I/O.

pub mod access;
pub mod call_stats;
pub mod caller;
pub mod clock;
pub mod connection_health;
pub mod connections;
pub mod decisions;
pub mod delivery;
pub mod edge;
pub mod election;
pub mod errors;
pub mod failover;
pub mod filter;
pub mod flow;
pub mod forward;
pub mod group_config;
pub mod hashing;
pub mod home;
pub mod ids;
pub mod kafka_group;
pub mod keepalive;
pub mod key_index;
pub mod lineage;
pub mod link;
pub mod membership;
pub mod operate;
pub mod outbox;
pub mod ownership;
pub mod placement;
pub mod policy;
pub mod quiescence;
pub mod quorum;
pub mod quota;
pub mod reconcile;
pub mod recovery;
pub mod registry;
pub mod rejections;
pub mod retention;
pub mod route;
pub mod schedule;
pub mod shard;
pub mod shared_limits;
pub mod stalls;
pub mod view;

#[cfg(test)]
mod tests;
#[cfg(test)]
use tests::origin;
