//! Decides whether a node without a majority has the last known rules, so that it may send tables.

use weft_proto::internal::v1::TableVersion;

use crate::is_behind;

/// What a node knows about the age of its registry. One that has restarted alone may have been down for any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Evidence {
    /// It has met neither a majority nor an agent since its start.
    #[default]
    None,
    /// The table of a running agent is not newer.
    Confirmed,
    /// The table of an agent is newer.
    Refuted,
    /// It has been current since its start.
    WasCurrent,
}

impl Evidence {
    /// Returns whether a node at `own` may serve an agent whose table is at `agent`.
    ///
    /// A restarted node must also follow Kubernetes, because it would otherwise replace the agents' pods with none.
    pub fn admits(&mut self, own: TableVersion, agent: TableVersion, follows_kubernetes: bool) -> bool {
        let is_behind = is_behind(own, agent);
        match *self {
            Evidence::WasCurrent => !is_behind,
            _ if is_behind => {
                *self = Evidence::Refuted;
                false
            }
            Evidence::Refuted => false,
            Evidence::Confirmed => follows_kubernetes,
            Evidence::None => follows_kubernetes && confirms(own, agent),
        }
    }

    /// Takes the version of an admitted agent's table, once that agent has authenticated.
    pub fn witness(&mut self, own: TableVersion, agent: TableVersion) {
        if *self == Evidence::None && confirms(own, agent) {
            *self = Evidence::Confirmed;
        }
    }
}

fn confirms(own: TableVersion, agent: TableVersion) -> bool {
    agent.index > 0 && agent.cluster_id == own.cluster_id && !is_behind(own, agent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> TableVersion {
        TableVersion { cluster_id: 7, term: 1, index }
    }

    #[test]
    fn a_restarted_node_serves_new_agents_only_while_running_ones_confirm_its_rules() {
        let new = TableVersion::default();
        let mut evidence = Evidence::default();
        assert!(!evidence.admits(at(5), new, true));
        assert!(!evidence.admits(at(5), at(5), false));
        assert!(evidence.admits(at(5), at(4), true));
        assert!(!evidence.admits(at(5), new, true), "that agent has not authenticated");

        evidence.witness(at(5), at(4));
        assert!(evidence.admits(at(5), new, true));

        assert!(!evidence.admits(at(5), at(6), true));
        evidence.witness(at(5), at(4));
        assert!(!evidence.admits(at(5), new, true));
    }
}
