//! Health reports: what a node reports about itself, and how it collects the reports of the others.
//!
//! Each replica measures its own lag (`weft_cluster_membership::catch_up`). That does not start
//! over when leadership moves. A report lists only what is wrong, so it is small and rarely changes.

mod inbox;
mod load;
mod reporter;
mod staleness;
#[cfg(test)]
mod tests;

use std::time::Duration;

use prost::Message;
use weft_cluster_registry::health::HealthReports;
use weft_proto::internal::v1::NodeHealth;

pub use inbox::HealthInbox;
pub use load::{ClusterLoad, LoadMeter, ReplicaUsage};
pub use reporter::{HealthReporter, NodeSample, ReplicaSample, recipients};
use staleness::RegistryStaleness;

/// How often a node repeats its report, and updates the counts in it.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The size of the reports that edge nodes are sent, in bytes. That is enough for every replica of the largest cluster to be lagging.
const RELAYED_BYTES_MAX: usize = 512 << 10;

/// Returns the reports for an edge node. If they are too large, the lists that grow with the number of nodes are shortened.
pub fn relayed(reports: &HealthReports) -> Vec<NodeHealth> {
    let mut bytes = 0;
    let mut relayed: Vec<NodeHealth> = reports.values().map(|report| NodeHealth::clone(report)).collect();
    for report in &mut relayed {
        bytes += report.encoded_len();
        if bytes > RELAYED_BYTES_MAX {
            report.limits.clear();
            report.unreachable.truncate(1);
        }
    }
    relayed
}
