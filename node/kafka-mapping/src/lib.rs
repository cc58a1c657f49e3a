//! Maps Kafka's records, topic settings and errors to and from Weft's. This crate does no I/O.
//!
//! The Kafka frontend and the mirror of a Kafka cluster share it, so a mirrored topic equals one that Kafka clients wrote to Weft.

pub mod errors;
pub mod events;
pub mod headers;
mod raw_headers;
pub mod rejection;
pub mod topic_config;

pub use raw_headers::PACKED_HEADERS;
