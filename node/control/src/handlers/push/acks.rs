//! The acks of a handler's events, with or without outputs, and the group's responses to them.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_proto::internal::v1::{RoutedAck, RoutedOutput};
use weft_proto::v1::{AckAnswer, ErrorCode, HandlerState, NackFrame, OffsetRange};

use super::PushSession;
use crate::handlers::pending::PendingFrames;

/// How long no call starts after the shard or a quota had no capacity for outputs.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Queues an ack whose response concerns only this event, and returns its request ID.
pub(super) fn confirmed_ack(pending: &mut PendingFrames, range: OffsetRange, outputs: Vec<RoutedOutput>) -> u64 {
    if outputs.is_empty() {
        return pending.ack_with_confirmation(range);
    }
    pending.ack_publish(RoutedAck { ranges: vec![range], outputs, result: Bytes::new() }, true)
}

impl PushSession<'_> {
    pub(super) fn ack(&mut self, range: OffsetRange, result: Bytes, outputs: Vec<RoutedOutput>) {
        if outputs.is_empty() {
            self.pending.ack(range, result);
        } else {
            self.pending.ack_publish(RoutedAck { ranges: vec![range], outputs, result }, false);
        }
    }

    pub(super) fn on_ack_answer(&mut self, AckAnswer { request_id, refused }: AckAnswer) {
        if let Some(finish) = self.claims.remove(&request_id) {
            return self.on_claim_answer(finish, refused.is_empty());
        }
        self.pending.confirmed(request_id);
        if let Some(reply) = self.confirms.remove(&request_id) {
            let refused = refused.into_iter().find_map(|refusal| refusal.error);
            // The client may have disconnected.
            let _ = reply.send(refused.map_or(Ok(()), Err));
            return;
        }

        for refusal in refused {
            let (Some(range), Some(error)) = (refusal.range, refusal.error) else { continue };
            if matches!(error.code(), ErrorCode::Overloaded | ErrorCode::DiskFull) && !self.left {
                self.postpone(range, error.message);
            }
        }
    }

    /// Has an event whose outputs found no capacity handled again later. No failure is counted.
    pub(super) fn postpone(&mut self, range: OffsetRange, reason: String) {
        self.pending.nack(NackFrame { ranges: vec![range], release: true, ..NackFrame::default() });
        self.backoff_until = Some(Instant::now() + FULL_PAUSE);
        self.push.health.set(&self.push.shared, HandlerState::Waiting, reason);
    }
}
