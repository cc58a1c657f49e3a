//! Admits the frames of a publish stream under the namespace's quota and the node's byte budget.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use weft_batch::{ENVELOPE_BYTES, Header, Producer};
use weft_cluster_events::rejections::invalid;
use weft_proto::v1::{Error, Event, EventBatch, PublishBatch, PublishEvents, PublishStreamRequest};

use super::super::budget::EVENT_OVERHEAD_BYTES;
use super::super::quota::{batch_frees_space, frees_space};
use super::{EVENTS_PER_BATCH, Frame, PublishStream};

/// Resolves when there is capacity for a frame.
pub(super) type PendingPermit = BoxFuture<'static, Result<OwnedSemaphorePermit, Error>>;

/// Returns the bytes that an event reserves until it is answered.
pub(super) fn event_bytes(event: &Event) -> usize {
    EVENT_OVERHEAD_BYTES + event.encoded_len()
}

/// Returns the bytes that a batch reserves until it is answered. Each of its events may need an error.
pub(super) fn batch_bytes(batch: &EventBatch) -> usize {
    EVENT_OVERHEAD_BYTES + batch.events.iter().map(event_bytes).sum::<usize>()
}

fn producer_of(batch: &PublishBatch) -> Option<Producer> {
    Header::read(&batch.packed).ok()?.producer
}

impl PublishStream<'_> {
    /// Processes a frame if there is capacity for it. Otherwise returns it, and the caller reads no further frame until
    /// the permit resolves.
    pub(super) fn admit(&mut self, message: PublishStreamRequest) -> Result<Option<(Frame, PendingPermit)>, Error> {
        let mut frame = message.frame.ok_or_else(|| invalid("a frame of the publish stream is empty"))?;
        // Bytes that are reserved but not charged to the quota.
        let mut uncharged = 0;
        let bytes = match &mut frame {
            Frame::Open(_) => return Err(invalid("`open` may be sent only once")),
            Frame::Batch(batch) => {
                self.turn_events += EVENTS_PER_BATCH;
                if self.reject_behind_gap(batch.request_id, batch.partition, || producer_of(batch)) {
                    return Ok(None);
                }
                EVENT_OVERHEAD_BYTES + batch.packed.len()
            }
            Frame::Events(frame) => frame.events.iter().map(event_bytes).sum(),
            Frame::Batches(frame) => {
                if self.producer.id == 0 {
                    return Err(invalid(
                        "`batches` frames need a producer; set producer_id in `open` (see OpenProducer)",
                    ));
                }
                self.turn_events += frame.batches.len().max(1);
                frame.batches.retain(|batch| {
                    let producer = self.producer_at(batch.first_sequence);
                    !self.reject_behind_gap(batch.request_id, batch.partition, || Some(producer))
                });
                if frame.batches.is_empty() {
                    return Ok(None);
                }
                // The quota is charged about as much as for the same events packed by the client.
                uncharged = frame
                    .batches
                    .iter()
                    .map(|batch| batch.events.len() * (EVENT_OVERHEAD_BYTES - ENVELOPE_BYTES))
                    .sum();
                frame.batches.iter().map(batch_bytes).sum()
            }
        };
        let only_tombstones = || match &frame {
            Frame::Open(_) => false,
            Frame::Batch(batch) => batch_frees_space(&self.topic, &batch.packed),
            Frame::Events(frame) => frees_space(&self.topic, &frame.events),
            Frame::Batches(frame) => frame.batches.iter().all(|batch| frees_space(&self.topic, &batch.events)),
        };
        let charged = bytes - uncharged;
        let quota = self.sessions.quota(&self.caller, &self.topic.namespace, charged, only_tombstones);
        if quota == Ok(Duration::ZERO) && self.reserved.try_add(bytes) {
            self.process(frame)?;
            return Ok(None);
        }
        let namespace = self.topic.namespace.clone();
        let permit = self.sessions.clone().capacity(self.caller.clone(), namespace, (charged, bytes), quota);
        Ok(Some((frame, permit.boxed())))
    }

    /// Rejects a batch that follows one that the quota rejected, with the same retryable error. The client sent it before
    /// it knew, and the shard would reject it for the gap. Returns whether it was rejected.
    fn reject_behind_gap(
        &mut self,
        request_id: u64,
        partition: u32,
        producer: impl FnOnce() -> Option<Producer>,
    ) -> bool {
        let Some((missing, error)) = self.gaps.get(&partition) else { return false };
        let is_behind = |producer: Producer| {
            (producer.id, producer.epoch) == (missing.id, missing.epoch)
                && producer.first_sequence > missing.first_sequence
        };
        if producer().is_some_and(is_behind) {
            self.answer(request_id, Err(error.clone()));
            return true;
        }
        self.gaps.remove(&partition);
        false
    }

    /// Rejects everything in a frame, because the namespace has no quota left for it.
    pub(super) fn reject_over_quota(&mut self, frame: Frame, error: &Error) {
        match frame {
            Frame::Batch(batch) => self.open_gap(batch.request_id, batch.partition, producer_of(&batch), error),
            Frame::Batches(frame) => {
                for batch in frame.batches {
                    let producer = self.producer_at(batch.first_sequence);
                    self.open_gap(batch.request_id, batch.partition, Some(producer), error);
                }
            }
            Frame::Events(PublishEvents { first_request_id, events }) => {
                let ids = (0..events.len() as u64).filter_map(|index| first_request_id.checked_add(index));
                ids.for_each(|id| self.answer(id, Err(error.clone())));
            }
            Frame::Open(_) => {}
        }
    }

    fn open_gap(&mut self, request_id: u64, partition: u32, producer: Option<Producer>, error: &Error) {
        if let Some(producer) = producer.filter(|_| partition < self.topic.partitions) {
            self.gaps.entry(partition).or_insert_with(|| (producer, error.clone()));
        }
        self.answer(request_id, Err(error.clone()));
    }
}
