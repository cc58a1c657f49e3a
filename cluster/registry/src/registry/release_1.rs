//! Replays the stored state and the log entries of release 1.
//!
//! Release 1 has no group settings other than the ack deadline, and assigns registry voters as a side effect of `RegisterNode`.
//! Replicas must reach the same state from the same log, so that rule applies for as long as the registry lists such a node.

use std::collections::BTreeMap;

use weft_proto::internal::v1::{GroupRecord, NodeRecord};
use weft_proto::v1::GroupSettings;

use super::State;
use crate::group_config::Config;

/// The smallest and the largest number of registry voters that release 1 maintains.
const VOTERS_MIN: usize = 3;
const VOTERS_MAX: usize = 5;

/// Returns a group's settings from a message of any release. Release 1 writes only `ack_deadline_ms`, where 0 is the default.
pub fn stored_group_settings(settings: Option<GroupSettings>, ack_deadline_ms: u32) -> GroupSettings {
    let ack_deadline_ms = (ack_deadline_ms != 0).then_some(ack_deadline_ms);
    settings.unwrap_or_else(|| GroupSettings { ack_deadline_ms, ..GroupSettings::default() })
}

/// Returns the ack deadline that applies to a group with these settings, in milliseconds.
pub fn effective_ack_deadline_ms(settings: &GroupSettings) -> u32 {
    u32::try_from(Config::of(settings).ack_deadline.as_millis()).unwrap_or(u32::MAX)
}

/// Fills in both forms of the ack deadline, so that every release reads the same value from the record.
pub fn migrate_group(group: &mut GroupRecord) {
    let settings = stored_group_settings(group.settings.take(), group.ack_deadline_ms);
    group.ack_deadline_ms = effective_ack_deadline_ms(&settings);
    group.settings = Some(settings);
}

/// Later versions can be limited to level 1 by `node.feature_level_max`, but they always report a start ID.
fn runs_release_1(node: &NodeRecord) -> bool {
    node.level_max == 1 && node.start == 0 && node.version == "0.1.0"
}

impl State {
    /// Whether the registry lists a node that last started as release 1.
    pub(super) fn has_release_1_node(&self) -> bool {
        self.level < 2 && self.nodes().any(runs_release_1)
    }

    /// Assigns voters as release 1 does: up to three, or up to the next odd number, and only if there are enough nodes.
    /// The zone with the fewest voters goes first, then the lowest node ID.
    pub(super) fn fill_release_1_voters(&mut self) {
        if !self.has_release_1_node() {
            return;
        }
        let members = self.registry_members().count();
        let wanted = (members | 1).clamp(VOTERS_MIN, VOTERS_MAX);
        let missing = if self.nodes.len() < wanted { 0 } else { wanted.saturating_sub(members) };
        for _ in 0..missing {
            let mut in_zone: BTreeMap<&str, usize> = BTreeMap::new();
            for node in self.nodes().filter(|node| node.registry_replica_id != 0) {
                *in_zone.entry(&node.zone).or_default() += 1;
            }
            let vacant = self.nodes().filter(|node| node.registry_replica_id == 0);
            let best = vacant.min_by_key(|node| (in_zone.get(node.zone.as_str()).copied().unwrap_or(0), node.id));
            let best = best.expect("there are more nodes than voters").clone();
            let registry_replica_id = self.allocate_replica_id();
            self.put_node(NodeRecord { registry_replica_id, ..best });
        }
        self.mark_members_as_voters();
    }

    /// Release 1 does not record which members vote, and never proposes `SeatsTaken`, so all of its members count as
    /// voters.
    pub(super) fn mark_members_as_voters(&mut self) {
        let unmarked = self.nodes().filter(|node| node.registry_replica_id != 0 && !node.registry_votes);
        for node in unmarked.cloned().collect::<Vec<_>>() {
            self.put_node(NodeRecord { registry_votes: true, ..node });
        }
    }
}
