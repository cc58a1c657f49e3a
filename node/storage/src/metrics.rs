//! Storage metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The storage's metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Journal frames written.
    pub frames: Counter,
    /// Journal bytes written, stamps and padding included.
    pub frame_bytes: Counter,
    /// Bytes of large batches written to body files instead of the journal.
    pub body_bytes: Counter,
    /// Seconds that a frame took to write and sync.
    pub frame_seconds: Histogram,
    /// Bytes queued for the next frame.
    pub queue_bytes: Gauge,
    /// Seconds that a checkpoint took.
    pub checkpoint_seconds: Histogram,
    /// Bytes free on the file system.
    pub free_bytes: Gauge,
    /// 1 while publishes are rejected for lack of space.
    pub full: Gauge,
    /// The number of journal files.
    pub slots: Gauge,
    /// Journal files freed for reuse.
    pub slots_recycled: Counter,
    /// Segment files that are open.
    pub files_open: Gauge,
    /// Groups fenced because of corruption.
    pub groups_fenced: Gauge,
    /// Segments that were found to be corrupt, missing or unreadable.
    pub segments_damaged: Counter,
    /// Damaged segments that were replaced.
    pub segments_repaired: Counter,
    /// Seconds since the last complete scrub began.
    pub unverified_seconds: Gauge,
    /// Bytes of segments that the scrub has checked.
    pub scrubbed_bytes: Counter,
    /// Bytes of segment files received from other nodes.
    pub fetched_bytes: Counter,
    /// Bytes by which compaction has made segments smaller.
    pub compacted_bytes: Counter,
    /// Memory of the segment indexes that are loaded.
    pub index_memory_bytes: Gauge,
    /// Segments whose index file or key file is missing or behind.
    pub unindexed_segments: Gauge,
    /// Log entries written again so that they do not pin the journal.
    pub entries_moved: Counter,
    /// Log entries read back from the journal.
    pub entries_read: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        let seconds = || Histogram::new(exponential_buckets(0.0001, 2.0, 18));
        Metrics {
            frames: Counter::default(),
            frame_bytes: Counter::default(),
            body_bytes: Counter::default(),
            frame_seconds: seconds(),
            queue_bytes: Gauge::default(),
            checkpoint_seconds: seconds(),
            free_bytes: Gauge::default(),
            full: Gauge::default(),
            slots: Gauge::default(),
            slots_recycled: Counter::default(),
            files_open: Gauge::default(),
            groups_fenced: Gauge::default(),
            segments_damaged: Counter::default(),
            segments_repaired: Counter::default(),
            unverified_seconds: Gauge::default(),
            scrubbed_bytes: Counter::default(),
            fetched_bytes: Counter::default(),
            compacted_bytes: Counter::default(),
            index_memory_bytes: Gauge::default(),
            unindexed_segments: Gauge::default(),
            entries_moved: Counter::default(),
            entries_read: Counter::default(),
        }
    }
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_storage_frames", "Number of journal (WAL) frames written", self.frames.clone());
        registry.register(
            "weft_storage_fetched_bytes",
            "Bytes of segment files received from other nodes, to catch up or to build a replica",
            self.fetched_bytes.clone(),
        );
        registry.register(
            "weft_storage_frame_bytes",
            "Bytes written to the journal, including stamps and padding",
            self.frame_bytes.clone(),
        );
        registry.register(
            "weft_storage_body_bytes",
            "Bytes of large batches that were written to their partition's files instead of the journal",
            self.body_bytes.clone(),
        );
        registry.register(
            "weft_storage_frame_seconds",
            "Seconds to write and sync a journal frame",
            self.frame_seconds.clone(),
        );
        registry.register(
            "weft_storage_queue_bytes",
            "Bytes queued for the next journal frame",
            self.queue_bytes.clone(),
        );
        registry.register(
            "weft_storage_checkpoint_seconds",
            "Seconds to take a checkpoint",
            self.checkpoint_seconds.clone(),
        );
        registry.register(
            "weft_storage_free_bytes",
            "Bytes free on the data directory's file system",
            self.free_bytes.clone(),
        );
        registry.register(
            "weft_storage_full",
            "1 while publishes are rejected for lack of disk space, otherwise 0",
            self.full.clone(),
        );
        registry.register("weft_storage_slots", "Number of journal files", self.slots.clone());
        registry.register(
            "weft_storage_slots_recycled",
            "Number of journal files freed for reuse",
            self.slots_recycled.clone(),
        );
        registry.register("weft_storage_files_open", "Number of open segment files", self.files_open.clone());
        registry.register(
            "weft_storage_groups_fenced",
            "Number of Raft groups fenced because of data corruption",
            self.groups_fenced.clone(),
        );
        let damaged = self.segments_damaged.clone();
        registry.register(
            "weft_storage_segments_damaged",
            "Number of segments that were found to be corrupt, missing or unreadable",
            damaged,
        );
        registry.register(
            "weft_storage_segments_repaired",
            "Number of damaged segments that were repaired",
            self.segments_repaired.clone(),
        );
        registry.register(
            "weft_storage_unverified_age_seconds",
            "Age of the oldest unverified data: seconds since the last complete scrub began",
            self.unverified_seconds.clone(),
        );
        registry.register(
            "weft_storage_scrubbed_bytes",
            "Bytes of segments verified by the background scrub",
            self.scrubbed_bytes.clone(),
        );
        registry.register(
            "weft_storage_compacted_bytes",
            "Bytes of segments reclaimed by log compaction",
            self.compacted_bytes.clone(),
        );
        registry.register(
            "weft_storage_index_memory_bytes",
            "Bytes of segment indexes in memory",
            self.index_memory_bytes.clone(),
        );
        registry.register(
            "weft_storage_unindexed_segments",
            "Number of segments whose index files remain to be built",
            self.unindexed_segments.clone(),
        );
        registry.register(
            "weft_storage_entries_moved",
            "Number of log entries rewritten to free old journal files",
            self.entries_moved.clone(),
        );
        registry.register(
            "weft_storage_entries_read",
            "Number of log entries read back from the journal",
            self.entries_read.clone(),
        );
    }
}
