//! What sessions count.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;
use weft_proto::internal::v1::NamespaceBytes;

/// A namespace that has a quota for what it stores.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct NamespaceLabel {
    namespace: String,
}

/// Metrics of publishing and subscribing at this node's doors. Cheap to clone.
#[derive(Clone, Default)]
pub struct SessionMetrics {
    /// Unary publish requests.
    pub publishes: Counter,
    /// Events published that ask for replies.
    pub requests: Counter,
    /// Bytes of replies whose asker waits for more.
    pub reply_bytes: Gauge,
    /// Publish streams that are open.
    pub publish_streams: Gauge,
    /// Times that a publish stream had to wait for the node's room.
    pub publish_waits: Counter,
    /// Publishes that had to wait for the quota of their namespace.
    pub quota_waits: Counter,
    /// Publishes refused because the node had no room, or their namespace no quota left.
    pub overloaded: Counter,
    /// Those of them that were refused for the quota, and what came over one connection too many.
    pub over_quota: Counter,
    /// What namespaces store, at the node that looks.
    pub stored_bytes: Family<NamespaceLabel, Gauge>,
    /// Events answered with a receipt.
    pub receipts: Counter,
    /// Events answered with an error.
    pub errors: Counter,
    /// Events refused because they do not fit their topic's schema.
    pub misfits: Counter,
    /// Batches that groups were waited for with, and what they have come to was told.
    pub handled: Counter,
    /// Those that groups took too long with.
    pub unhandled: Counter,
    /// Uploads of files that this node takes now.
    pub uploads: Gauge,
    /// Files that are there since.
    pub files: Counter,
    /// Files refused for their size.
    pub files_refused: Counter,
    /// Subscriptions that are open.
    pub subscriptions: Gauge,
    /// Of those, observers.
    pub observers: Gauge,
    /// Times that an observer's feed has paused, for the events that its client did not take.
    pub observer_pauses: Counter,
    /// Times that a subscription was not read on, for the answers that its client left unread.
    pub answer_waits: Counter,
    /// Deliveries dropped because their epoch is over.
    pub stale_deliveries: Counter,
    /// Deliveries given back to their owners: their consumer took too long to want them.
    pub released_deliveries: Counter,
}

impl SessionMetrics {
    /// A publish is refused because its namespace has no quota left.
    pub(super) fn refused_by_quota(&self) {
        self.overloaded.inc();
        self.over_quota.inc();
    }

    /// All that is known of what namespaces store.
    pub(super) fn stored(&self, all: Vec<NamespaceBytes>) {
        self.stored_bytes.clear();
        for NamespaceBytes { namespace, bytes } in all {
            let stored = i64::try_from(bytes).unwrap_or(i64::MAX);
            self.stored_bytes.get_or_create(&NamespaceLabel { namespace }).set(stored);
        }
    }

    /// Makes them visible under `weft_events_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_events_publishes", "Unary publish requests", self.publishes.clone());
        registry.register("weft_events_requests", "Events published that ask for replies", self.requests.clone());
        registry.register("weft_events_reply_bytes", "Bytes of replies at their askers", self.reply_bytes.clone());
        registry.register("weft_events_publish_streams", "Publish streams open", self.publish_streams.clone());
        registry.register(
            "weft_events_publish_waits",
            "Waits for events.publish_bytes_max",
            self.publish_waits.clone(),
        );
        registry.register("weft_events_quota_waits", "Waits for quotas of namespaces", self.quota_waits.clone());
        registry.register("weft_events_overloaded", "Publishes refused for lack of room", self.overloaded.clone());
        registry.register(
            "weft_events_over_quota",
            "Publishes and subscriptions refused for their namespace's quota",
            self.over_quota.clone(),
        );
        registry.register(
            "weft_events_stored_bytes",
            "Bytes that the topics of a namespace hold which has a quota for them, at the node that leads the registry",
            self.stored_bytes.clone(),
        );
        registry.register("weft_events_receipts", "Batches answered with a receipt", self.receipts.clone());
        registry.register("weft_events_errors", "Batches or events answered with an error", self.errors.clone());
        registry.register("weft_events_misfits", "Events that do not fit their topic's schema", self.misfits.clone());
        registry.register("weft_events_handled", "Batches answered when groups had handled them", self.handled.clone());
        registry.register("weft_events_unhandled", "Batches that groups took too long with", self.unhandled.clone());
        registry.register("weft_events_uploads", "Uploads of files under way", self.uploads.clone());
        registry.register("weft_events_files", "Files uploaded to their end", self.files.clone());
        registry.register(
            "weft_events_files_refused",
            "Files refused because they are larger than events.file_bytes_max",
            self.files_refused.clone(),
        );
        registry.register("weft_events_subscriptions", "Subscriptions open", self.subscriptions.clone());
        registry.register("weft_events_observers", "Observers connected", self.observers.clone());
        registry.register(
            "weft_events_observer_pauses",
            "Times that an observer's feed has paused, for the events that its client did not take",
            self.observer_pauses.clone(),
        );
        registry.register(
            "weft_events_answer_waits",
            "Times that a subscription was not read on, for the answers that its client left unread",
            self.answer_waits.clone(),
        );
        registry.register(
            "weft_events_stale_deliveries",
            "Deliveries dropped because their epoch is over",
            self.stale_deliveries.clone(),
        );
        registry.register(
            "weft_events_released_deliveries",
            "Deliveries given back because their consumer was busy for half the ack deadline",
            self.released_deliveries.clone(),
        );
    }
}
