//! Metrics of key ownership.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;

/// This node's metrics of key ownership. Cheap to clone.
#[derive(Clone, Default)]
pub struct OwnershipMetrics {
    pub(super) slots: Gauge,
    pub(crate) queued: Gauge,
    pub(crate) redirects: Counter,
    pub(super) cancelled: Counter,
    /// Slots that this node has released.
    pub released: Counter,
    /// Lease renewals and slot changes that the registry did not complete.
    pub registry_failures: Counter,
}

impl OwnershipMetrics {
    /// Registers the metrics as `weft_ownership_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_ownership_slots",
            "Number of slots that this node holds as a home node",
            self.slots.clone(),
        );
        registry.register(
            "weft_ownership_calls_queued",
            "Number of calls waiting for another call of their key",
            self.queued.clone(),
        );
        registry.register(
            "weft_ownership_redirects",
            "Number of calls routed again because their slot was moving",
            self.redirects.clone(),
        );
        registry.register(
            "weft_ownership_calls_cancelled",
            "Number of running calls cancelled because a handoff timed out or the lease expired",
            self.cancelled.clone(),
        );
        registry.register(
            "weft_ownership_slots_released",
            "Number of slots that this node released",
            self.released.clone(),
        );
        registry.register(
            "weft_ownership_registry_failures",
            "Number of lease renewals and slot changes that failed",
            self.registry_failures.clone(),
        );
    }
}
