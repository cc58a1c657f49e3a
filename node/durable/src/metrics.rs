//! Metrics of durable calls.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_proto::v1::{CallState, Error, ErrorCode};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KeyedResultLabel {
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct QueuedStateLabel {
    state: &'static str,
}

/// Metrics of durable calls. Cheap to clone.
#[derive(Clone, Default)]
pub struct DurableMetrics {
    keyed: Family<KeyedResultLabel, Counter>,
    queued: Family<QueuedStateLabel, Counter>,
    pub(crate) postponed: Counter,
    pub(crate) unrecorded: Counter,
    pub(crate) open: Gauge,
    pub(crate) bytes: Gauge,
}

impl DurableMetrics {
    /// Registers the metrics as `weft_durable_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_durable_keyed_calls",
            "Number of calls with an idempotency key, by result: completed, replayed, in_progress, key_reused, \
             outcome_unknown or rejected",
            self.keyed.clone(),
        );
        registry.register(
            "weft_durable_queued_calls",
            "Number of queued calls that this node has put into a state: queued, completed, failed, outcome_unknown, \
             cancelled or expired",
            self.queued.clone(),
        );
        registry.register(
            "weft_durable_postponements",
            "Number of times that a queued call had to wait again, because no instance took it or its topic was unavailable",
            self.postponed.clone(),
        );
        registry.register(
            "weft_durable_unrecorded_calls",
            "Number of keyed and queued calls whose outcome could not be stored",
            self.unrecorded.clone(),
        );
        registry.register(
            "weft_durable_calls_open",
            "Number of keyed and queued calls that this node is making",
            self.open.clone(),
        );
        registry.register(
            "weft_durable_memory_bytes",
            "Memory used by the requests and responses of keyed and queued calls",
            self.bytes.clone(),
        );
    }

    /// Counts a keyed call. Its success is whether the response was replayed.
    pub(crate) fn count_keyed(&self, result: Result<bool, &Error>) {
        let result = match result.map_err(Error::code) {
            Ok(false) => "completed",
            Ok(true) => "replayed",
            Err(ErrorCode::CallInProgress) => "in_progress",
            Err(ErrorCode::IdempotencyKeyReused) => "key_reused",
            Err(ErrorCode::OutcomeUnknown) => "outcome_unknown",
            Err(_) => "rejected",
        };
        self.keyed.get_or_create(&KeyedResultLabel { result }).inc();
    }

    pub(crate) fn count_queued(&self, state: CallState) {
        let state = match state {
            CallState::Queued => "queued",
            CallState::Completed => "completed",
            CallState::Failed => "failed",
            CallState::OutcomeUnknown => "outcome_unknown",
            CallState::Cancelled => "cancelled",
            CallState::Expired => "expired",
            CallState::Running | CallState::Unspecified => return,
        };
        self.queued.get_or_create(&QueuedStateLabel { state }).inc();
    }
}
