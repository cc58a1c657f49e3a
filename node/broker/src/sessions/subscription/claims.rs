//! Consumers that keep their deliveries across leaders and streams.

use tokio::time::Instant;
use weft_cluster_events::delivery::survives;
use weft_proto::internal::v1::{Departure, DepartureKind, deliver_request};
use weft_proto::v1::{AckFrame, Claims, EpochFrame, Error, ErrorCode, NackFrame, OffsetRange, subscribe_response};

use super::{Subscription, range_of};

const CLAIMED_EVENTS_MAX: u64 = weft_api::checks::CLAIMED_EVENTS_MAX as u64;

/// How long a consumer's deliveries stay its own.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::sessions) enum Continuity {
    /// Until the shard's leader changes.
    Epoch,
    /// Until this stream ends.
    Stream,
    /// Also on the client's next stream.
    Consumer,
    /// Clients settle them by token, on any node once this one has left. Holds the deliveries that clients have at that point.
    Tokens(Option<Vec<OffsetRange>>),
}

/// Why a consumer's stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sessions) enum LeaveReason {
    /// The client has half-closed it.
    Closed,
    NodeStopping,
    /// It broke, or ended with an error.
    Broken,
}

impl Continuity {
    /// Returns the consumer's last frame to its shards.
    pub(super) fn farewell(&self, reason: LeaveReason) -> deliver_request::Frame {
        let (kind, lent) = match (self, reason) {
            (Continuity::Consumer, LeaveReason::Closed) => (DepartureKind::Lent, Vec::new()),
            (Continuity::Consumer, LeaveReason::NodeStopping) => (DepartureKind::Moving, Vec::new()),
            (Continuity::Consumer, LeaveReason::Broken) => (DepartureKind::Disconnected, Vec::new()),
            (Continuity::Tokens(Some(lent)), _) => (DepartureKind::Lent, lent.clone()),
            _ => return deliver_request::Frame::Leave(reason != LeaveReason::Broken),
        };
        deliver_request::Frame::Depart(Departure { kind: kind.into(), lent })
    }
}

/// Validates the claims of an `open` frame.
pub(in crate::sessions) fn check_claims(claims: &Claims) -> Result<(), Error> {
    let mut events = 0u64;
    for range in &claims.ranges {
        if range.first > range.last {
            let message = format!("the claimed range from {} to {} is empty", range.first, range.last);
            return Err(weft_api::error(ErrorCode::InvalidArgument, message));
        }
        events = events.saturating_add(range.last - range.first).saturating_add(1);
    }
    if events > CLAIMED_EVENTS_MAX {
        let message = format!("claims has {events} events; claim at most {CLAIMED_EVENTS_MAX}");
        return Err(weft_api::over(ErrorCode::TooLarge, "claimed_events_max", CLAIMED_EVENTS_MAX, message));
    }
    if events > 0 && claims.consumer_id == 0 {
        let message = "claims.ranges requires the consumer_id of the stream that received the deliveries";
        return Err(weft_api::error(ErrorCode::InvalidArgument, message));
    }
    Ok(())
}

impl Subscription {
    /// Counts the deliveries that the client has from an earlier stream as unsettled, until their shards decide the claims.
    pub(in crate::sessions) fn adopt(&mut self, claims: &[OffsetRange]) {
        let now = Instant::now();
        self.isolation.adopt(claims, now);
        if let Some(window) = &mut self.window {
            window.adopt(claims, now + self.ack_deadline);
        }
    }

    /// Claims deliveries whose tokens a client has presented. The response is that of an ack.
    pub(in crate::sessions) fn claim(&mut self, request_id: u64, mut ranges: Vec<OffsetRange>) {
        ranges.iter_mut().for_each(|range| self.client_epochs.decode_range(range));
        self.send_confirmed(
            AckFrame { request_id, ranges, ..AckFrame::default() },
            None,
            deliver_request::Frame::Claim,
        );
    }

    /// Records the deliveries that stay reserved when a consumer with tokens leaves.
    pub(in crate::sessions) fn lend(&mut self, mut ranges: Vec<OffsetRange>) {
        ranges.iter_mut().for_each(|range| self.client_epochs.decode_range(range));
        if let Continuity::Tokens(lent) = &mut self.continuity {
            *lent = Some(ranges);
        }
    }

    /// Applies the result of the claims on a partition, and passes it on to the client.
    pub(super) fn resume_partition(&mut self, frame: EpochFrame) {
        let now = Instant::now();
        self.isolation.keep(&frame, now);
        if let Some(window) = &mut self.window {
            window.keep(&frame, now + self.ack_deadline);
        }

        // After this frame, the client accepts only the new leader's deliveries.
        let (unsent, held) =
            std::mem::take(&mut self.held).into_iter().partition(|(_, it)| it.partition == frame.partition);
        self.held = held;
        let unsent: Vec<_> = unsent.into_iter().map(|(_, delivery)| delivery).collect();
        if let Some(shard) = self.deliveries.shard_of(frame.partition) {
            let ranges: Vec<OffsetRange> =
                unsent.iter().map(range_of).filter(|range| survives(&frame, range)).collect();
            let count = ranges.len();
            if count > 0 {
                let release = NackFrame { ranges, release: true, ..NackFrame::default() };
                self.deliveries.request(shard, deliver_request::Frame::Nack(release), count);
            }
            self.drop_stale(shard, &unsent);
        }
        self.respond(subscribe_response::Frame::Epoch(frame));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_claims() {
        for (consumer_id, first, last, code) in [
            (7, 0, CLAIMED_EVENTS_MAX - 1, None),
            (7, 0, CLAIMED_EVENTS_MAX, Some(ErrorCode::TooLarge)),
            (7, 0, u64::MAX, Some(ErrorCode::TooLarge)),
            (7, 1, 0, Some(ErrorCode::InvalidArgument)),
            (0, 0, 0, Some(ErrorCode::InvalidArgument)),
        ] {
            let ranges = vec![OffsetRange { first, last, ..OffsetRange::default() }];
            let checked = check_claims(&Claims { consumer_id, stream: 1, ranges });
            assert_eq!(checked.err().map(|error| error.code()), code, "{first} to {last}");
        }
    }
}
