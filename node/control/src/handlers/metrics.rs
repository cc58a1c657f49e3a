//! Metrics of handlers.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;

/// Metrics of handlers. Cheap to clone.
#[derive(Clone, Default)]
pub struct HandlerMetrics {
    /// Calls made.
    pub(super) calls: Counter,
    /// Calls in flight.
    pub(super) calls_open: Gauge,
    /// Calls that failed or returned an invalid response.
    pub(super) failures: Counter,
    /// Times that a group began to wait for capacity at its handler.
    pub(super) full: Counter,
    /// Pauses that webhooks have requested.
    pub(super) pauses: Counter,
    /// Events handled.
    pub(super) handled: Counter,
    /// Events nacked for a retry or dead-lettered.
    pub(super) refused: Counter,
    /// Accepted events that their handler has not finished yet.
    pub(super) accepted: Gauge,
    /// Bytes of events in handler calls or queued for them.
    pub(super) bytes: Gauge,
    /// Groups that this node pushes, counted once per shard.
    pub(super) running: Gauge,
    /// Running groups that have no instance to call.
    pub(super) waiting: Gauge,
}

impl HandlerMetrics {
    /// Registers the metrics as `weft_handlers_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_handlers_calls",
            "Number of calls that this node has made to handlers (push subscriptions)",
            self.calls.clone(),
        );
        registry.register("weft_handlers_calls_open", "Number of handler calls in flight", self.calls_open.clone());
        registry.register(
            "weft_handlers_failures",
            "Number of handler calls that failed or returned an invalid response",
            self.failures.clone(),
        );
        registry.register(
            "weft_handlers_full",
            "Number of times a consumer group had to wait because of handlers.calls_max or handlers.bytes_max",
            self.full.clone(),
        );
        registry.register(
            "weft_handlers_pauses",
            "Number of times this node paused a handler because it responded with 429 and Retry-After, or a webhook with 410",
            self.pauses.clone(),
        );
        registry.register(
            "weft_handlers_handled",
            "Number of events that handlers have processed successfully",
            self.handled.clone(),
        );
        registry.register(
            "weft_handlers_refused",
            "Number of events that handlers nacked for a retry or dead-lettered",
            self.refused.clone(),
        );
        registry.register(
            "weft_handlers_accepted",
            "Number of events that handlers have accepted for asynchronous processing and not yet finished",
            self.accepted.clone(),
        );
        registry.register(
            "weft_handlers_bytes",
            "Bytes of events in handler calls or queued for them",
            self.bytes.clone(),
        );
        registry.register(
            "weft_handlers_running",
            "Number of consumer groups whose events this node pushes to a handler, counted once per shard",
            self.running.clone(),
        );
        registry.register(
            "weft_handlers_waiting",
            "Number of consumer groups whose handler has no instance to call, counted once per shard",
            self.waiting.clone(),
        );
    }
}
