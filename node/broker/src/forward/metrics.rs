//! Forwarding metrics.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;

/// Forwarding metrics. Cheap to clone.
#[derive(Clone, Default)]
pub struct ForwardMetrics {
    /// Batches given to an owner on this node.
    pub local: Counter,
    /// Batches sent to an owner on another node.
    pub remote: Counter,
    /// Frames that carried forwarded batches.
    pub frames: Counter,
    /// Failed attempts, most of which are retried.
    pub retries: Counter,
    /// Deliver streams opened to owners, again after each failover.
    pub deliver_opens: Counter,
    /// Observer streams that a follower serves.
    pub follower_feeds: Gauge,
    /// Reads and observer streams that went to the leader after a follower failed.
    pub follower_fallbacks: Counter,
    /// Deliver streams that wait for an owner.
    pub deliver_waiting: Gauge,
    /// Feeds that observers of this node share.
    pub shared_feeds: Gauge,
    /// Bytes buffered in shared feeds.
    pub shared_feed_bytes: Gauge,
    /// Bytes of all batches buffered for observers.
    pub observer_bytes: Gauge,
    /// Long polls that wait at a shard leader on another node.
    pub remote_polls: Gauge,
}

impl ForwardMetrics {
    /// Registers the metrics as `weft_forward_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_forward_local_batches",
            "Number of batches passed to a shard leader on this node",
            self.local.clone(),
        );
        registry.register(
            "weft_forward_remote_batches",
            "Number of batches forwarded to a shard leader on another node",
            self.remote.clone(),
        );
        registry.register(
            "weft_forward_remote_frames",
            "Number of frames that carried forwarded batches to other nodes",
            self.frames.clone(),
        );
        registry.register(
            "weft_forward_failed_attempts",
            "Number of failed attempts to pass a batch to its shard leader",
            self.retries.clone(),
        );
        registry.register(
            "weft_forward_deliver_opens",
            "Number of delivery streams opened to shard leaders",
            self.deliver_opens.clone(),
        );
        registry.register(
            "weft_forward_follower_feeds",
            "Number of observer streams that read from a follower in this zone",
            self.follower_feeds.clone(),
        );
        registry.register(
            "weft_forward_follower_fallbacks",
            "Number of reads repeated at the shard leader because a follower could not serve them",
            self.follower_fallbacks.clone(),
        );
        registry.register(
            "weft_forward_deliver_waiting",
            "Number of delivery streams waiting for a shard leader",
            self.deliver_waiting.clone(),
        );
        registry.register(
            "weft_forward_shared_feeds",
            "Number of feeds shared by observers on this node",
            self.shared_feeds.clone(),
        );
        registry.register(
            "weft_forward_shared_feed_bytes",
            "Bytes buffered in shared observer feeds",
            self.shared_feed_bytes.clone(),
        );
        registry.register(
            "weft_forward_observer_bytes",
            "Bytes of batches buffered for observers; a shared batch counts once",
            self.observer_bytes.clone(),
        );
        registry.register(
            "weft_forward_remote_polls",
            "Number of Kafka fetches waiting at a shard leader on another node",
            self.remote_polls.clone(),
        );
    }
}
