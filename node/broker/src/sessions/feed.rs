//! An observer's feed. While the client is not reading, the feed pauses and drops its buffer; it rereads the log when the client
//! resumes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::session;
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::v1::PackedFrame;
use weft_telemetry::GaugeGuard;

use super::SessionManager;
use super::decompress::Expansion;
use crate::forward::{DeliverySpec, DeliveryStreams, end_of};

/// How long a client may read nothing before its feed pauses.
const PAUSE_AFTER: Duration = Duration::from_secs(1);
/// Bytes that stay buffered during a pause, so that a returning client gets events immediately.
const PAUSED_BYTES_MAX: usize = 64 << 10;
/// The memory overhead charged per frame. A frame that only reports a filter's progress has no other bytes.
const FRAME_BYTES: usize = 128;
/// The initial prefetch in bytes, before the client's speed is known.
const INITIAL_PREFETCH_BYTES: u64 = 1 << 20;
/// Timeout for querying the end offsets of the partitions.
const ENDS_TIMEOUT: Duration = Duration::from_secs(1);

/// The batches buffered for an observer, and the position from which its streams are reopened after a pause.
pub(super) struct ObserverFeed {
    sessions: SessionManager,
    /// Its offsets advance past each batch that is passed to the client.
    spec: DeliverySpec,
    /// The buffered batches, each with its shard.
    held: VecDeque<(usize, PackedFrame)>,
    held_bytes: usize,
    /// During a pause, the offset of the first dropped batch in each partition.
    dropped_from: BTreeMap<u32, u64>,
    /// How far the prefetch has grown beyond its initial size, in bytes.
    extra_prefetch_bytes: u64,
    /// When the client last read something.
    last_read_at: Instant,
    paused: bool,
    _observer: Arc<()>,
    _counted: GaugeGuard,
}

/// Returns an observer's initial credit per shard, in bytes.
pub(super) fn initial_credit(sessions: &SessionManager, shards: usize) -> u64 {
    session::initial_credit(shards, prefetch_bytes_max(sessions).min(INITIAL_PREFETCH_BYTES))
}

/// Returns an observer's prefetch limit: its share of `events.observers_bytes_max`, capped at
/// `events.observer_bytes_max`.
fn prefetch_bytes_max(sessions: &SessionManager) -> u64 {
    let config = &sessions.inner.config;
    let observers = Arc::strong_count(&sessions.inner.observers) - 1;
    let part = config.observers_bytes_max.as_u64() / observers.max(1) as u64;
    part.min(config.observer_bytes_max.as_u64())
}

fn bytes_of(frame: &PackedFrame) -> usize {
    FRAME_BYTES + frame.packed.len()
}

impl ObserverFeed {
    /// Creates the feed of an observer whose streams were opened with `spec`.
    pub(super) fn new(sessions: &SessionManager, spec: DeliverySpec) -> ObserverFeed {
        ObserverFeed {
            sessions: sessions.clone(),
            spec,
            held: VecDeque::new(),
            held_bytes: 0,
            dropped_from: BTreeMap::new(),
            extra_prefetch_bytes: 0,
            last_read_at: Instant::now(),
            paused: false,
            _observer: sessions.inner.observers.clone(),
            _counted: GaugeGuard::new(sessions.inner.metrics.observers.clone()),
        }
    }

    /// Adds partitions, which are read from their first event.
    pub(super) fn add_partitions(&mut self, partitions: impl Iterator<Item = u32>) {
        self.spec.partitions.extend(partitions.map(|partition| (partition, 0)));
    }

    /// Buffers a batch for the client. During a pause, drops it and records where to reread.
    pub(super) fn hold(&mut self, shard: usize, frame: PackedFrame) {
        if self.paused {
            self.dropped_from.entry(frame.partition).or_insert(frame.from_offset);
            return;
        }
        self.held_bytes += bytes_of(&frame);
        self.held.push_back((shard, frame));
    }

    /// Whether the client has yet to get batches that were received.
    pub(super) fn has_backlog(&self) -> bool {
        !self.held.is_empty() || !self.dropped_from.is_empty()
    }

    /// Returns the next batch, with its shard and the credit to grant that shard. The credit is 0 during a pause.
    pub(super) fn pop(&mut self) -> Option<((usize, u64), PackedFrame)> {
        let (shard, frame) = self.held.pop_front()?;
        self.held_bytes -= bytes_of(&frame);
        self.advance_past(&frame);
        let credit = if self.paused { 0 } else { self.refill_credit(frame.packed.len() as u64) };
        Some(((shard, credit), frame))
    }

    /// Returns the credit that replaces `bytes` consumed. If the client has drained the buffer, the prefetch grows, so
    /// that the client does not wait a round trip to the leader for each batch.
    fn refill_credit(&mut self, bytes: u64) -> u64 {
        if !self.held.is_empty() {
            return bytes;
        }
        let more = bytes
            .min(prefetch_bytes_max(&self.sessions).saturating_sub(INITIAL_PREFETCH_BYTES + self.extra_prefetch_bytes));
        self.extra_prefetch_bytes += more;
        bytes + more
    }

    /// Decompresses a batch. On failure, returns it unchanged, so that the client reports the error.
    pub(super) fn expand(&self, packed: Bytes, expansion: Expansion) -> Bytes {
        self.sessions.inner.plain.decompress(&packed, expansion).unwrap_or(packed)
    }

    /// Advances the observer's position past a batch.
    fn advance_past(&mut self, frame: &PackedFrame) {
        let next = self.spec.partitions.entry(frame.partition).or_default();
        *next = end_of(frame).max(*next);
    }

    /// Records that the client has read something.
    pub(super) fn record_read(&mut self) {
        self.last_read_at = Instant::now();
    }

    /// Returns when the feed should pause unless the client reads first.
    pub(super) fn pause_at(&self) -> Option<Instant> {
        (!self.paused && self.held_bytes > PAUSED_BYTES_MAX).then(|| self.last_read_at + PAUSE_AFTER)
    }

    /// Drops the buffer except for its first `PAUSED_BYTES_MAX`, and drops further batches. Those stop soon, because
    /// the leaders get no more credit. The streams stay open, so that the leaders still list the observer.
    pub(super) fn pause(&mut self) {
        self.held_bytes = 0;
        for (shard, frame) in std::mem::take(&mut self.held) {
            // Keep only a prefix: once one batch is dropped, all later ones are.
            self.paused |= self.held_bytes + bytes_of(&frame) > PAUSED_BYTES_MAX;
            self.hold(shard, frame);
        }
        self.paused = true;
        self.sessions.inner.metrics.observer_pauses.inc();
    }

    /// Whether the feed is paused and the client has read the remaining buffer.
    pub(super) fn may_resume(&self) -> bool {
        self.paused && self.held.is_empty()
    }

    /// Ends the pause, and returns new streams that replace `deliveries`.
    pub(super) async fn resume(&mut self, deliveries: &mut DeliveryStreams) -> DeliveryStreams {
        let forward = &self.sessions.inner.forward;
        if let Some(live_from) = &mut self.spec.live_from {
            let topic = self.spec.topic;
            let partitions = self.spec.partitions.keys().map(|index| PartitionId { topic, index: *index });
            let partitions: Vec<PartitionId> = partitions.collect();
            let ends = forward.stats(&self.spec.caller, &partitions, None, ENDS_TIMEOUT).await;
            // Without a leader's end offset, the observer uses no shared feed for that shard until its next pause.
            *live_from = ends.iter().map(|stat| (stat.partition, stat.end_offset)).collect();
        }
        self.set_resume_offsets(deliveries);
        self.spec.credit = initial_credit(&self.sessions, deliveries.shards());
        (self.paused, self.extra_prefetch_bytes, self.last_read_at) = (false, 0, Instant::now());
        self.sessions.inner.forward.deliver(&self.spec)
    }

    /// Moves each partition's position to its first dropped batch or, if none was dropped, past everything received.
    fn set_resume_offsets(&mut self, deliveries: &mut DeliveryStreams) {
        let mut begins = deliveries.next_offsets();
        while let Some((shard, frame)) = deliveries.ready() {
            if let Frame::Packed(frame) = frame {
                self.hold(shard, frame);
            }
        }
        begins.extend(std::mem::take(&mut self.dropped_from));
        // Do not reread events that a filter skipped, because retention may have deleted them by now. An observer that
        // reads until the end has no `live_from` and does reread them, because it needs their progress frames to
        // finish.
        if self.spec.live_from.is_some() {
            for (partition, offset) in begins {
                let next = self.spec.partitions.entry(partition).or_default();
                *next = offset.max(*next);
            }
        }
    }
}

#[cfg(test)]
mod tests;
