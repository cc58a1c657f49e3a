//! The state machines of the service mesh, and the limits that nodes share.
//!
//! - [`route`] picks an instance for a call, and decides on retries, circuit breakers and outlier ejection.
//! - [`home`] tracks the leases and health of the instances that a node checks, and reassigns those of a failed node.
//! - [`ownership`] gives each key one owning instance per epoch.
//! - [`durable`] decides when a call with an idempotency key, or a queued call, may start.
//! - [`shared_limits`] divides a cluster-wide rate among the nodes, and [`quota`] applies it to namespaces.
//! - [`call_stats`] counts calls and merges the nodes' statistics.
//! - [`observed_access`] records the permissions that clients use, and derives roles from them.
//! - [`keepalive`] and [`connection_health`] decide when a connection is pinged or closed.
//!
//! Everything is synchronous and deterministic, and takes time and random numbers as arguments. `weft-mesh`, `weft-control` and
//! `weft-listener` perform the I/O.

pub mod call_stats;
pub mod connection_health;
pub mod durable;
pub mod home;
pub mod keepalive;
pub mod observed_access;
pub mod ownership;
pub mod quota;
pub mod route;
pub mod shared_limits;
