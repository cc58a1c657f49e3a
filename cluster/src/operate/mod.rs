//! Cluster status and health checks for operators, and the preconditions of administrative operations.

pub mod check;
mod check_traffic;
mod nodes;
mod status;

pub use check_traffic::check_traffic;
pub use nodes::{homes, losses, may_drain, may_remove, may_transfer, named, next_level, spread};
pub use status::{Leader, absence, live, members, shard, summary};
