//! Unpacks stored batches into `events` frames, for observers that opened with `plain`.

use std::collections::VecDeque;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use weft_batch::Batch;
use weft_proto::v1::{Error, ErrorCode, Event, ObservedFrame, PackedFrame, StoredEvent};

/// Bytes of records in one frame. A larger event is sent alone.
const FRAME_BYTES_MAX: usize = 64 << 10;
/// Events in one frame. A decoded event takes hundreds of bytes, however small its record is.
const FRAME_EVENTS_MAX: usize = 512;

struct PendingRecord {
    partition: u32,
    offset: u64,
    record: Bytes,
}

/// The records that an observer has not been sent yet: less than one frame plus one batch. They are decoded a frame at a time.
pub(super) struct PlainEvents {
    pending: VecDeque<PendingRecord>,
    pending_bytes: usize,
    /// Counts stored records that are not events.
    unreadable: Counter,
}

impl PlainEvents {
    pub(super) fn new(unreadable: Counter) -> PlainEvents {
        PlainEvents { pending: VecDeque::new(), pending_bytes: 0, unreadable }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether the pending records fill a frame.
    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= FRAME_EVENTS_MAX || self.pending_bytes >= FRAME_BYTES_MAX
    }

    /// Adds the events of a batch that are at or after `from_offset` and match the filter.
    ///
    /// # Errors
    /// `CORRUPT` if the batch cannot be decoded.
    pub(super) fn push(&mut self, frame: PackedFrame) -> Result<(), Error> {
        let PackedFrame { partition, from_offset, packed, places } = frame;
        let corrupt = |reason| {
            let message = format!("cannot decode the batch at offset {from_offset} of partition {partition}: {reason}");
            weft_api::error(ErrorCode::Corrupt, message)
        };
        let batch = Batch::parse(packed).map_err(corrupt)?;
        for (index, record) in batch.records().map_err(corrupt)? {
            let offset = batch.header().base_offset + u64::from(index);
            if offset >= from_offset && (places.is_empty() || places.binary_search(&index).is_ok()) {
                self.pending_bytes += record.len();
                self.pending.push_back(PendingRecord { partition, offset, record });
            }
        }
        Ok(())
    }

    /// Takes the next frame, or returns `None` if no event is pending.
    pub(super) fn next_frame(&mut self) -> Option<ObservedFrame> {
        let mut events = Vec::with_capacity(self.pending.len().min(FRAME_EVENTS_MAX));
        let mut bytes = 0;
        let mut skipped = Vec::new();
        while events.len() < FRAME_EVENTS_MAX
            && self
                .pending
                .front()
                .is_some_and(|next| events.is_empty() || bytes + next.record.len() <= FRAME_BYTES_MAX)
            && let Some(PendingRecord { partition, offset, record }) = self.pending.pop_front()
        {
            self.pending_bytes -= record.len();
            bytes += record.len();
            match Event::decode(record) {
                Ok(event) => events.push(StoredEvent { partition, offset, event: Some(event) }),
                Err(_) => skipped.push((partition, offset)),
            }
        }
        if let Some((partition, offset)) = skipped.first() {
            let count = skipped.len();
            self.unreadable.inc_by(count as u64);
            tracing::warn!(partition, offset, count, "skipped stored records that are not valid events");
        }
        (!events.is_empty()).then_some(ObservedFrame { events })
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{Compression, Limits, Packer};

    use super::*;

    fn packed(sizes: &[usize], compression: Compression) -> PackedFrame {
        let mut packer = Packer::new(Limits { compression, ..Limits::default() });
        for size in sizes {
            packer.push(&Event { data: vec![7; *size].into(), ..Event::default() }, 1).expect("it fits");
        }
        let packed = packer.finish(Some((7, 3)), None).expect("a batch");
        PackedFrame { partition: 3, packed, ..PackedFrame::default() }
    }

    /// Returns the offsets in each frame.
    fn frames(batch: PackedFrame) -> Vec<Vec<u64>> {
        let mut plain = PlainEvents::new(Counter::default());
        plain.push(batch).expect("a valid batch");
        let offsets = |frame: ObservedFrame| frame.events.iter().map(|event| event.offset).collect();
        std::iter::from_fn(|| plain.next_frame()).map(offsets).collect()
    }

    #[test]
    fn applies_the_start_offset_and_the_filter() {
        for compression in [Compression::None, Compression::Lz4] {
            let batch = PackedFrame { from_offset: 2, ..packed(&[100; 5], compression) };
            assert_eq!(frames(batch.clone()), [[2, 3, 4]]);
            assert_eq!(frames(PackedFrame { places: vec![0, 2, 4], ..batch }), [[2, 4]]);
        }
    }

    #[test]
    fn frames_are_bounded_in_bytes_and_events() {
        let large = packed(&[1, FRAME_BYTES_MAX, 1, 1], Compression::None);
        assert_eq!(frames(large), [vec![0], vec![1], vec![2, 3]]);
        let many = frames(packed(&[1; FRAME_EVENTS_MAX + 1], Compression::None));
        assert_eq!(many.iter().map(Vec::len).collect::<Vec<_>>(), [FRAME_EVENTS_MAX, 1]);
    }

    #[test]
    fn a_damaged_batch_is_an_error() {
        let batch = packed(&[10], Compression::None);
        let batch = PackedFrame { packed: batch.packed.slice(1..), ..batch };
        let error = PlainEvents::new(Counter::default()).push(batch).expect_err("it is damaged");
        assert_eq!(error.code(), ErrorCode::Corrupt);
    }
}
