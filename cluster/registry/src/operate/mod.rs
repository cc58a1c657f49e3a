//! Cluster status and health checks for operators, and the preconditions of administrative operations.

pub mod check;
mod moves;
mod nodes;
mod reports;
mod status;
#[cfg(test)]
mod tests;
mod tolerance;

pub use moves::describe_moves;
pub use nodes::{homes, losses, may_drain, may_remove, may_transfer, named, next_level};
pub use reports::catch_up_progress;
pub use status::{Leader, absence, live, members, shard, summary};
