//! Session metrics.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;
use weft_proto::internal::v1::NamespaceBytes;

/// The label of a namespace that has a storage quota.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct NamespaceLabel {
    namespace: String,
}

/// Metrics of publishing and subscribing on this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct SessionMetrics {
    /// Unary publish requests.
    pub publishes: Counter,
    /// Events published as requests.
    pub requests: Counter,
    /// Bytes of replies buffered for requesters.
    pub reply_bytes: Gauge,
    /// Publish streams that are open.
    pub publish_streams: Gauge,
    /// Waits for memory under `events.publish_bytes_max`.
    pub publish_waits: Counter,
    /// Publishes that had to wait for the quota of their namespace.
    pub quota_waits: Counter,
    /// Publishes rejected because of overload or an exhausted quota.
    pub overloaded: Counter,
    /// Publishes and subscriptions rejected by a namespace quota.
    pub over_quota: Counter,
    /// Bytes stored per namespace, reported by the registry leader.
    pub stored_bytes: Family<NamespaceLabel, Gauge>,
    /// Batches or events acknowledged with a receipt.
    pub receipts: Counter,
    /// Batches or events that failed with an error.
    pub errors: Counter,
    /// Events rejected for violating their topic's schema.
    pub misfits: Counter,
    /// Stored records that observers skipped because they are not events.
    pub unreadable: Counter,
    /// HANDLED batches acknowledged with the groups' results.
    pub handled: Counter,
    /// HANDLED batches that timed out.
    pub unhandled: Counter,
    /// Uploads in progress.
    pub uploads: Gauge,
    /// Completed uploads.
    pub files: Counter,
    /// Files rejected for their size.
    pub files_refused: Counter,
    /// Subscriptions that are open.
    pub subscriptions: Gauge,
    /// Open subscriptions that are observers.
    pub observers: Gauge,
    /// Pauses of an observer's feed because its client was not reading.
    pub observer_pauses: Counter,
    /// Times that a subscription applied backpressure because responses were unread.
    pub answer_waits: Counter,
    /// Deliveries dropped because their epoch had ended.
    pub stale_deliveries: Counter,
    /// Deliveries released to the shard leader because their consumer was busy too long.
    pub released_deliveries: Counter,
}

impl SessionMetrics {
    /// Counts a publish that was rejected because its namespace's quota is exhausted.
    pub(super) fn refused_by_quota(&self) {
        self.overloaded.inc();
        self.over_quota.inc();
    }

    /// Replaces the stored-bytes gauges of all namespaces.
    pub(super) fn stored(&self, all: Vec<NamespaceBytes>) {
        self.stored_bytes.clear();
        for NamespaceBytes { namespace, bytes } in all {
            let stored = i64::try_from(bytes).unwrap_or(i64::MAX);
            self.stored_bytes.get_or_create(&NamespaceLabel { namespace }).set(stored);
        }
    }

    /// Registers the metrics as `weft_events_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_events_publishes", "Number of unary publish requests", self.publishes.clone());
        registry.register(
            "weft_events_requests",
            "Number of events published as requests that expect replies",
            self.requests.clone(),
        );
        registry.register(
            "weft_events_reply_bytes",
            "Bytes of replies buffered for requesters on this node",
            self.reply_bytes.clone(),
        );
        registry.register(
            "weft_events_publish_streams",
            "Number of open publish streams",
            self.publish_streams.clone(),
        );
        registry.register(
            "weft_events_publish_waits",
            "Number of times a publish waited for memory under events.publish_bytes_max",
            self.publish_waits.clone(),
        );
        registry.register(
            "weft_events_quota_waits",
            "Number of publishes that waited for their namespace's quota",
            self.quota_waits.clone(),
        );
        registry.register(
            "weft_events_overloaded",
            "Number of publishes rejected because the node was overloaded or a quota was exhausted",
            self.overloaded.clone(),
        );
        registry.register(
            "weft_events_over_quota",
            "Number of publishes and subscriptions rejected by a namespace quota",
            self.over_quota.clone(),
        );
        registry.register(
            "weft_events_stored_bytes",
            "Bytes stored by each namespace that has a storage quota; reported by the registry leader",
            self.stored_bytes.clone(),
        );
        registry.register(
            "weft_events_receipts",
            "Number of published batches or events acknowledged with a receipt",
            self.receipts.clone(),
        );
        registry.register(
            "weft_events_errors",
            "Number of published batches or events that failed with an error",
            self.errors.clone(),
        );
        registry.register(
            "weft_events_misfits",
            "Number of events rejected for violating their topic's schema",
            self.misfits.clone(),
        );
        registry.register(
            "weft_events_unreadable",
            "Number of times the node, decoding for an observer, skipped a stored record that is not a valid event",
            self.unreadable.clone(),
        );
        registry.register(
            "weft_events_handled",
            "Number of HANDLED batches acknowledged after consumer groups processed them",
            self.handled.clone(),
        );
        registry.register(
            "weft_events_unhandled",
            "Number of HANDLED batches that timed out waiting for consumer groups",
            self.unhandled.clone(),
        );
        registry.register("weft_events_uploads", "Number of file uploads in progress", self.uploads.clone());
        registry.register("weft_events_files", "Number of completed file uploads", self.files.clone());
        registry.register(
            "weft_events_files_refused",
            "Number of files rejected for exceeding events.file_bytes_max",
            self.files_refused.clone(),
        );
        registry.register(
            "weft_events_subscriptions",
            "Number of open subscriptions, including observers",
            self.subscriptions.clone(),
        );
        registry.register("weft_events_observers", "Number of connected observers", self.observers.clone());
        registry.register(
            "weft_events_observer_pauses",
            "Number of times an observer's feed paused because its client was not reading",
            self.observer_pauses.clone(),
        );
        registry.register(
            "weft_events_answer_waits",
            "Number of times a subscription applied backpressure because its client left responses unread",
            self.answer_waits.clone(),
        );
        registry.register(
            "weft_events_stale_deliveries",
            "Number of deliveries dropped because their leader epoch had ended",
            self.stale_deliveries.clone(),
        );
        registry.register(
            "weft_events_released_deliveries",
            "Number of deliveries released because their consumer was busy for half the ack deadline",
            self.released_deliveries.clone(),
        );
    }
}
