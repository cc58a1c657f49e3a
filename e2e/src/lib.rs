//! Clusters of real processes, for checks and for benchmarks.

pub mod cluster;
pub mod machine;
pub mod metrics;
pub mod ports;
