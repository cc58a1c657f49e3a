//! Consumers that keep their deliveries across leaders and streams.

use weft_proto::internal::v1::{Departure, DepartureKind, deliver_request};
use weft_proto::v1::{AckFrame, Claims, Error, ErrorCode, OffsetRange};

use super::{Subscription, now};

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
    /// Clients settle them by token, also through another consumer once this one has left. Holds the deliveries that
    /// clients have at that point, if the frontend has reported them.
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
    /// Returns the consumer's last frame to its shards.
    pub(super) fn farewell(&self, reason: LeaveReason) -> deliver_request::Frame {
        let (kind, lent) = match (&self.continuity, reason) {
            (Continuity::Consumer, LeaveReason::Closed) => (DepartureKind::Lent, Vec::new()),
            (Continuity::Consumer, LeaveReason::NodeStopping) => (DepartureKind::Moving, Vec::new()),
            (Continuity::Tokens(Some(lent)), _) => (DepartureKind::Lent, lent.clone()),
            (Continuity::Tokens(None), LeaveReason::NodeStopping) => {
                (DepartureKind::Lent, self.session.unsettled().ranges())
            }
            (Continuity::Consumer | Continuity::Tokens(None), LeaveReason::Broken) => {
                (DepartureKind::Disconnected, Vec::new())
            }
            _ => return deliver_request::Frame::Leave(reason != LeaveReason::Broken),
        };
        deliver_request::Frame::Depart(Departure { kind: kind.into(), lent })
    }

    /// Counts the deliveries that the client has from an earlier stream as unsettled, without waiting for the result of their claims.
    pub(in crate::sessions) fn adopt(&mut self, claims: &[OffsetRange]) {
        if (self.session.unsettled().len() as u64) < CLAIMED_EVENTS_MAX {
            self.session.adopt(claims, now());
        }
    }

    /// Claims the deliveries in `ranges` that the client has from elsewhere, if it uses tokens, and returns them. A request that follows
    /// reaches its shard after the claim.
    pub(super) fn claim_tokens<'a>(&mut self, ranges: impl IntoIterator<Item = &'a OffsetRange>) -> Vec<OffsetRange> {
        if !matches!(self.continuity, Continuity::Tokens(_)) {
            return Vec::new();
        }
        let mut claims = Vec::new();
        let mut unknown = Vec::new();
        for range in ranges {
            let events = (range.first..=range.last).map(|offset| OffsetRange { first: offset, last: offset, ..*range });
            unknown.extend(events.filter(|event| !self.session.unsettled().contains(event)));
            // Another node may have claimed a delivery of a shared consumer in the meantime.
            claims.extend(self.session.is_shared().then_some(*range));
        }
        if !self.session.is_shared() {
            claims.clone_from(&unknown);
        }

        self.acks_sent += 1;
        for (shard, ranges) in self.by_shard(claims).0 {
            let count = ranges.len();
            let claim = AckFrame { request_id: self.acks_sent, ranges, ..AckFrame::default() };
            self.deliveries.request(shard, deliver_request::Frame::Claim(claim), count);
        }
        unknown
    }

    /// Claims deliveries whose tokens a client has presented. The response is that of an ack.
    pub(in crate::sessions) fn claim(&mut self, request_id: u64, mut ranges: Vec<OffsetRange>) {
        ranges.iter_mut().for_each(|range| self.client_epochs.decode_range(range));
        self.adopt(&ranges);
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
