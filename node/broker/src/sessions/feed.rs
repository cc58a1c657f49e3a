//! An observer's feed. While the client is not reading, the feed pauses and drops its buffer; it rereads the log when the client
//! resumes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_base::ids::PartitionId;
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::v1::PackedFrame;
use weft_telemetry::GaugeGuard;

use super::SessionManager;
use super::credit::Split;
use crate::forward::{DeliverySpec, DeliveryStreams, end_of};

/// How long events wait for a client that takes none.
const PAUSE_AFTER: Duration = Duration::from_secs(1);
/// Bytes of them that wait for longer: they are there at once when the client comes back.
const KEPT_BYTES: usize = 64 << 10;
/// What a batch takes beside its bytes. One that says how far a filter has come has no others.
const FRAME_BYTES: usize = 128;
/// Bytes that owners send ahead before it is known how fast the client reads.
const FIRST_BYTES: u64 = 1 << 20;
/// How long owners may take to say where partitions end.
const ENDS_TIMEOUT: Duration = Duration::from_secs(1);

/// What an observer has here, and how it goes on from there.
pub(super) struct Feed {
    events: SessionManager,
    /// Its partitions begin behind what has left for the client.
    spec: DeliverySpec,
    /// Batches that wait for the client, each with its shard.
    held: VecDeque<(usize, PackedFrame)>,
    held_bytes: usize,
    /// Of a pause: where the batches begin that were let go, by partition.
    let_go: BTreeMap<u32, u64>,
    /// Bytes that owners may send ahead beyond those of the beginning.
    more: u64,
    /// When the client last took something.
    taken_at: Instant,
    paused: bool,
    _observer: Arc<()>,
    _counted: GaugeGuard,
}

/// Bytes that each of so many shards may send an observer ahead at first.
pub(super) fn first_bytes(events: &SessionManager, shards: usize) -> u64 {
    Split::share(shards, ahead_bytes_max(events).min(FIRST_BYTES))
}

/// The most that owners may send an observer ahead: its part of what the node has for all of them.
fn ahead_bytes_max(events: &SessionManager) -> u64 {
    let config = &events.inner.config;
    let observers = Arc::strong_count(&events.inner.observers) - 1;
    let part = config.observers_bytes_max.as_u64() / observers.max(1) as u64;
    part.min(config.observer_bytes_max.as_u64())
}

fn bytes_of(frame: &PackedFrame) -> usize {
    FRAME_BYTES + frame.packed.len()
}

impl Feed {
    /// That of an observer which reads as `spec` says.
    pub(super) fn new(events: &SessionManager, spec: DeliverySpec) -> Feed {
        Feed {
            events: events.clone(),
            spec,
            held: VecDeque::new(),
            held_bytes: 0,
            let_go: BTreeMap::new(),
            more: 0,
            taken_at: Instant::now(),
            paused: false,
            _observer: events.inner.observers.clone(),
            _counted: GaugeGuard::new(events.inner.metrics.observers.clone()),
        }
    }

    /// Has a batch of a shard wait for the client, unless it pauses.
    pub(super) fn hold(&mut self, shard: usize, frame: PackedFrame) {
        if self.paused {
            self.let_go.entry(frame.partition).or_insert(frame.from_offset);
            return;
        }
        self.held_bytes += bytes_of(&frame);
        self.held.push_back((shard, frame));
    }

    /// The next batch, and what its shard may send for it: nothing in a pause.
    pub(super) fn pop(&mut self) -> Option<((usize, u64), PackedFrame)> {
        let (shard, frame) = self.held.pop_front()?;
        self.held_bytes -= bytes_of(&frame);
        self.pass(&frame);
        let again = if self.paused { 0 } else { self.again(frame.packed.len() as u64) };
        Some(((shard, again), frame))
    }

    /// What may come in place of so many bytes. It is more for a client that keeps up: that would wait for each batch to come all the
    /// way from its owner.
    fn again(&mut self, bytes: u64) -> u64 {
        if !self.held.is_empty() {
            return bytes;
        }
        let more = bytes.min(ahead_bytes_max(&self.events).saturating_sub(FIRST_BYTES + self.more));
        self.more += more;
        bytes + more
    }

    /// A batch without compression. One that cannot be decompressed stays as it is: the client says what is wrong with it.
    pub(super) fn plain(&self, packed: Bytes) -> Bytes {
        self.events.inner.plain.of(&packed).unwrap_or(packed)
    }

    /// Goes on behind a batch.
    fn pass(&mut self, frame: &PackedFrame) {
        let next = self.spec.partitions.entry(frame.partition).or_default();
        *next = end_of(frame).max(*next);
    }

    /// The client has taken something.
    pub(super) fn taken(&mut self) {
        self.taken_at = Instant::now();
    }

    /// When it is to pause, unless the client takes something before.
    pub(super) fn pause_at(&self) -> Option<Instant> {
        (!self.paused && self.held_bytes > KEPT_BYTES).then(|| self.taken_at + PAUSE_AFTER)
    }

    /// Lets go of what waits, and of what comes. That ends soon, for owners may send no more; they still list the observer.
    pub(super) fn pause(&mut self) {
        self.held_bytes = 0;
        for (shard, frame) in std::mem::take(&mut self.held) {
            // What is kept comes before all that is not.
            self.paused |= self.held_bytes + bytes_of(&frame) > KEPT_BYTES;
            self.hold(shard, frame);
        }
        self.paused = true;
        self.events.inner.metrics.observer_pauses.inc();
    }

    /// Whether it has paused, and the client has come to the end of what was kept.
    pub(super) fn may_resume(&self) -> bool {
        self.paused && self.held.is_empty()
    }

    /// Reads on, in place of `deliveries`.
    pub(super) async fn resume(&mut self, deliveries: &mut DeliveryStreams) -> DeliveryStreams {
        let forward = &self.events.inner.forward;
        if let Some(live_from) = &mut self.spec.live_from {
            let topic = self.spec.topic;
            let partitions = self.spec.partitions.keys().map(|index| PartitionId { topic, index: *index });
            let partitions: Vec<PartitionId> = partitions.collect();
            let ends = forward.stats(&self.spec.caller, &partitions, None, ENDS_TIMEOUT).await;
            // Where an owner does not answer it reads on its own, until it pauses again.
            *live_from = ends.iter().map(|stat| (stat.partition, stat.end_offset)).collect();
        }
        self.go_on(deliveries);
        self.spec.credit = first_bytes(&self.events, deliveries.shards());
        (self.paused, self.more, self.taken_at) = (false, 0, Instant::now());
        self.events.inner.forward.deliver(&self.spec)
    }

    /// Begins where the first batch was let go, or behind all that has come.
    fn go_on(&mut self, deliveries: &mut DeliveryStreams) {
        let mut begins = deliveries.reached();
        while let Some((shard, frame)) = deliveries.ready() {
            if let Frame::Packed(frame) = frame {
                self.hold(shard, frame);
            }
        }
        begins.extend(std::mem::take(&mut self.let_go));
        // What a filter has passed over is not read again: by now it may be gone. One that is to end has to hear of it, though.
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
