//! Logic that clients and nodes share, and that depends on no wire format.
//!
//! - [`address`] parses addresses and URLs, and connects to the first reachable address of a host.
//! - [`Backoff`] computes retry delays.
//! - [`call_topics`] recognises the topics that only administrators may read.
//! - [`Feature`] has the feature level of each format and behaviour.
//! - [`rng`] is a seeded random number generator, so that simulated runs repeat.
//! - [`text`] decodes text files, and escapes text for terminals.
//! - [`version()`] is the version of the running executable.
//!
//! The crate starts no threads or tasks. Callers pass in time, randomness and sockets.

pub mod address;
mod backoff;
pub mod call_topics;
mod feature;
pub mod instance_metadata;
pub mod open_port;
pub mod pod_status;
pub mod rng;
pub mod text;
mod version;

pub use backoff::Backoff;
pub use feature::{FEATURE_LEVEL, Feature, SERVING_LEVEL_MIN};
pub use version::{set_version, version, version_with_commit};

/// The owner that a restore names to create a consumer group without one.
pub const NO_GROUP_OWNER: &str = "*";
