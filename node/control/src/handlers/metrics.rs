//! What is counted of handlers.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;

/// Metrics of pushing. Cheap to clone.
#[derive(Clone, Default)]
pub struct HandlerMetrics {
    /// Calls made.
    pub(super) calls: Counter,
    /// Of these, those under way.
    pub(super) calls_open: Gauge,
    /// Those without an answer that can be read.
    pub(super) failures: Counter,
    /// Times that a group's events began to wait for room at their handler.
    pub(super) full: Counter,
    /// Events handled.
    pub(super) handled: Counter,
    /// Events to be tried again, or given up.
    pub(super) refused: Counter,
    /// Events accepted whose handler has not said yet what became of them.
    pub(super) accepted: Gauge,
    /// Bytes of events that are with handlers, or wait here for them.
    pub(super) bytes: Gauge,
    /// Groups that are served, once for each shard.
    pub(super) running: Gauge,
    /// Of these, those without an instance to call.
    pub(super) waiting: Gauge,
}

impl HandlerMetrics {
    /// Makes them visible under `weft_handlers_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_handlers_calls", "Calls of handlers", self.calls.clone());
        registry.register("weft_handlers_calls_open", "Calls of handlers under way", self.calls_open.clone());
        registry.register("weft_handlers_failures", "Calls of handlers without a good answer", self.failures.clone());
        registry.register("weft_handlers_full", "Times that events had to wait for room", self.full.clone());
        registry.register("weft_handlers_handled", "Events that handlers have handled", self.handled.clone());
        registry.register("weft_handlers_refused", "Events that handlers gave back or up", self.refused.clone());
        registry.register(
            "weft_handlers_accepted",
            "Events accepted whose handler has not said what became of them",
            self.accepted.clone(),
        );
        registry.register("weft_handlers_bytes", "Bytes of events with handlers, or on their way", self.bytes.clone());
        registry.register("weft_handlers_running", "Groups pushed here, once for each shard", self.running.clone());
        registry.register("weft_handlers_waiting", "Of these, those without an instance to call", self.waiting.clone());
    }
}
