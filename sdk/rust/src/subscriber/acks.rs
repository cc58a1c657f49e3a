//! A consumer's plain acks, until the node has confirmed or rejected them. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_proto::v1::{AckAnswer, AckFrame, OffsetRange};

use super::group::{Confirm, DeliveryId, RANGES_MAX, holds, ranges};
use crate::error::{Error, ErrorCode, Retry};

/// With this many ack frames in flight, further acks without a result are batched.
const FRAMES_IN_FLIGHT_MAX: usize = 4;
/// Each result needs a frame of its own, so waiting would batch nothing.
const RESULT_FRAMES_IN_FLIGHT_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct PlainAcks {
    unsent: Acks,
    /// By request ID.
    in_flight: BTreeMap<u64, Acks>,
}

/// A set of acks that are pending, or were sent in one frame.
#[derive(Default)]
struct Acks {
    /// The acked deliveries, each with the callers that wait for its confirmation.
    deliveries: BTreeMap<DeliveryId, Vec<Confirm>>,
    /// The acks that were sent before, and may already be committed.
    resent: BTreeSet<DeliveryId>,
    /// The results attached to acks, for publishers that wait with `Ack::Handled`.
    results: BTreeMap<DeliveryId, Bytes>,
}

impl PlainAcks {
    pub(super) fn push(&mut self, id: DeliveryId, result: Bytes, confirm: Option<Confirm>) {
        self.unsent.deliveries.entry(id).or_default().extend(confirm);
        if !result.is_empty() {
            self.unsent.results.insert(id, result);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent.deliveries.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn has_frames_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the deliveries whose acks wait for a frame.
    pub(super) fn unsent(&self) -> impl ExactSizeIterator<Item = DeliveryId> {
        self.unsent.deliveries.keys().copied()
    }

    /// Queues the acks in flight again, because their stream has ended.
    pub(super) fn resend_all(&mut self) {
        for (_, acks) in std::mem::take(&mut self.in_flight) {
            self.unsent.resent.extend(acks.deliveries.keys().copied());
            self.unsent.merge(acks);
        }
    }

    /// Returns the next frame to send, if there are acks and few frames are in flight.
    pub(super) fn next_frame(&mut self, request_id: u64) -> Option<AckFrame> {
        let limit = if self.unsent.results.is_empty() { FRAMES_IN_FLIGHT_MAX } else { RESULT_FRAMES_IN_FLIGHT_MAX };
        if self.unsent.deliveries.is_empty() || self.in_flight.len() >= limit {
            return None;
        }
        let acks = self.unsent.next(RANGES_MAX);
        let result = acks.results.values().next().cloned().unwrap_or_default();
        let frame = AckFrame { request_id, ranges: ranges(acks.deliveries.keys().copied()), result, continued: false };
        self.in_flight.insert(request_id, acks);
        Some(frame)
    }

    /// Handles the response to a frame. Returns `true` if some acks must be resent.
    pub(super) fn answer(&mut self, answer: AckAnswer) -> bool {
        let Some(acks) = self.in_flight.remove(&answer.request_id) else { return false };
        let refusals: Vec<(Option<OffsetRange>, Error)> = answer
            .refused
            .into_iter()
            .map(|refusal| (refusal.range, refusal.error.unwrap_or_default().into()))
            .collect();
        let mut again = false;
        for (id, confirms) in acks.deliveries {
            let refused = refusals.iter().find(|(range, _)| holds(range.as_ref(), id)).map(|(_, error)| error.clone());
            let resent = acks.resent.contains(&id);
            match refused {
                Some(error) if error.retry() != Retry::Never => {
                    again = true;
                    self.unsent.results.extend(acks.results.get(&id).map(|result| (id, result.clone())));
                    if resent || error.retry() == Retry::IfIdempotent {
                        self.unsent.resent.insert(id);
                    }
                    self.unsent.deliveries.entry(id).or_default().extend(confirms);
                }
                refused => {
                    // The node rejects an ack for an event that is not outstanding, which is also the case if the
                    // earlier attempt was committed.
                    let refused = refused.map(|error| match resent && error.code() == ErrorCode::FailedPrecondition {
                        true => Error::unknown(
                            "the response to an earlier attempt of the ack was lost: it may be committed",
                        ),
                        false => error,
                    });
                    for confirm in confirms {
                        let _ = confirm.send(refused.clone().map_or(Ok(()), Err));
                    }
                }
            }
        }
        again
    }

    /// Fails all pending confirmations.
    pub(super) fn fail_all(&mut self, error: &Error) {
        self.resend_all();
        for confirm in std::mem::take(&mut self.unsent).deliveries.into_values().flatten() {
            let _ = confirm.send(Err(error.clone()));
        }
    }
}

impl Acks {
    fn merge(&mut self, other: Acks) {
        for (id, confirms) in other.deliveries {
            self.deliveries.entry(id).or_default().extend(confirms);
        }
        self.resent.extend(other.resent);
        self.results.extend(other.results);
    }

    /// Takes the acks for one frame: either a single ack with a result, or up to `count` acks that precede the next
    /// such ack.
    fn next(&mut self, count: usize) -> Acks {
        let first = self.deliveries.keys().next();
        let count = match self.results.keys().next() {
            Some(id) if Some(id) == first => 1,
            Some(id) => self.deliveries.range(..id).take(count).count(),
            None => count,
        };
        self.split(count)
    }

    /// Takes the first `count` acks.
    fn split(&mut self, count: usize) -> Acks {
        match self.deliveries.keys().nth(count).copied() {
            None => std::mem::take(self),
            Some(first_left) => {
                let left = self.deliveries.split_off(&first_left);
                let resent_left = self.resent.split_off(&first_left);
                let results_left = self.results.split_off(&first_left);
                Acks {
                    deliveries: std::mem::replace(&mut self.deliveries, left),
                    resent: std::mem::replace(&mut self.resent, resent_left),
                    results: std::mem::replace(&mut self.results, results_left),
                }
            }
        }
    }
}
