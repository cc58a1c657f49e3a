//! The control loops that keep the cluster in its desired state, and the log that explains their decisions.
//!
//! - [`reconcile`] compares the shard table with the running replicas, and returns the next step.
//! - [`edge`] picks the nodes through which an edge node follows the cluster.
//! - [`health`] builds and collects the nodes' reports on their replicas.
//! - [`decisions`] records failovers, elections and routing changes for `weft why`.
//!
//! Everything is synchronous and deterministic: a function of the cluster view and of the time that the caller passes.
//! `weft-replicas`, `weft-registry` and `weft-telemetry` perform the I/O.

pub mod decisions;
pub mod edge;
pub mod health;
pub mod mirrors;
pub mod planner;
pub mod reconcile;
pub mod shrinking;
