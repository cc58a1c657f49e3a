//! Types that all of Weft's state machines share: IDs, errors, callers, hashing, event filters and retention rules.
//!
//! The crates in `cluster/` make the decisions, and the node's crates perform the I/O for them. All of them are synchronous and
//! deterministic: time and randomness are arguments, and results are returned as effects or outcomes. They start no threads or
//! tasks, and do not depend on tokio.
//!
//! - [`ids`] has the newtypes for IDs, offsets, epochs and times.
//! - [`errors`] builds the errors that every protocol reports.
//! - [`caller`] is the identity and trace context that travel with a request, and [`connections`] tracks where requests arrive.
//! - [`hashing`] maps keys to partitions and partitions to shards. Clients compute the same hashes, so they never change.
//! - [`history`] separates the offsets before a restore, a recovery or the re-creation of a topic from those after it.
//! - [`filter`] selects events by their attributes.
//! - [`retention`] decides which events a partition deletes, by age, size, acks or compaction.
//!
//! Nearly every crate depends on this one, so a change here rebuilds the workspace.

pub mod caller;
pub mod connections;
pub mod errors;
pub mod filter;
pub mod hashing;
pub mod history;
pub mod ids;
pub mod kafka_offsets;
pub mod retention;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use weft_common::{FEATURE_LEVEL, Feature, SERVING_LEVEL_MIN};
