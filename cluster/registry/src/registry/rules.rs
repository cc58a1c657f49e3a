//! Compares what two states let agents do.

use imbl::ordmap::DiffItem;
use weft_proto::internal::v1::InstanceRecord;

use super::State;

impl State {
    /// Returns true if `older` has the same members, callers and permissions. The health of instances and nodes does not count, nor do
    /// topics and placement. The cost follows the changes.
    pub fn has_rules_of(&self, older: &State) -> bool {
        let is_only_health = |change| match change {
            DiffItem::Update { old: (_, old), new: (_, new) } => without_health(old) == without_health(new),
            DiffItem::Add(..) | DiffItem::Remove(..) => false,
        };
        (self.cluster_id, self.level, self.enforces_access) == (older.cluster_id, older.level, older.enforces_access)
            && (&self.write_mode, &self.redirect) == (&older.write_mode, &older.redirect)
            && self.node_names == older.node_names
            && self.roles == older.roles
            && self.grants == older.grants
            && self.tokens == older.tokens
            && self.quotas == older.quotas
            && self.pod_agents == older.pod_agents
            && self.services == older.services
            && older.instances.diff(&self.instances).all(is_only_health)
    }
}

fn without_health(instance: &std::sync::Arc<InstanceRecord>) -> InstanceRecord {
    let instance = InstanceRecord::clone(instance);
    InstanceRecord {
        home: 0,
        healthy: false,
        is_busy: false,
        reason: String::new(),
        health_since_ms: 0,
        registered_ms: 0,
        was_verified: false,
        ..instance
    }
}
