//! Prometheus metrics of denied calls, and of connections that bypass the mesh.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use weft_proto::v1::Bypass;
use weft_telemetry::{LabelLimiter, OTHER};

use super::metrics::ServiceLabel;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
struct DenialLabel {
    namespace: String,
    service: String,
    caller: String,
}

impl Default for DenialLabel {
    fn default() -> DenialLabel {
        DenialLabel { namespace: String::new(), service: OTHER.into(), caller: OTHER.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
struct BypassLabel {
    namespace: String,
    workload: String,
    direction: &'static str,
}

impl Default for BypassLabel {
    fn default() -> BypassLabel {
        BypassLabel { namespace: String::new(), workload: OTHER.into(), direction: OTHER }
    }
}

pub(super) struct EdgeMetrics {
    denial_labels: LabelLimiter<DenialLabel>,
    denials: Family<DenialLabel, Counter>,
    bypass_labels: LabelLimiter<BypassLabel>,
    bypasses: Family<BypassLabel, Counter>,
}

impl EdgeMetrics {
    /// Creates metrics with up to `label_sets_max` separate series each.
    pub(super) fn new(label_sets_max: usize) -> EdgeMetrics {
        EdgeMetrics {
            denial_labels: LabelLimiter::new(label_sets_max),
            denials: Family::default(),
            bypass_labels: LabelLimiter::new(label_sets_max),
            bypasses: Family::default(),
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_calls_denied",
            "Number of calls and TCP connections that roles or network rules denied, by service and caller",
            self.denials.clone(),
        );
        registry.register(
            "weft_calls_bypassed_connections",
            "Number of connections that bypassed the mesh, as reported by agents, by workload and direction: inbound or outbound",
            self.bypasses.clone(),
        );
    }

    pub(super) fn add_denial(&self, service: &ServiceLabel, caller: String) {
        let ServiceLabel { namespace, service } = service.clone();
        self.denials.get_or_create(&self.denial_labels.admit(DenialLabel { namespace, service, caller })).inc();
    }

    /// A bypass that is not listed never expires, so it gets no series of its own.
    pub(super) fn add_bypass(&self, bypass: Bypass, is_listed: bool) {
        let Bypass { namespace, workload, inbound, connections, .. } = bypass;
        let direction = if inbound { "inbound" } else { "outbound" };
        let label = if is_listed {
            self.bypass_labels.admit(BypassLabel { namespace, workload, direction })
        } else {
            BypassLabel::default()
        };
        self.bypasses.get_or_create(&label).inc_by(connections.min(u32::MAX.into()));
    }

    /// Removes the series of all services for which `is_used` is false.
    pub(super) fn retain_services(&self, is_used: &dyn Fn(&ServiceLabel) -> bool) {
        let exists = |label: &DenialLabel| {
            is_used(&ServiceLabel { namespace: label.namespace.clone(), service: label.service.clone() })
        };
        for label in self.denial_labels.sweep(exists) {
            self.denials.remove(&label);
        }
    }

    /// Removes the series of all workloads for which `is_used` is false.
    pub(super) fn retain_workloads(&self, is_used: &dyn Fn(&str) -> bool) {
        for label in self.bypass_labels.sweep(|label| is_used(&label.workload)) {
            self.bypasses.remove(&label);
        }
    }
}
