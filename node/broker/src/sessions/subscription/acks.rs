//! Splits a client's acks among the shards, and joins their responses.

use std::collections::BTreeMap;

use tokio::sync::OwnedSemaphorePermit;
use weft_api::checks::SUBSCRIPTION_RANGES_MAX;
use weft_cluster_events::rejections;
use weft_proto::internal::v1::deliver_request;
use weft_proto::v1::{AckAnswer, AckFrame, AckRefusal, OffsetRange, subscribe_response};

use super::{Subscription, rejection};

/// The memory overhead charged per ack or ack response, in addition to its ranges and rejections.
const ACK_OVERHEAD_BYTES: usize = 256;

/// A client's ack frame that is waiting for confirmation from one or more shards.
pub(super) struct PendingAck {
    pub(super) request_id: u64,
    /// The key of the multi-frame ack that this frame belongs to, if any.
    pub(super) whole: Option<u64>,
    /// The memory charged for it.
    pub(super) bytes: usize,
    /// The ranges sent to each shard that has not responded yet.
    pub(super) parts: BTreeMap<usize, Vec<OffsetRange>>,
    pub(super) refused: Vec<AckRefusal>,
    /// Covers the ack's outputs.
    pub(super) _memory: Option<OwnedSemaphorePermit>,
}

impl PendingAck {
    /// Records a shard's response. A rejection without a range applies to all ranges that were sent to the shard.
    pub(super) fn record_response(&mut self, shard: usize, refused: Vec<AckRefusal>) {
        let Some(sent) = self.parts.remove(&shard) else { return };
        for refusal in refused {
            match (refusal.range, refusal.error) {
                (Some(range), error) => self.refused.push(AckRefusal { range: Some(range), error }),
                (None, error) => {
                    let error = error.unwrap_or_default();
                    self.refused.extend(sent.iter().map(|range| rejection(*range, error.clone())));
                }
            }
        }
    }
}

impl Subscription {
    /// Splits an ack or a claim among the shards, and joins their responses.
    pub(super) fn send_confirmed(
        &mut self,
        frame: AckFrame,
        whole: Option<u64>,
        kind: fn(AckFrame) -> deliver_request::Frame,
    ) {
        let (shards, unknown) = self.by_shard(frame.ranges);
        let confirm = frame.request_id != 0;
        let mut waiting = PendingAck {
            request_id: frame.request_id,
            whole,
            bytes: 0,
            parts: BTreeMap::new(),
            refused: unknown,
            _memory: None,
        };
        self.acks_sent += 1;
        let key = self.acks_sent;
        for (shard, ranges) in shards {
            let request_id = if confirm { key } else { 0 };
            let part =
                kind(AckFrame { request_id, ranges: ranges.clone(), continued: false, result: frame.result.clone() });
            if self.deliveries.request(shard, part, ranges.len()) {
                waiting.parts.insert(shard, ranges);
            } else {
                let error = rejections::overloaded("subscription_ranges_max", SUBSCRIPTION_RANGES_MAX as u64);
                weft_host::capacity::record(&error);
                waiting.refused.extend(ranges.into_iter().map(|range| rejection(range, error.clone())));
            }
        }
        if confirm {
            self.await_shards(key, waiting);
        }
    }

    /// Sends every shard an empty claim, and responds once all have.
    pub(in crate::sessions) fn ping(&mut self, request_id: u64) {
        self.acks_sent += 1;
        let key = self.acks_sent;
        let mut parts = BTreeMap::new();
        for shard in 0..self.deliveries.shards() {
            let claim = deliver_request::Frame::Claim(AckFrame { request_id: key, ..AckFrame::default() });
            if self.deliveries.request(shard, claim, 1) {
                parts.insert(shard, Vec::new());
            }
        }
        let waiting = PendingAck { request_id, whole: None, bytes: 0, parts, refused: Vec::new(), _memory: None };
        self.await_shards(key, waiting);
    }

    /// Holds an ack until its shards have responded, and charges its memory.
    pub(super) fn await_shards(&mut self, key: u64, mut waiting: PendingAck) {
        waiting.bytes +=
            ACK_OVERHEAD_BYTES + waiting.parts.values().map(|ranges| size_of_val(&ranges[..])).sum::<usize>();
        let reads = self.accepts_client_frames();
        self.ack_bytes += waiting.bytes;
        if reads && !self.accepts_client_frames() {
            self.metrics.answer_waits.inc();
        }
        self.acks.insert(key, waiting);
        self.settle_ack(key);
    }

    /// Responds to the client once all shards have responded to the ack.
    pub(super) fn settle_ack(&mut self, key: u64) {
        if self.acks.get(&key).is_some_and(|waiting| waiting.parts.is_empty())
            && let Some(PendingAck { request_id, whole, bytes, refused, .. }) = self.acks.remove(&key)
        {
            self.ack_bytes -= bytes;
            let Some(refused) = self.continued.settle(whole, refused) else { return };
            let answer = AckAnswer { request_id, refused };
            self.ack_bytes += bytes_of(&answer);
            self.respond(subscribe_response::Frame::Ack(answer));
        }
    }
}

/// Returns the memory charged for a queued ack response.
pub(super) fn bytes_of(answer: &AckAnswer) -> usize {
    ACK_OVERHEAD_BYTES + answer.refused.len() * (size_of::<AckRefusal>() + ACK_OVERHEAD_BYTES)
}
