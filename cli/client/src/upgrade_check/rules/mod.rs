//! The upgrade steps of this release, as in `CHANGELOG.md`.

mod access;
mod cluster;
mod events;
mod services;

pub use cluster::CHANGED_DEFAULTS;

use super::state::{ClusterState, Unread};

/// The objects that a step applies to.
type Affected = Result<Vec<String>, Unread>;

/// One upgrade step.
pub(super) struct Rule {
    /// The subject in a few words, which no other rule has.
    pub(super) about: &'static str,
    /// What changes.
    pub(super) effect: &'static str,
    pub(super) remedy: &'static str,
    /// `None` if neither the cluster's state nor a node's configuration shows whether the step applies.
    pub(super) find: Option<fn(&ClusterState) -> Affected>,
}

pub(super) fn all() -> impl Iterator<Item = &'static Rule> {
    [cluster::RULES, access::RULES, events::RULES, services::RULES].into_iter().flatten()
}
