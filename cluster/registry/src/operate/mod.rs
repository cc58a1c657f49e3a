//! Cluster status and health checks for operators, and the preconditions of administrative operations.

pub mod check;
mod migration;
mod moves;
mod nodes;
mod reports;
mod status;
mod stop;
#[cfg(test)]
mod tests;
mod tolerance;
mod zones;

pub use migration::{migration_problem, needs_migration, nodes_of_earlier_releases};
pub use moves::describe_moves;
pub use nodes::{homes, losses, may_drain, may_remove, may_transfer, named, next_level, scrub_targets};
pub use reports::catch_up_progress;
pub use status::{Leader, absence, live, members, replication_shortfall, shard, summary, unchosen_replication};
pub use stop::check_stop;
