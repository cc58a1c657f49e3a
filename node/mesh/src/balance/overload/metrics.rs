//! Metrics of overload protection.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabel {
    limit: &'static str,
}

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct OverloadMetrics {
    limited: Family<LimitLabel, Counter>,
    pub(super) pending: Gauge,
}

impl OverloadMetrics {
    pub(super) fn rejected(&self, limit: &'static str) {
        self.limited.get_or_create(&LimitLabel { limit }).inc();
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_calls_limited",
            "Number of calls rejected by a service's `limit`: rate, concurrency or circuit_breaker",
            self.limited.clone(),
        );
        registry.register(
            "weft_calls_pending",
            "Number of calls waiting under a service's concurrency limit",
            self.pending.clone(),
        );
    }
}
