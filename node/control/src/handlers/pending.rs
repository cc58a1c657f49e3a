//! Acks, nacks and credit that a handler's consumer has yet to send to its group.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use weft_cluster_events::delivery::append_range;
use weft_cluster_events::outputs::{ACK_OUTPUT_BYTES_MAX, packed_bytes_max};
use weft_proto::internal::v1::deliver_request::Frame;
use weft_proto::internal::v1::{RoutedAck, RoutedAcks};
use weft_proto::v1::{AckFrame, ExtendFrame, NackFrame, OffsetRange};

/// The size up to which acks with outputs share a frame, in bytes.
const OUTPUT_FRAME_BYTES: usize = 256 << 10;

/// The frames to send to the group. They accumulate until the group's channel has capacity, and are merged meanwhile.
#[derive(Default)]
pub(super) struct PendingFrames {
    acks: Vec<OffsetRange>,
    frames: VecDeque<Frame>,
    credit: u64,
    allowance_bytes: u64,
    /// Credit that is not returned, because claimed events used none.
    borrowed_credit: u64,
    /// The frame that leaves the group.
    farewell: Option<Frame>,
    /// The request ID of the last ack that expects a confirmation.
    last_request_id: u64,
    /// The size of the outputs in each frame that the group has not confirmed, by request ID.
    output_bytes: BTreeMap<u64, usize>,
    /// The request ID of the last frame that several acks with outputs may share.
    shared_request_id: u64,
}

impl PendingFrames {
    pub(super) fn is_empty(&self) -> bool {
        let nothing = self.acks.is_empty() && self.frames.is_empty() && self.farewell.is_none();
        nothing && self.credit == 0 && self.allowance_bytes == 0
    }

    /// Returns the next frame. Acks precede credit, so that the group knows which events are handled before it delivers
    /// more.
    pub(super) fn next(&mut self) -> Option<Frame> {
        if !self.acks.is_empty() {
            return Some(Frame::Ack(AckFrame {
                request_id: 0,
                ranges: std::mem::take(&mut self.acks),
                ..AckFrame::default()
            }));
        }
        if let Some(frame) = self.frames.pop_front() {
            return Some(frame);
        }
        if self.farewell.is_some() {
            return self.farewell.take();
        }
        if self.credit > 0 {
            return Some(Frame::Credit(std::mem::take(&mut self.credit)));
        }
        (self.allowance_bytes > 0).then(|| Frame::Room(std::mem::take(&mut self.allowance_bytes)))
    }

    /// Queues an ack. An ack with a result gets its own frame, because the result applies to all ranges of a frame.
    pub(super) fn ack(&mut self, range: OffsetRange, result: Bytes) {
        match result.is_empty() {
            true => append_range(&mut self.acks, range),
            false => {
                self.frames.push_back(Frame::Ack(AckFrame { ranges: vec![range], result, ..AckFrame::default() }));
            }
        }
    }

    /// Queues an ack that expects a confirmation, and returns its request ID.
    pub(super) fn ack_with_confirmation(&mut self, range: OffsetRange) -> u64 {
        self.last_request_id += 1;
        self.frames.push_back(Frame::Ack(AckFrame {
            request_id: self.last_request_id,
            ranges: vec![range],
            ..AckFrame::default()
        }));
        self.last_request_id
    }

    /// Queues an ack with outputs, and returns the request ID of its frame. With `is_alone`, the response concerns only this ack.
    pub(super) fn ack_publish(&mut self, ack: RoutedAck, is_alone: bool) -> u64 {
        let bytes = packed_bytes_max(&ack.outputs);
        if let Some(Frame::AckPublish(last)) = self.frames.back_mut()
            && !is_alone
            && last.request_id == self.shared_request_id
            && let Some(frame_bytes) = self.output_bytes.get_mut(&last.request_id)
            && *frame_bytes + bytes <= OUTPUT_FRAME_BYTES
        {
            *frame_bytes += bytes;
            last.acks.push(ack);
            return last.request_id;
        }
        self.last_request_id += 1;
        let request_id = self.last_request_id;
        if !is_alone {
            self.shared_request_id = request_id;
        }
        self.output_bytes.insert(request_id, bytes);
        self.frames.push_back(Frame::AckPublish(RoutedAcks { request_id, acks: vec![ack] }));
        request_id
    }

    /// Records the group's response to a frame.
    pub(super) fn confirmed(&mut self, request_id: u64) {
        self.output_bytes.remove(&request_id);
    }

    /// Whether so few outputs are unconfirmed that the handler may produce more.
    pub(super) fn accepts_outputs(&self) -> bool {
        self.output_bytes.values().sum::<usize>() < ACK_OUTPUT_BYTES_MAX
    }

    pub(super) fn nack(&mut self, nack: NackFrame) {
        match self.frames.back_mut() {
            Some(Frame::Nack(last))
                if (last.delay_ms, last.park, last.release, &last.reason)
                    == (nack.delay_ms, nack.park, nack.release, &nack.reason) =>
            {
                nack.ranges.into_iter().for_each(|range| append_range(&mut last.ranges, range));
            }
            _ => self.frames.push_back(Frame::Nack(nack)),
        }
    }

    pub(super) fn extend(&mut self, ranges: impl Iterator<Item = OffsetRange>) {
        let mut extend = ExtendFrame::default();
        ranges.for_each(|range| append_range(&mut extend.ranges, range));
        if !extend.ranges.is_empty() {
            self.frames.push_back(Frame::Extend(extend));
        }
    }

    pub(super) fn credit(&mut self, events: u64) {
        let repaid = events.min(self.borrowed_credit);
        self.borrowed_credit -= repaid;
        self.credit += events - repaid;
    }

    pub(super) fn borrow_credit(&mut self) {
        self.borrowed_credit += 1;
    }

    /// Discards the pending credit and allowance.
    pub(super) fn withhold_credit(&mut self) {
        (self.credit, self.allowance_bytes) = (0, 0);
    }

    /// Queues a claim by token, and returns its request ID.
    pub(super) fn claim(&mut self, range: OffsetRange) -> u64 {
        self.last_request_id += 1;
        let claim = AckFrame { request_id: self.last_request_id, ranges: vec![range], ..AckFrame::default() };
        self.frames.push_back(Frame::Claim(claim));
        self.last_request_id
    }

    pub(super) fn grant_bytes(&mut self, bytes: u64) {
        self.allowance_bytes += bytes;
    }

    /// Queues a leave after the pending acks and nacks, and discards the pending credit and allowance.
    pub(super) fn leave(&mut self, farewell: Frame) {
        self.farewell = Some(farewell);
        self.withhold_credit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_pending_frames_and_keeps_order() {
        let range = |first, last| OffsetRange { partition: 0, epoch: 1, first, last, dispatch: 1 };
        let mut due = PendingFrames::default();
        assert!(due.is_empty() && due.next().is_none());
        due.credit(2);
        due.grant_bytes(10);
        (3..=5).for_each(|offset| due.ack(range(offset, offset), Bytes::new()));
        due.ack(range(6, 6), Bytes::from_static(b"paid"));
        let nack = |first| NackFrame { ranges: vec![range(first, first)], delay_ms: 7, ..NackFrame::default() };
        due.nack(nack(7));
        due.nack(nack(8));
        due.extend([].into_iter());
        assert_eq!(due.ack_with_confirmation(range(9, 9)), 1);
        let frames: Vec<Frame> = std::iter::from_fn(|| due.next()).collect();
        assert_eq!(
            frames,
            [
                Frame::Ack(AckFrame { request_id: 0, ranges: vec![range(3, 5)], ..AckFrame::default() }),
                Frame::Ack(AckFrame { ranges: vec![range(6, 6)], result: "paid".into(), ..AckFrame::default() }),
                Frame::Nack(NackFrame { ranges: vec![range(7, 8)], delay_ms: 7, ..NackFrame::default() }),
                Frame::Ack(AckFrame { request_id: 1, ranges: vec![range(9, 9)], ..AckFrame::default() }),
                Frame::Credit(2),
                Frame::Room(10),
            ]
        );
        due.credit(1);
        due.ack(range(1, 1), Bytes::new());
        due.leave(Frame::Leave(true));
        let left = std::iter::from_fn(|| due.next()).last();
        assert_eq!((left, due.is_empty()), (Some(Frame::Leave(true)), true));
    }
}
