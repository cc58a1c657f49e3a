//! Has an instance checked at once after a call could not reach it.

use std::time::Duration;

use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::names;
use weft_proto::internal::v1::CheckInstance;
use weft_proto::internal::v1::control_request::Request;

use super::InstanceManager;

/// Maximum number of instances that wait for such a check. Further ones wait for their regular check.
const URGENT_CHECKS_MAX: usize = 10_000;
/// The shortest time between two reports of one instance to its home node.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

impl InstanceManager {
    /// Reports that a call could not reach an instance. Never blocks.
    ///
    /// The instance is checked immediately, and one failed check removes it from the load-balancing pool.
    pub fn failed(&self, id: InstanceId, reason: &str) {
        tracing::debug!(instance = %id, reason, "a call could not reach an instance");
        let state = self.inner.registry.state();
        match state.instance(id) {
            // Other calls go on to the home node, but every node opens TCP connections itself.
            Some(instance) if instance.home != self.inner.me.0 && instance.service.starts_with(names::TCP) => {
                if instance.healthy {
                    self.report(id, NodeId(instance.home));
                }
            }
            _ => self.check_here(id),
        }
    }

    /// Checks an instance immediately, if this node is its home. Never blocks.
    pub fn check_here(&self, id: InstanceId) {
        let inner = &self.inner;
        let mut urgent = inner.urgent_checks.lock();
        if urgent.len() < URGENT_CHECKS_MAX && urgent.insert(id) {
            inner.metrics.doubts.inc();
            inner.urgent_check_requested.notify_one();
        }
    }

    fn report(&self, id: InstanceId, home: NodeId) {
        let mut reported = self.inner.reported.lock();
        if reported.len() >= URGENT_CHECKS_MAX || !reported.insert(id) {
            return;
        }
        drop(reported);

        let inner = self.inner.clone();
        self.inner.tasks.spawn("report instance", async move {
            let request = Request::CheckInstance(CheckInstance { instance: id.0 });
            // If this is lost, the regular check follows.
            let _ = inner.links.control_request(home, request, REPORT_TIMEOUT).await;
            tokio::time::sleep(REPORT_INTERVAL).await;
            inner.reported.lock().remove(&id);
        });
    }
}
