//! Batches that use sequence numbers for events that are not stored.
//!
//! A producer session remembers which events a batch skipped, so that a resend gets the original outcome.

use weft_batch::{Header, Producer};
use weft_proto::internal::v1::Skipped;
use weft_proto::v1::Receipt;

/// Maximum number of events, stored or skipped, in a batch that skips some. It limits a session's memory.
pub const SPAN_EVENTS_MAX: usize = 4_096;

/// Maximum number of batches in a `weft.v1.PublishBatches` frame.
pub const FRAME_BATCHES_MAX: usize = 1_024;

/// Maximum total size of the encoded events of a `weft.v1.EventBatch` that has several.
pub const SPAN_BYTES_MAX: usize = 1 << 20;

/// The outcome of a successful append.
#[derive(Clone, Debug, PartialEq)]
pub struct Appended {
    /// Covers only the stored events.
    pub receipt: Receipt,
    /// The events that were skipped when the shard first applied the batch.
    pub skipped: Option<Box<Skipped>>,
}

/// Operations on the record of a batch's skipped events.
pub trait SkippedEvents: Sized {
    /// Describes a batch of `span` events that skips those at `indexes`.
    ///
    /// # Panics
    /// If an index is not below `span`.
    fn new(producer: Producer, span: u32, indexes: impl IntoIterator<Item = u32>) -> Self;

    /// Returns the producer session and the batch's first sequence number.
    fn producer(&self) -> Producer;

    /// Returns the indexes of the skipped events in ascending order.
    fn indexes(&self) -> impl Iterator<Item = u32>;

    /// Returns the number of events that are stored.
    fn stored_count(&self) -> u32;

    /// Whether this record is well formed and matches the header of the stored events, which is absent if there are none.
    fn describes(&self, stored: Option<&Header>) -> bool;
}

impl SkippedEvents for Skipped {
    fn new(producer: Producer, span: u32, indexes: impl IntoIterator<Item = u32>) -> Skipped {
        let mut bitmap = vec![0; span.div_ceil(8) as usize];
        for index in indexes {
            assert!(index < span, "a skipped event belongs to its batch");
            bitmap[index as usize / 8] |= 1 << (index % 8);
        }
        Skipped {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            first_sequence: producer.first_sequence,
            span,
            bitmap: bitmap.into(),
            condition_failed: false,
        }
    }

    fn producer(&self) -> Producer {
        Producer { id: self.producer_id, epoch: self.producer_epoch, first_sequence: self.first_sequence }
    }

    fn indexes(&self) -> impl Iterator<Item = u32> {
        let bits = self.bitmap.iter().flat_map(|byte| (0..8).map(move |bit| (byte >> bit) & 1 == 1));
        (0..self.span).zip(bits).filter_map(|(index, is_skipped)| is_skipped.then_some(index))
    }

    fn stored_count(&self) -> u32 {
        self.indexes().fold(self.span, |count, _| count - 1)
    }

    fn describes(&self, stored: Option<&Header>) -> bool {
        self.producer_id != 0
            && self.span as usize <= SPAN_EVENTS_MAX
            && self.bitmap.len() == self.span.div_ceil(8) as usize
            && self.first_sequence.checked_add(u64::from(self.span)).is_some()
            && self.stored_count() < self.span
            && self.stored_count() == stored.map_or(0, |header| header.count)
            && stored.is_none_or(|header| header.producer == Some(self.producer()))
    }
}

/// Copies a record for a producer session. A decoded bitmap shares the buffer of its whole log entry or snapshot.
pub(super) fn detached(skipped: &Skipped) -> Box<Skipped> {
    Box::new(Skipped { bitmap: skipped.bitmap.to_vec().into(), ..*skipped })
}
