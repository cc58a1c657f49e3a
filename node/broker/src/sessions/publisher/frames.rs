//! Validates the admitted frames of a publish stream, and forwards their events as packed batches.

use std::sync::Arc;

use bytes::Bytes;
use weft_batch::{BATCH_BYTES_MAX, Batch, Compression};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::rejections::{bad_batch, invalid};
use weft_cluster_registry::access::Resource;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, Permission, PublishBatch, PublishBatches, PublishEvents};
use weft_telemetry::TraceSpan;

use super::super::budget::EVENT_OVERHEAD_BYTES;
use super::super::packing::TaggedBatch;
use super::super::validation::{Validation, Violations};
use super::super::{records, traces};
use super::admission::{batch_bytes, event_bytes};
use super::answers::{PendingBatch, PendingEvent, Requests};
use super::event_batch::BatchRules;
use super::{EVENTS_PER_TURN, Frame, PublishStream, check_partition};
use crate::forward::AppendOptions;

/// With this many batches of a partition in flight, single events wait to be packed together.
const PACKED_IN_FLIGHT_MAX: usize = 2;
/// Validation steps that count as one event towards a turn.
const STEPS_PER_EVENT: u64 = 100;

/// Returns the key of each conditional batch, with the index of its event among those of all batches.
fn conditional_keys(frame: &PublishBatches) -> impl Iterator<Item = (usize, &Bytes)> {
    let mut next = 0;
    frame.batches.iter().filter_map(move |batch| {
        let index = next;
        next += batch.events.len();
        batch.condition.and(batch.events.first()).map(|event| (index, &event.key))
    })
}

impl PublishStream<'_> {
    /// Processes a frame whose bytes are reserved. Expensive schema validation continues in `validating`.
    pub(super) fn process(&mut self, frame: Frame) -> Result<(), Error> {
        let TopicRecord { namespace, name, .. } = &self.topic;
        self.sessions.check(&self.caller, Permission::Publish, Resource::Topic(namespace, name))?;
        let topic = TopicId(self.topic.id);
        let validation = match &frame {
            Frame::Batch(batch) => match self.check_packed(batch) {
                Ok(plain) => self.sessions.validate_batch(topic, &plain),
                Err(error) => {
                    self.reject_packed(batch, error);
                    return Ok(());
                }
            },
            Frame::Events(frame) => self.sessions.validate_events(topic, &frame.events),
            Frame::Batches(frame) => {
                let validation =
                    self.sessions.validate_events(topic, frame.batches.iter().flat_map(|batch| &batch.events));
                self.sessions.validate_placement(validation, topic, conditional_keys(frame))
            }
            Frame::Open(_) => return Err(invalid("`open` may be sent only once")),
        };
        match validation {
            Validation::Done { violations, steps } => {
                self.turn_events += (steps / STEPS_PER_EVENT) as usize;
                self.process_validated(frame, violations)?;
            }
            Validation::Pending(pending) => self.validating = Some((frame, pending)),
        }
        Ok(())
    }

    pub(super) fn process_validated(&mut self, frame: Frame, mut violations: Violations) -> Result<(), Error> {
        match frame {
            Frame::Batch(batch) => match violations.pop_first() {
                Some((index, error)) => self.reject_packed(&batch, records::in_batch(index, error)),
                None => self.process_packed(batch),
            },
            Frame::Events(frame) => self.process_events(frame, violations)?,
            Frame::Batches(frame) => self.process_batches(frame, violations),
            Frame::Open(_) => {}
        }
        Ok(())
    }

    /// Checks a batch's partition and records, and returns it without compression. The shard leader checks the rest.
    fn check_packed(&mut self, batch: &PublishBatch) -> Result<Batch, Error> {
        if batch.partition >= self.topic.partitions {
            self.follow_settings(&self.sessions.inner.forward.view());
        }
        check_partition(&self.topic, batch.partition)?;
        let bytes = batch.packed.len();
        if bytes > BATCH_BYTES_MAX {
            let message = format!("the batch has {bytes} bytes; the limit is {BATCH_BYTES_MAX}");
            return Err(weft_api::over(ErrorCode::TooLarge, "batch_bytes_max", BATCH_BYTES_MAX as u64, message));
        }
        let batch = Batch::parse(batch.packed.clone()).map_err(bad_batch)?;
        if batch.header().compression != Compression::None {
            crate::forward::check_standard_table(batch.bytes())?;
            // Decompression takes as long as many small frames, so it ends the turn.
            self.turn_events = EVENTS_PER_TURN;
        }
        records::check(&batch)
    }

    fn reject_packed(&mut self, batch: &PublishBatch, error: Error) {
        self.reserved.release(EVENT_OVERHEAD_BYTES + batch.packed.len());
        self.answer(batch.request_id, Err(error));
    }

    fn process_packed(&mut self, batch: PublishBatch) {
        let bytes = EVENT_OVERHEAD_BYTES + batch.packed.len();
        let span = traces::begin_batch(self.sessions.inner.forward.tracer(), &self.topic.name, &batch.packed);
        let options = AppendOptions { keeps_duplicates: batch.is_copy, ..AppendOptions::default() };
        let pending =
            PendingBatch { requests: Requests::Packed(batch.request_id, options), bytes, span: span.map(Arc::new) };
        self.forward_batch(batch.partition, batch.packed, pending);
    }

    /// `violations` are indexed by the events of all batches in order.
    fn process_batches(&mut self, frame: PublishBatches, mut violations: Violations) {
        let sessions = self.sessions;
        let view = sessions.inner.forward.view();
        self.follow_settings(&view);
        let compression = sessions.compression();
        let now = sessions.inner.host.wall();
        let mut first_index = 0;
        for batch in frame.batches {
            let request_id = batch.request_id;
            let partition = batch.partition;
            let count = batch.events.len();
            let bytes = batch_bytes(&batch);
            let producer = self.producer_at(batch.first_sequence);
            let span = traces::begin_events(sessions.inner.forward.tracer(), &self.topic.name, &batch.events);
            let trace = span.as_ref().map(TraceSpan::trace);
            let ids_alone = view.registry.needs_ids_alone(&self.topic);
            let rules = BatchRules { topic: &self.topic, ack: self.ack, compression, ids_alone, now };
            match rules.pack(batch, producer, trace, &mut |index| violations.remove(&(first_index + index))) {
                Ok((packed, sequenced)) => {
                    let requests = Requests::Sequenced(Box::new(sequenced));
                    self.forward_batch(partition, packed, PendingBatch { requests, bytes, span: span.map(Arc::new) });
                }
                Err(error) => {
                    self.reserved.release(bytes);
                    self.answer(request_id, Err(error));
                }
            }
            first_index += count;
        }
        self.turn_events += first_index;
    }

    /// Forwards a batch behind the single events that arrived earlier for its partition.
    fn forward_batch(&mut self, index: u32, packed: bytes::Bytes, pending: PendingBatch) {
        let partition = PartitionId { topic: TopicId(self.topic.id), index };
        self.send_packed(partition);
        let deadline = self.sessions.inner.forward.publish_deadline();
        self.publisher.push(partition, packed, self.ack, deadline, pending);
    }

    fn process_events(&mut self, mut frame: PublishEvents, mut violations: Violations) -> Result<(), Error> {
        let view = self.sessions.inner.forward.view();
        self.follow_settings(&view);
        let now = self.sessions.inner.host.wall();
        self.turn_events += frame.events.len().max(1);
        let span =
            traces::begin_events(self.sessions.inner.forward.tracer(), &self.topic.name, &frame.events).map(Arc::new);
        for (index, event) in frame.events.iter_mut().enumerate() {
            let id = frame.first_request_id.checked_add(index as u64);
            let id = id.ok_or_else(|| invalid("the request IDs overflow; use a lower first_request_id"))?;
            let pending = PendingEvent { id, bytes: event_bytes(event), span: span.clone() };
            if let Some(span) = &span {
                traces::inject(span.trace(), event, self.topic.event_bytes_max);
            }
            let packed = match violations.remove(&index) {
                None => self.packing.push(event, now, pending),
                Some(error) => Err((pending, error)),
            };
            match packed {
                Ok(Some(full)) => self.forward_events(full),
                Ok(None) => {}
                Err((pending, error)) => {
                    self.reserved.release(pending.bytes);
                    self.answer(pending.id, Err(error));
                }
            }
        }
        Ok(())
    }

    /// Forwards the single events of each partition that has few batches in flight. The others wait to be joined by more.
    pub(super) fn dispatch(&mut self) {
        for partition in self.packing.partitions() {
            if self.publisher.waiting(partition) < PACKED_IN_FLIGHT_MAX {
                self.send_packed(partition);
            }
        }
    }

    pub(super) fn send_packed(&mut self, partition: PartitionId) {
        if let Some(packed) = self.packing.take(partition.index) {
            self.forward_events(packed);
        }
    }

    fn forward_events(&mut self, packed: TaggedBatch<PendingEvent>) {
        let bytes = packed.tags.iter().map(|event| event.bytes).sum();
        let span = packed.tags.iter().find_map(|event| event.span.clone());
        let pending = PendingBatch { requests: Requests::Events(packed.tags), bytes, span };
        let deadline = self.sessions.inner.forward.publish_deadline();
        self.publisher.push(packed.partition, packed.batch, self.ack, deadline, pending);
    }
}
