//! Metrics of Kubernetes service discovery and NetworkPolicies.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Metrics of the Kubernetes integration. The gauges of discovery are 0 on nodes that do not lead the registry. Cheap to clone.
#[derive(Clone, Default)]
pub struct Metrics {
    pub(super) instances: Gauge,
    pub(super) faults: Gauge,
    pub(super) errors: Counter,
    pub(super) policy_denials: Counter,
    pub(super) policy_watches_failing: Gauge,
}

impl Metrics {
    /// Registers the metrics as `weft_kubernetes_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_kubernetes_instances",
            "Number of instances that annotated Kubernetes Services define, on the node that watches them",
            self.instances.clone(),
        );
        registry.register(
            "weft_kubernetes_faults",
            "Number of Kubernetes Services, settings, instances and namespaces that cannot be applied or read; see the log for the reason",
            self.faults.clone(),
        );
        registry.register(
            "weft_kubernetes_errors",
            "Number of error responses from, and lost connections to, the Kubernetes API",
            self.errors.clone(),
        );
        registry.register(
            "weft_kubernetes_policy_denials",
            "Number of calls and connections that this node rejected because a NetworkPolicy excludes them, or might",
            self.policy_denials.clone(),
        );
        registry.register(
            "weft_kubernetes_policy_watches_failing",
            "Number of this node's watches of NetworkPolicies, Pods and Namespaces that fail; see `weft check` for the reason",
            self.policy_watches_failing.clone(),
        );
    }
}
