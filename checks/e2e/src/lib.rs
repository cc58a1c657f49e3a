//! Starts clusters of real `weft` processes, for the end-to-end checks and the benchmarks.
//!
//! Code with unit tests also belongs here, so that the large executable is compiled only once.

pub mod cluster;
pub mod counter_store;
pub mod crypto;
pub mod driver;
pub mod exposition;
pub mod machine;
pub mod metrics;
pub mod ports;
pub mod sdk_driver;
