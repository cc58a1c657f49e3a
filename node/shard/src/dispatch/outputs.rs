//! The acks with outputs of one round: their batches, and the responses that wait for their commit.

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Millis;
use weft_cluster_events::outputs::{OutputPacker, packed_bytes_max};
use weft_proto::internal::v1::{OutputBatch, Range, RoutedAck, RoutedOutput};
use weft_proto::v1::{AckRefusal, Error, ErrorCode, OffsetRange};

/// The size of outputs at which a round is full, in bytes. One frame can exceed it, and the command still fits a log entry.
const ROUND_BYTES: usize = 1 << 20;

/// The outputs of one round.
#[derive(Default)]
pub(super) struct RoundOutputs {
    /// By the partition of the acks: the outputs, and the acked offsets.
    parts: BTreeMap<u32, (OutputPacker, Vec<Range>)>,
    bytes: usize,
    responses: Vec<PendingResponse>,
}

/// The response to one frame.
pub(super) struct PendingResponse {
    pub(super) reply: oneshot::Sender<Vec<AckRefusal>>,
    /// The ranges that are in the round.
    pub(super) accepted: Vec<OffsetRange>,
    pub(super) refused: Vec<AckRefusal>,
}

impl PendingResponse {
    pub(super) fn refuse(&mut self, ranges: impl IntoIterator<Item = OffsetRange>, error: &Error) {
        self.refused
            .extend(ranges.into_iter().map(|range| AckRefusal { range: Some(range), error: Some(error.clone()) }));
    }
}

impl RoundOutputs {
    pub(super) fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= ROUND_BYTES
    }

    /// Returns an upper bound of the packed size.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an ack that the dispatcher accepts. Its ranges must be in one partition.
    pub(super) fn add(&mut self, ack: RoutedAck, now: Millis) {
        let Some(first) = ack.ranges.first() else { return };
        self.bytes += packed_bytes_max(&ack.outputs);
        let (packer, inputs) = self.parts.entry(first.partition).or_default();
        ack.outputs.into_iter().for_each(|output| packer.push(output, now));
        for range in ack.ranges {
            match inputs.last_mut() {
                Some(before) if before.last.checked_add(1) == Some(range.first) => before.last = range.last,
                _ => inputs.push(Range { first: range.first, last: range.last }),
            }
        }
    }

    /// Adds the result of a job whose ack is in the round. A repeated ack only writes its key again, so it needs no guard.
    pub(super) fn add_result(&mut self, partition: u32, result: RoutedOutput, now: Millis) {
        self.bytes += packed_bytes_max(std::slice::from_ref(&result));
        self.parts.entry(partition).or_default().0.push(result, now);
    }

    /// Sends a response when the round has ended, or immediately if none of its acks is in the round.
    pub(super) fn respond(&mut self, response: PendingResponse) {
        if response.accepted.is_empty() {
            // The consumer may have disconnected.
            let _ = response.reply.send(response.refused);
        } else {
            self.responses.push(response);
        }
    }

    /// Removes the batches of a partition's acks, and the offsets that those ack.
    pub(super) fn take(&mut self, partition: u32) -> (Vec<OutputBatch>, Vec<Range>) {
        self.parts.remove(&partition).map(|(packer, inputs)| (packer.finish(), inputs)).unwrap_or_default()
    }

    /// Discards a partition's outputs, because a seek has voided their acks.
    pub(super) fn forget(&mut self, partition: u32) {
        self.parts.remove(&partition);
        self.reject(
            partition,
            &error(ErrorCode::FailedPrecondition, "a seek moved the group before the ack was committed"),
        );
    }

    /// Reports an error for the acks of one partition. Those of the others may still take effect.
    pub(super) fn reject(&mut self, partition: u32, error: &Error) {
        for response in &mut self.responses {
            let ranges: Vec<_> = response.accepted.extract_if(.., |range| range.partition == partition).collect();
            response.refuse(ranges, error);
        }
    }

    /// Sends all responses.
    pub(super) fn answer(self) {
        for response in self.responses {
            let _ = response.reply.send(response.refused);
        }
    }
}
