//! Turns an observer's feed into responses: packed batches or plain events, up to the end offsets.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_batch::{Compression, Header, has_compact_table};
use weft_proto::v1::{Error, PackedFrame, subscribe_response};

use super::{ObserverFeed, PlainEvents, Subscription};
use crate::sessions::decompress::Expansion;

impl Subscription {
    /// Queues one frame at a time, because a pausing feed cannot drop the frames in the outbox.
    pub(super) fn fill_observed(&mut self) -> Result<(), Error> {
        while self.credit > 0 && self.outbox.is_empty() {
            while self.outbox.is_empty()
                && !self.plain.as_ref().is_some_and(PlainEvents::is_full)
                && let Some(((shard, credit), frame)) = self.feed.as_mut().and_then(ObserverFeed::pop)
            {
                if self.wants(&frame) {
                    self.observe(frame)?;
                }
                self.deliveries.grant(shard, credit);
            }
            match self.plain.as_mut().filter(|plain| !plain.is_empty()).map(PlainEvents::next_frame) {
                Some(Some(frame)) => self.respond(subscribe_response::Frame::Events(frame)),
                // All pending records were unreadable, and the feed may have more.
                Some(None) => {}
                None => break,
            }
        }
        let is_at_end = self.ends.as_ref().is_some_and(BTreeMap::is_empty);
        if is_at_end && !self.finished && self.plain.as_ref().is_none_or(PlainEvents::is_empty) {
            self.finished = true;
            self.respond(subscribe_response::Frame::End(true));
        }
        Ok(())
    }

    fn observe(&mut self, mut frame: PackedFrame) -> Result<(), Error> {
        frame.packed = self.readable(frame.packed);
        if let Some(plain) = &mut self.plain {
            return plain.push(frame);
        }
        self.credit -= i64::try_from(frame.packed.len()).unwrap_or(i64::MAX);
        self.respond(subscribe_response::Frame::Packed(frame));
        Ok(())
    }

    /// Returns a stored batch with the standard table, and decompressed unless the client supports its codec.
    fn readable(&self, packed: Bytes) -> Bytes {
        let (Some(feed), Ok(header)) = (&self.feed, Header::read(&packed)) else { return packed };
        if header.compression != Compression::None && !self.compressions.contains(&header.compression.into()) {
            feed.expand(packed, Expansion::Whole)
        } else if has_compact_table(&header, &packed) {
            feed.expand(packed, Expansion::Table)
        } else {
            packed
        }
    }

    /// Returns whether to send a batch, and records if its partition has reached its end. An empty batch reports a filter's progress.
    fn wants(&mut self, frame: &PackedFrame) -> bool {
        if frame.packed.is_empty() {
            let ends = self.ends.iter_mut();
            ends.for_each(|ends| {
                ends.retain(|partition, end| *partition != frame.partition || *end > frame.from_offset)
            });
            return false;
        }
        let (Some(ends), Ok(header)) = (&mut self.ends, Header::read(&frame.packed)) else { return true };
        // If the partition has already ended, the batch was stored after the subscription opened.
        let Some(end) = ends.get(&frame.partition).copied() else { return false };
        if header.end_offset() >= end {
            ends.remove(&frame.partition);
        }
        // The last events before the end may have been deleted since.
        header.base_offset < end
    }
}
