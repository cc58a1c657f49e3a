//! Starts clusters of real `weft` processes, for the end-to-end checks and the benchmarks.

pub mod cluster;
pub mod machine;
pub mod metrics;
pub mod ports;
