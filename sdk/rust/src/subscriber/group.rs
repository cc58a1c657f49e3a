//! The state of a group consumer: buffered deliveries, pending acks and nacks, and credit to return. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{AckAnswer, AckFrame, Delivery, EpochFrame, ExtendFrame, NackFrame, OffsetRange};

use super::leases::{DueLeases, Leases};
use super::outputs::{OutputAck, OutputAcks};
use crate::error::{Error, ErrorCode, Retry};

/// The default prefetch limit, in events.
pub(super) const CREDIT: u64 = 256;
/// Maximum number of ack frames in flight. Further acks are batched meanwhile.
const ACK_FRAMES_OUT_MAX: usize = 4;
/// Maximum number of ranges in one frame.
const RANGES_MAX: usize = 4_096;

/// Identifies an event within one epoch and dispatch of its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeliveryId {
    pub(super) partition: u32,
    pub(super) epoch: u64,
    pub(super) dispatch: u32,
    pub(super) offset: u64,
}

impl DeliveryId {
    pub(super) fn of(delivery: &Delivery) -> DeliveryId {
        let Delivery { partition, epoch, dispatch, offset, .. } = *delivery;
        DeliveryId { partition, epoch, dispatch, offset }
    }
}

pub(super) type Confirm = oneshot::Sender<Result<(), Error>>;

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

/// The kind of a nack.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NackKind {
    Redeliver {
        delay_ms: u32,
        reason: String,
    },
    Park {
        reason: String,
    },
    /// The application has not seen the event, so no failure is counted.
    Release,
}

pub(super) struct ConsumerState {
    credit: u64,
    /// Deliveries that the application has not taken yet, each with its session.
    queue: VecDeque<(u64, Delivery)>,
    /// The epoch of each unsettled delivery of the current session, by partition and offset.
    open: BTreeMap<(u32, u64), u64>,
    /// The newest epoch seen of each partition.
    epochs: BTreeMap<u32, u64>,
    /// Incremented for each stream. Deliveries of an earlier session are void.
    session: u64,
    acks: Acks,
    nacks: BTreeMap<NackKind, Vec<DeliveryId>>,
    extends: Vec<DeliveryId>,
    acks_in_flight: BTreeMap<u64, Acks>,
    outputs: OutputAcks,
    /// Whether the current session's node understands acks with outputs.
    pub(super) accepts_outputs: bool,
    next_request: u64,
    /// Credit to return to the node.
    credit_due: u64,
    /// Present if ack deadlines are extended automatically.
    pub(super) leases: Option<Leases>,
    /// A paused consumer returns no credit, so the node soon stops sending.
    is_paused: bool,
    pub(super) opened: bool,
    pub(super) closing: bool,
    pub(super) ended: Option<Error>,
}

impl ConsumerState {
    pub(super) fn new(credit: u64) -> ConsumerState {
        ConsumerState {
            credit,
            queue: VecDeque::new(),
            open: BTreeMap::new(),
            epochs: BTreeMap::new(),
            session: 0,
            acks: Acks::default(),
            nacks: BTreeMap::new(),
            extends: Vec::new(),
            acks_in_flight: BTreeMap::new(),
            outputs: OutputAcks::default(),
            accepts_outputs: false,
            next_request: 1,
            credit_due: 0,
            leases: None,
            is_paused: false,
            opened: false,
            closing: false,
            ended: None,
        }
    }

    /// Starts a new session. The previous stream's deliveries become void, and its unconfirmed acks are resent.
    pub(super) fn begin(&mut self) {
        self.session += 1;
        self.queue.clear();
        self.open.clear();
        self.credit_due = 0;
        self.nacks.clear();
        self.extends.clear();
        self.outputs.resend_all();
        if let Some(leases) = &mut self.leases {
            leases.clear();
        }
        for (_, acks) in std::mem::take(&mut self.acks_in_flight) {
            self.acks.resent.extend(acks.deliveries.keys().copied());
            self.acks.merge(acks);
        }
    }

    /// Buffers deliveries, dropping those of an outdated epoch.
    pub(super) fn deliver(&mut self, deliveries: Vec<Delivery>) {
        for delivery in deliveries {
            let newest = self.epochs.entry(delivery.partition).or_default();
            if delivery.epoch < *newest {
                self.credit_due += 1;
                continue;
            }
            if delivery.epoch > *newest {
                self.epoch(EpochFrame { partition: delivery.partition, epoch: delivery.epoch });
            }
            if let Some(leases) = &mut self.leases {
                let stale = leases.insert(DeliveryId::of(&delivery), delivery.attempt, Instant::now());
                self.discard(stale);
            }
            // A redelivery within the session replaces the earlier delivery, and frees its credit.
            if self.open.insert((delivery.partition, delivery.offset), delivery.epoch).is_some() {
                self.credit_due += 1;
            }
            self.queue.push_back((self.session, delivery));
        }
    }

    /// Records a partition's epoch, which voids its deliveries from older epochs.
    pub(super) fn epoch(&mut self, frame: EpochFrame) {
        let newest = self.epochs.entry(frame.partition).or_default();
        *newest = frame.epoch.max(*newest);
        let newest = *newest;
        self.queue.retain(|(_, delivery)| delivery.partition != frame.partition || delivery.epoch >= newest);
        let before = self.open.len();
        self.open.retain(|(partition, _), epoch| *partition != frame.partition || *epoch >= newest);
        self.credit_due += (before - self.open.len()) as u64;
        if let Some(leases) = &mut self.leases {
            leases.advance(frame.partition, newest, 0);
        }
    }

    /// Drops deliveries that have lost their leases, and returns their credit.
    fn discard(&mut self, stale: Vec<DeliveryId>) {
        let Some(leases) = self.leases.as_ref().filter(|_| !stale.is_empty()) else { return };
        self.queue.retain(|(_, delivery)| leases.holds(DeliveryId::of(delivery), delivery.attempt));
        for id in stale {
            self.settle(self.session, id);
        }
    }

    pub(super) fn set_ack_deadline(&mut self, deadline_ms: u32) {
        if let Some(leases) = &mut self.leases {
            leases.set_deadline(Duration::from_millis(deadline_ms.into()), Instant::now());
        }
    }

    /// Queues the automatic extensions that are due. Returns whether a delivery has become stale.
    pub(super) fn extend_due(&mut self, now: Instant) -> bool {
        let Some(due) = self.leases.as_mut().and_then(|leases| leases.take_due(now)) else { return false };
        let DueLeases { extended, expired, neglected } = due;
        // They include any that were requested manually.
        self.extends = extended;
        neglected.iter().for_each(|id| self.nack(self.session, *id, NackKind::Release));
        self.discard(neglected);
        let has_expired = !expired.is_empty();
        self.discard(expired);
        has_expired
    }

    /// Stops extending a delivery. Returns `false` if it had lost its lease, in which case it is already settled.
    pub(super) fn release(&mut self, session: u64, id: DeliveryId, attempt: u32) -> bool {
        session == self.session && self.leases.as_mut().is_none_or(|leases| leases.release(id, attempt, Instant::now()))
    }

    /// The next delivery for the application, with its session.
    pub(super) fn take(&mut self) -> Option<(u64, Delivery)> {
        let (session, delivery) = self.queue.pop_front()?;
        if let Some(leases) = &mut self.leases {
            leases.take(DeliveryId::of(&delivery), Instant::now());
        }
        Some((session, delivery))
    }

    /// The number of deliveries that wait for the application.
    pub(super) fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Pauses or resumes. While paused, each call releases the deliveries that have arrived.
    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        while is_paused && let Some((session, delivery)) = self.queue.pop_front() {
            let id = DeliveryId::of(&delivery);
            if self.release(session, id, delivery.attempt) {
                self.nack(session, id, NackKind::Release);
                self.settle(session, id);
            }
        }
    }

    /// Whether a delivery may still be handled.
    pub(super) fn is_valid(&self, session: u64, id: DeliveryId) -> bool {
        let newest = self.epochs.get(&id.partition).copied().unwrap_or(0);
        session == self.session && id.epoch >= newest && self.ended.is_none()
    }

    /// Returns a delivery's credit, at most once.
    pub(super) fn settle(&mut self, session: u64, id: DeliveryId) {
        if session != self.session {
            return;
        }
        let key = (id.partition, id.offset);
        if self.open.get(&key) == Some(&id.epoch) {
            self.open.remove(&key);
            self.credit_due += 1;
        }
    }

    /// Queues an ack. It is sent even if its session has ended, because the event was handled.
    pub(super) fn ack(&mut self, id: DeliveryId, result: Bytes, confirm: Option<Confirm>) {
        if let Some(error) = &self.ended {
            if let Some(confirm) = confirm {
                let _ = confirm.send(Err(error.clone()));
            }
            return;
        }
        self.acks.deliveries.entry(id).or_default().extend(confirm);
        if !result.is_empty() {
            self.acks.results.insert(id, result);
        }
    }

    /// Queues an ack with outputs.
    pub(super) fn ack_publish(&mut self, ack: OutputAck) {
        match &self.ended {
            Some(error) => ack.fail(error.clone()),
            None => self.outputs.push(ack),
        }
    }

    /// Nacks an event whose outputs cannot be published, so that it is retried and in the end dead-lettered.
    fn reject_outputs(&mut self, ack: OutputAck, error: Error) {
        tracing::warn!(%error, partition = ack.id.partition, offset = ack.id.offset, "the outputs of an ack were rejected");
        self.nack(
            ack.session,
            ack.id,
            NackKind::Redeliver { delay_ms: 0, reason: format!("outputs were rejected: {error}") },
        );
        ack.fail(error);
    }

    pub(super) fn nack(&mut self, session: u64, id: DeliveryId, verdict: NackKind) {
        if self.is_valid(session, id) {
            self.nacks.entry(verdict).or_default().push(id);
        }
    }

    pub(super) fn extend(&mut self, session: u64, id: DeliveryId) {
        if self.is_valid(session, id) {
            self.extends.push(id);
        }
    }

    /// Returns whether any ack is unsent or unconfirmed.
    pub(super) fn has_acks(&self) -> bool {
        !self.acks.deliveries.is_empty() || !self.acks_in_flight.is_empty() || !self.outputs.is_empty()
    }

    /// Returns whether all nacks are sent and all acks are confirmed.
    pub(super) fn is_settled(&self) -> bool {
        !self.has_acks() && self.nacks.is_empty()
    }

    /// Returns whether acks may be batched for longer: a frame is already in flight, and the consumer is not short of
    /// credit.
    pub(super) fn may_gather(&self) -> bool {
        (!self.acks_in_flight.is_empty() || self.outputs.has_frames_in_flight())
            && self.credit_due < self.credit / 2
            && self.acks.deliveries.len() < RANGES_MAX
    }

    /// The frames to send now.
    pub(super) fn frames(&mut self) -> Vec<Frame> {
        if !self.accepts_outputs {
            for ack in self.outputs.take_all() {
                let message = "the node is too old for acks with outputs: upgrade all nodes, then run `weft cluster upgrade finalize`";
                self.reject_outputs(ack, Error::refused(ErrorCode::FeatureLevel, message));
            }
        }
        let mut frames = Vec::new();
        for (verdict, mut ids) in std::mem::take(&mut self.nacks) {
            ids.sort_unstable();
            let ranges = ranges(ids.into_iter());
            frames.push(Frame::Nack(match verdict {
                NackKind::Release => NackFrame { ranges, release: true, ..NackFrame::default() },
                NackKind::Redeliver { delay_ms, reason } => {
                    NackFrame { ranges, delay_ms, reason, ..NackFrame::default() }
                }
                NackKind::Park { reason } => NackFrame { ranges, park: true, reason, ..NackFrame::default() },
            }));
        }
        if !self.extends.is_empty() {
            let mut ids = std::mem::take(&mut self.extends);
            ids.sort_unstable();
            let extend = |ids: &[DeliveryId]| Frame::Extend(ExtendFrame { ranges: ranges(ids.iter().copied()) });
            frames.extend(ids.chunks(RANGES_MAX).map(extend));
        }
        while !self.acks.deliveries.is_empty() && self.acks_in_flight.len() < ACK_FRAMES_OUT_MAX {
            let acks = self.acks.next(RANGES_MAX);
            let request_id = self.next_request;
            self.next_request += 1;
            let result = acks.results.values().next().cloned().unwrap_or_default();
            frames.push(Frame::Ack(AckFrame {
                request_id,
                ranges: ranges(acks.deliveries.keys().copied()),
                result,
                continued: false,
            }));
            self.acks_in_flight.insert(request_id, acks);
        }
        while let Some(frame) = self.outputs.next_frame(self.next_request) {
            self.next_request += 1;
            frames.push(Frame::AckPublish(frame));
        }
        // Credit follows the acks, so that the owner knows which events are handled before it delivers more.
        if self.credit_due > 0 && !self.closing && !self.is_paused && !self.outputs.is_backlogged() {
            frames.push(Frame::Credit(std::mem::take(&mut self.credit_due)));
        }
        frames
    }

    /// Handles the response to an ack frame. Returns `true` if some acks must be resent.
    pub(super) fn handle_ack_answer(&mut self, answer: AckAnswer) -> bool {
        if let Some(answered) = self.outputs.answer(answer.request_id, &answer.refused) {
            answered.invalid.into_iter().for_each(|(ack, error)| self.reject_outputs(ack, error));
            return answered.must_resend;
        }
        let Some(acks) = self.acks_in_flight.remove(&answer.request_id) else { return false };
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
                    self.acks.results.extend(acks.results.get(&id).map(|result| (id, result.clone())));
                    if resent || error.retry() == Retry::IfIdempotent {
                        self.acks.resent.insert(id);
                    }
                    self.acks.deliveries.entry(id).or_default().extend(confirms);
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

    /// Terminates the consumer, and fails all pending confirmations.
    pub(super) fn end(&mut self, error: Error) {
        let waiting = std::mem::take(&mut self.acks_in_flight).into_values().chain([std::mem::take(&mut self.acks)]);
        for confirm in waiting.flat_map(|acks| acks.deliveries.into_values().flatten()) {
            let _ = confirm.send(Err(error.clone()));
        }
        self.outputs.take_all().into_iter().for_each(|ack| ack.fail(error.clone()));
        self.queue.clear();
        self.ended = Some(error);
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

/// Returns whether a rejection covers a delivery. One without a range covers the whole frame.
pub(super) fn holds(range: Option<&OffsetRange>, id: DeliveryId) -> bool {
    let Some(range) = range else { return true };
    // A rejection has a dispatch only if the dispatch was its cause.
    let same = range.partition == id.partition && range.epoch == id.epoch && [0, id.dispatch].contains(&range.dispatch);
    same && (range.first..=range.last).contains(&id.offset)
}

/// Merges sorted delivery IDs into offset ranges.
fn ranges(ids: impl Iterator<Item = DeliveryId>) -> Vec<OffsetRange> {
    let mut ranges: Vec<OffsetRange> = Vec::new();
    for DeliveryId { partition, epoch, dispatch, offset } in ids {
        match ranges.last_mut() {
            Some(last)
                if (last.partition, last.epoch, last.dispatch) == (partition, epoch, dispatch)
                    && last.last + 1 >= offset =>
            {
                last.last = offset;
            }
            _ => ranges.push(OffsetRange { partition, epoch, first: offset, last: offset, dispatch }),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{self, AckRefusal};

    use super::*;

    #[test]
    fn a_redelivery_replaces_the_waiting_delivery_and_keeps_its_credit() {
        let mut state = ConsumerState::new(CREDIT);
        state.leases = Some(Leases::new(Duration::MAX));
        state.begin();
        let delivery = |attempt| Delivery { epoch: 1, dispatch: 1, offset: 7, attempt, ..Delivery::default() };
        state.deliver(vec![delivery(1), delivery(2)]);
        assert_eq!(state.take().map(|(_, delivery)| delivery.attempt), Some(2));
        assert!(state.take().is_none());
        assert!(!state.release(1, DeliveryId::of(&delivery(1)), 1));
        assert_eq!(state.frames(), [Frame::Credit(1)]);
    }

    #[test]
    fn a_paused_consumer_releases_waiting_deliveries_and_withholds_credit() {
        let mut state = ConsumerState::new(CREDIT);
        state.begin();
        state.deliver([7, 8, 9].map(|offset| Delivery { epoch: 1, dispatch: 1, offset, ..Delivery::default() }).into());
        state.take();
        state.set_paused(true);
        let ranges = vec![OffsetRange { partition: 0, epoch: 1, first: 8, last: 9, dispatch: 1 }];
        assert_eq!(state.frames(), [Frame::Nack(NackFrame { ranges, release: true, ..NackFrame::default() })]);
        state.set_paused(false);
        assert_eq!(state.frames(), [Frame::Credit(2)]);
    }

    #[test]
    fn an_ack_with_a_result_has_a_frame_of_its_own() {
        let mut state = ConsumerState::new(CREDIT);
        state.begin();
        for (offset, result) in [(1, ""), (2, ""), (3, "three"), (4, "")] {
            state.ack(DeliveryId { partition: 0, epoch: 1, dispatch: 1, offset }, result.into(), None);
        }
        let summary = |frame: Frame| match frame {
            Frame::Ack(ack) => (ack.ranges[0].first, ack.ranges[0].last, ack.result),
            other => panic!("an ack, not {other:?}"),
        };
        let summary: Vec<_> = state.frames().into_iter().map(summary).collect();
        assert_eq!(summary, [(1, 2, "".into()), (3, 3, "three".into()), (4, 4, "".into())]);
    }

    #[test]
    fn acks_identify_their_dispatch() {
        let mut state = ConsumerState::new(CREDIT);
        state.begin();
        // A seek happened between the two deliveries, so the ack of the first is rejected.
        let mut confirmed = [1, 2].map(|dispatch| {
            let (confirm, confirmed) = oneshot::channel();
            state.ack(DeliveryId { partition: 0, epoch: 1, dispatch, offset: 7 }, Bytes::new(), Some(confirm));
            confirmed
        });
        let frames = state.frames();
        let [Frame::Ack(AckFrame { request_id, ranges, .. })] = &frames[..] else { panic!("one ack, not {frames:?}") };
        assert_eq!(ranges.iter().map(|range| range.dispatch).collect::<Vec<_>>(), [1, 2]);
        let error = v1::Error {
            code: ErrorCode::FailedPrecondition.into(),
            retry: Retry::Never.into(),
            ..v1::Error::default()
        };
        let refused = vec![AckRefusal { range: Some(ranges[0]), error: Some(error) }];
        assert!(!state.handle_ack_answer(AckAnswer { request_id: *request_id, refused }));
        assert_eq!(
            confirmed.each_mut().map(|confirmed| confirmed.try_recv().expect("a confirmation").is_ok()),
            [false, true]
        );
    }

    #[test]
    fn an_ack_sent_again_that_is_refused_may_be_committed() {
        let refusal = || AckRefusal {
            range: None,
            error: Some(v1::Error {
                code: ErrorCode::FailedPrecondition.into(),
                retry: Retry::Never.into(),
                ..v1::Error::default()
            }),
        };
        let sent = |state: &mut ConsumerState| match state.frames().as_slice() {
            [Frame::Ack(ack)] => ack.request_id,
            other => panic!("one ack frame, not {other:?}"),
        };
        for (again, code) in [(false, ErrorCode::FailedPrecondition), (true, ErrorCode::OutcomeUnknown)] {
            let mut state = ConsumerState::new(CREDIT);
            state.begin();
            let (confirm, mut confirmed) = oneshot::channel();
            state.ack(DeliveryId { partition: 0, epoch: 1, dispatch: 1, offset: 7 }, Bytes::new(), Some(confirm));
            let mut request_id = sent(&mut state);
            if again {
                // The connection is lost before the answer.
                state.begin();
                request_id = sent(&mut state);
            }
            assert!(!state.handle_ack_answer(AckAnswer { request_id, refused: vec![refusal()] }));
            let confirmed = confirmed.try_recv().expect("a confirmation");
            assert_eq!(confirmed.expect_err("refused").code(), code);
            assert!(!state.has_acks());
        }
    }
}
