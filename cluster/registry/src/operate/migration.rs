//! The migration of a cluster whose data is below the lowest feature level at which this version serves.
//!
//! The migration is one log entry, `SetFeatureLevel`. Data directories are not rewritten offline, because their replicas stop at
//! different log positions, and would then apply the same entries by different rules.

use weft_cluster_base::{FEATURE_LEVEL, SERVING_LEVEL_MIN};
use weft_proto::internal::v1::NodeRecord;

use crate::registry::State;

/// Whether the cluster's level has to be raised before this version can serve it.
pub fn needs_migration(state: &State) -> bool {
    state.cluster_id() != 0 && state.level() < SERVING_LEVEL_MIN
}

/// Returns the listed nodes that last started on an earlier release. The migration waits for them, because their operator may still
/// want to roll back.
pub fn nodes_of_earlier_releases(state: &State) -> impl Iterator<Item = &NodeRecord> {
    state.nodes().filter(|node| node.level_max < FEATURE_LEVEL)
}

/// Explains why the cluster serves no clients, if it needs the migration.
pub fn migration_problem(state: &State) -> Option<String> {
    if !needs_migration(state) {
        return None;
    }
    let problem = format!(
        "the cluster's data is at feature level {}, and is served once it is raised to level {SERVING_LEVEL_MIN}",
        state.level()
    );
    let mut awaited: Vec<&str> = nodes_of_earlier_releases(state).map(|node| node.name.as_str()).collect();
    if awaited.is_empty() {
        return Some(problem);
    }
    awaited.sort_unstable();
    Some(format!(
        "{problem}. That waits for {}: start each on this release, or run `weft cluster remove NAME` if it is gone",
        awaited.join(", ")
    ))
}
