//! Validates and packs an `EventBatch`. Invalid events are skipped, and the batch still uses their sequence numbers.

use bytes::Bytes;
use prost::Message;
use weft_batch::{BATCH_BYTES_MAX, Compression, Limits, Packer, Producer};
use weft_cluster_base::caller::Trace;
use weft_cluster_base::hashing::{is_key_partition, key_partition};
use weft_cluster_base::ids::Millis;
use weft_cluster_events::key_index::{CONDITION_FAILED_MESSAGE, check_conditional};
use weft_cluster_events::rejections::{bad_batch, delay_too_long, delay_with_handled, invalid};
use weft_cluster_events::shard::{DELAY_MS_MAX, SPAN_BYTES_MAX, SPAN_EVENTS_MAX, SkippedEvents};
use weft_proto::internal::v1::{Skipped, TopicRecord};
use weft_proto::v1::{Ack, Error, ErrorCode, Event, EventBatch, RejectedEvent};

use super::super::packing::check_event;
use super::super::traces;
use crate::forward::AppendOptions;

/// The settings that determine which events are valid and how they are packed.
pub(super) struct BatchRules<'a> {
    pub(super) topic: &'a TopicRecord,
    pub(super) ack: Ack,
    pub(super) compression: Compression,
    /// Whether an event with an ID must be alone in its batch.
    pub(super) ids_alone: bool,
    pub(super) now: Millis,
}

/// The part of an `EventBatch` that a stream keeps until it is answered.
pub(super) struct SequencedBatch {
    pub(super) request_id: u64,
    pub(super) options: AppendOptions,
    /// The events that failed this node's validation, sorted by index.
    pub(super) invalid: Vec<RejectedEvent>,
}

/// The valid events of a batch so far.
#[derive(Default)]
struct ValidEvents {
    bytes: usize,
    /// `None` while there is no valid event.
    deliver_at_ms: Option<i64>,
}

impl BatchRules<'_> {
    /// Packs a batch's valid events. The result is empty if there are none. `schema_error` returns the schema violation
    /// of the event at an index, and `trace` is added to events that have none.
    ///
    /// # Errors
    /// The batch as a whole is invalid.
    pub(super) fn pack(
        &self,
        mut batch: EventBatch,
        producer: Producer,
        trace: Option<&Trace>,
        schema_error: &mut dyn FnMut(usize) -> Option<Error>,
    ) -> Result<(Bytes, SequencedBatch), Error> {
        let span = self.check_batch(&batch)?;
        let condition_error = batch
            .condition
            .as_ref()
            .and_then(|condition| check_conditional(self.topic, condition, &batch.events, self.ack).err());
        let mut packer = Packer::new(Limits {
            batch_bytes: BATCH_BYTES_MAX,
            event_bytes: self.topic.event_bytes_max as usize,
            ids_alone: self.ids_alone,
            compression: self.compression,
            ..Limits::default()
        });
        let mut valid = ValidEvents::default();
        let mut invalid = Vec::new();
        for (index, event) in (0..span).zip(&mut batch.events) {
            let mut add = || {
                condition_error.clone().or_else(|| schema_error(index as usize)).map_or(Ok(()), Err)?;
                self.check_event(event, batch.partition, span)?;
                let bytes = valid.size_with(event)?;
                if let Some(trace) = trace {
                    traces::inject(trace, event, self.topic.event_bytes_max);
                }
                packer.push(event, self.now.0).map_err(bad_batch)?;
                Ok(ValidEvents { bytes, deliver_at_ms: Some(event.deliver_at_ms) })
            };
            match add() {
                Ok(extended) => valid = extended,
                Err(error) => invalid.push(RejectedEvent { index, error: Some(error) }),
            }
        }
        let indexes = invalid.iter().map(|rejected| rejected.index);
        let skipped = (!invalid.is_empty()).then(|| Box::new(Skipped::new(producer, span, indexes)));
        let condition = batch.condition.filter(|_| invalid.is_empty());
        let options = AppendOptions { skipped, condition, ..AppendOptions::default() };
        let packed = if packer.is_empty() {
            Bytes::new()
        } else {
            packer.finish(Some((self.topic.id, batch.partition)), Some(producer)).map_err(bad_batch)?
        };
        Ok((packed, SequencedBatch { request_id: batch.request_id, options, invalid }))
    }

    /// Checks the batch apart from its events' contents, and returns the number of events.
    fn check_batch(&self, batch: &EventBatch) -> Result<u32, Error> {
        super::check_partition(self.topic, batch.partition)?;
        let count = batch.events.len();
        if !(1..=SPAN_EVENTS_MAX).contains(&count) {
            let message = format!("the batch has {count} events; send 1 to {SPAN_EVENTS_MAX}");
            return Err(match count {
                0 => invalid(message),
                _ => weft_api::over(ErrorCode::TooLarge, "sequenced_events_max", SPAN_EVENTS_MAX as u64, message),
            });
        }
        if batch.first_sequence.checked_add(count as u64).is_none() {
            return Err(invalid("the batch's sequence numbers overflow; count first_sequence from 0"));
        }
        Ok(count as u32)
    }

    /// Applies the shard leader's checks to one event, because the leader can only reject a whole batch.
    fn check_event(&self, event: &Event, partition: u32, span: u32) -> Result<(), Error> {
        check_event(self.topic, event)?;
        if !event.key.is_empty() && !is_key_partition(self.topic, &event.key, partition) {
            let required = key_partition(self.topic, &event.key);
            return Err(invalid(format!(
                "the event's key belongs to partition {required}, not {partition}; use the topic's partitioner"
            )));
        }
        if self.ids_alone && !event.id.is_empty() && span > 1 {
            let topic = &self.topic.name;
            return Err(invalid(format!(
                "the event has an ID, and topic {topic} deduplicates; send it in its own batch"
            )));
        }
        if event.deliver_at_ms > self.now.0 {
            self.check_delay(event.deliver_at_ms)?;
        }
        Ok(())
    }

    fn check_delay(&self, due_ms: i64) -> Result<(), Error> {
        if due_ms > self.now.0.saturating_add(DELAY_MS_MAX) {
            return Err(delay_too_long(due_ms));
        }
        if self.ack == Ack::Handled {
            return Err(delay_with_handled());
        }
        Ok(())
    }
}

impl ValidEvents {
    /// Checks that an event may join these, and returns their total size with it.
    fn size_with(&self, event: &Event) -> Result<usize, Error> {
        let bytes = self.bytes + event.encoded_len();
        let Some(deliver_at_ms) = self.deliver_at_ms else { return Ok(bytes) };
        if event.deliver_at_ms != deliver_at_ms {
            return Err(invalid("the event's deliver_at_ms differs from that of its batch; send it in another batch"));
        }
        if bytes > SPAN_BYTES_MAX {
            let message =
                format!("with this event, the batch has more than {SPAN_BYTES_MAX} bytes; send it in another batch");
            return Err(weft_api::over(ErrorCode::TooLarge, "sequenced_bytes_max", SPAN_BYTES_MAX as u64, message));
        }
        Ok(bytes)
    }
}

impl SequencedBatch {
    /// Returns the events that the shard skipped, once the batch has its receipt. For a resend, they can differ from
    /// those that are invalid now.
    pub(super) fn rejected(self) -> Vec<RejectedEvent> {
        let Some(skipped) = self.options.skipped else { return Vec::new() };
        let mut invalid_now = self.invalid.into_iter().peekable();
        let rejection = |index: u32| {
            while invalid_now.next_if(|rejected| rejected.index < index).is_some() {}
            let error = match invalid_now.next_if(|rejected| rejected.index == index) {
                _ if skipped.condition_failed => weft_api::error(ErrorCode::ConditionFailed, CONDITION_FAILED_MESSAGE),
                Some(rejected) => return rejected,
                None => invalid("the event was invalid when its batch was first sent; publish it again as a new event"),
            };
            RejectedEvent { index, error: Some(error) }
        };
        skipped.indexes().map(rejection).collect()
    }

    /// Converts the `event_index` of a shard leader's error, which counts only the packed events.
    pub(super) fn locate(&self, error: Error) -> Error {
        let among_all = |packed_index: u32| {
            self.invalid.iter().fold(packed_index, |index, rejected| index + u32::from(rejected.index <= index))
        };
        Error { event_index: error.event_index.map(among_all), ..error }
    }
}
