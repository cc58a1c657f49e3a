//! What a consumer must take along to a shard's next leader: the deliveries to claim, and the acks and nacks to repeat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use weft_cluster_events::delivery::{CLAIM_TIMEOUT, append_range, survives};
use weft_proto::internal::v1::deliver_request::Frame;
use weft_proto::v1::{AckAnswer, AckRefusal, Delivery, EpochFrame, ErrorCode, NackFrame, OffsetRange};

/// How long acks and nacks wait for a leader. Acks then fail, and the client may retry them.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
/// The first request ID for acks whose sender expects no response. No sender counts this far.
const SILENT_IDS_FROM: u64 = 1 << 63;
/// The number of deliveries from which expired ones are looked for.
const SWEEP_LEN_MIN: usize = 1_024;

struct HeldDelivery {
    epoch: u64,
    dispatch: u32,
    /// When it was last delivered, extended or nacked.
    touched: Instant,
    /// Its nack, without ranges. Leaders do not confirm nacks, so a recent one is repeated.
    nack: Option<Arc<NackFrame>>,
    /// Whether only the client says that it has the delivery.
    is_adopted: bool,
}

struct UnconfirmedAck {
    frame: Frame,
    /// The number of streams on which it was sent.
    sends: u32,
    /// Limits the acks that accumulate while there is no leader.
    permit: Option<OwnedSemaphorePermit>,
}

/// The unsettled deliveries and unconfirmed acks of one consumer on one shard. Does no I/O.
#[derive(Default)]
pub(super) struct Ledger {
    /// By partition and offset.
    held: BTreeMap<(u32, u64), HeldDelivery>,
    sweep_len: usize,
    /// By request ID. Includes claims by token.
    acks: BTreeMap<u64, UnconfirmedAck>,
    silent_acks: u64,
    /// When the last stream that reached a leader ended.
    disconnected_at: Option<Instant>,
    /// When the consumer last released a delivery. The next leader may have reserved it all the same.
    released_at: Option<Instant>,
    is_replay_due: bool,
    /// Whether the current stream has carried the consumer's last frame.
    pub(super) has_left: bool,
}

impl Ledger {
    /// Adds deliveries that the client received elsewhere.
    pub(super) fn adopt(&mut self, range: &OffsetRange, now: Instant) {
        for offset in range.first..=range.last {
            let held = HeldDelivery {
                epoch: range.epoch,
                dispatch: range.dispatch,
                touched: now,
                nack: None,
                is_adopted: true,
            };
            self.held.entry((range.partition, offset)).or_insert(held);
        }
    }

    pub(super) fn record_deliveries(&mut self, deliveries: &[Delivery], now: Instant) {
        for Delivery { partition, offset, epoch, dispatch, .. } in deliveries {
            let held = HeldDelivery { epoch: *epoch, dispatch: *dispatch, touched: now, nack: None, is_adopted: false };
            self.held.insert((*partition, *offset), held);
        }
    }

    /// Whether `sweep` is needed to bound the memory of a client that does not settle its deliveries.
    pub(super) fn is_sweep_due(&self) -> bool {
        self.held.len() >= self.sweep_len.max(SWEEP_LEN_MIN)
    }

    /// Forgets the deliveries that no leader can still have in flight for this consumer.
    pub(super) fn sweep(&mut self, ack_deadline: Duration, now: Instant) {
        self.held.retain(|_, held| match held.nack {
            Some(_) => now < held.touched + REPLAY_TIMEOUT,
            None => now < held.touched + ack_deadline + CLAIM_TIMEOUT,
        });
        self.sweep_len = self.held.len() * 2;
    }

    /// Records a request, and gives an ack a request ID if it has none. `permit` is set if there is no stream to send it on.
    pub(super) fn record_request(&mut self, frame: &mut Frame, permit: Option<OwnedSemaphorePermit>, now: Instant) {
        let request_id = match frame {
            Frame::Ack(ack) if ack.request_id == 0 => {
                ack.request_id = SILENT_IDS_FROM + self.silent_acks;
                self.silent_acks += 1;
                ack.request_id
            }
            Frame::Ack(ack) => ack.request_id,
            Frame::AckPublish(acks) => acks.request_id,
            Frame::Claim(claim) => {
                claim.ranges.iter().for_each(|range| self.adopt(range, now));
                claim.request_id
            }
            Frame::Nack(nack) if nack.release => {
                self.released_at = Some(now);
                return self.remove(&nack.ranges);
            }
            Frame::Nack(nack) => {
                let verdict = NackFrame { ranges: Vec::new(), reason: nack.reason.clone(), ..*nack };
                return self.touch(&nack.ranges, Some(&Arc::new(verdict)), now);
            }
            Frame::Extend(extend) => return self.touch(&extend.ranges, None, now),
            _ => return,
        };
        let sends = u32::from(permit.is_none());
        self.acks.insert(request_id, UnconfirmedAck { frame: frame.clone(), sends, permit });
    }

    fn touch(&mut self, ranges: &[OffsetRange], nack: Option<&Arc<NackFrame>>, now: Instant) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            for (_, held) in self.held.range_mut((range.partition, range.first)..=(range.partition, range.last)) {
                if held.is_named_by(range) && held.nack.is_none() {
                    held.touched = now;
                    held.nack = nack.cloned();
                }
            }
        }
    }

    fn remove(&mut self, ranges: &[OffsetRange]) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            let positions = (range.partition, range.first)..=(range.partition, range.last);
            self.held.extract_if(positions, |_, held| held.is_named_by(range)).for_each(drop);
        }
    }

    /// Records a leader's response. Returns it unless the ack will be repeated, or its sender expects none.
    pub(super) fn record_answer(&mut self, mut answer: AckAnswer) -> Option<AckAnswer> {
        // The group's dispatch has ended, so the stream ends next.
        let is_interrupted = |refusal: &AckRefusal| {
            let code = refusal.error.as_ref().map(|error| error.code());
            refusal.range.is_none() && matches!(code, Some(ErrorCode::NotOwner | ErrorCode::OutcomeUnknown))
        };
        if answer.refused.iter().any(is_interrupted) {
            return None;
        }

        let ack = self.acks.remove(&answer.request_id)?;
        match &ack.frame {
            // After a rejection the events may be in flight again. Claiming a settled one does no harm.
            Frame::Ack(sent) if answer.refused.is_empty() => self.remove(&sent.ranges),
            Frame::AckPublish(sent) if answer.refused.is_empty() => {
                sent.acks.iter().for_each(|ack| self.remove(&ack.ranges));
            }
            Frame::Claim(_) => {
                for range in answer.refused.iter().filter_map(|refusal| refusal.range) {
                    let positions = (range.partition, range.first)..=(range.partition, range.last);
                    self.held.extract_if(positions, |_, held| held.is_adopted).for_each(drop);
                }
            }
            Frame::AckPublish(_) if ack.sends > 1 => answer.refused.iter_mut().for_each(doubt),
            _ => {}
        }
        (answer.request_id < SILENT_IDS_FROM).then_some(answer)
    }

    /// Records the result of the claims on a partition.
    pub(super) fn record_epoch(&mut self, frame: &EpochFrame, now: Instant) {
        self.disconnected_at = None;
        let is_claimed_by_token = self.acks.values().any(|ack| matches!(ack.frame, Frame::Claim(_)));
        let partition = (frame.partition, 0)..=(frame.partition, u64::MAX);
        let lost = self.held.extract_if(partition, |position, held| {
            if held.nack.is_none() {
                held.touched = now;
            }
            !survives(frame, &held.range(*position)) && !is_claimed_by_token
        });
        lost.for_each(drop);
    }

    /// Starts a stream, and returns its claims. `take_replay` then returns its first requests.
    pub(super) fn open(&mut self) -> Vec<OffsetRange> {
        self.is_replay_due = true;
        self.has_left = false;
        let mut claims = Vec::new();
        self.held.iter().for_each(|(position, held)| append_range(&mut claims, held.range(*position)));
        claims
    }

    /// Returns the requests that the previous leader may not have applied, once per stream.
    pub(super) fn take_replay(&mut self) -> Vec<Frame> {
        if !std::mem::take(&mut self.is_replay_due) {
            return Vec::new();
        }
        let mut frames = Vec::new();
        for ack in self.acks.values_mut() {
            ack.sends += 1;
            ack.permit = None;
            frames.push(ack.frame.clone());
        }
        for (position, held) in &self.held {
            if let Some(nack) = &held.nack {
                frames.push(Frame::Nack(NackFrame { ranges: vec![held.range(*position)], ..NackFrame::clone(nack) }));
            }
        }
        frames
    }

    pub(super) fn record_disconnection(&mut self, now: Instant) {
        self.disconnected_at.get_or_insert(now);
    }

    /// Whether requests still wait for a leader.
    pub(super) fn awaits_leader(&self, now: Instant) -> bool {
        self.disconnected_at.is_none_or(|since| now < since + REPLAY_TIMEOUT)
    }

    /// Gives up on the unconfirmed acks.
    pub(super) fn forget_acks(&mut self) {
        self.acks.clear();
    }

    /// Whether a consumer that is leaving still has to reach a leader.
    pub(super) fn must_return(&self, now: Instant) -> bool {
        let may_be_reserved = !self.held.is_empty() || self.released_at.is_some_and(|at| now < at + REPLAY_TIMEOUT);
        self.awaits_leader(now) && (!self.acks.is_empty() || (!self.has_left && may_be_reserved))
    }
}

impl HeldDelivery {
    fn is_named_by(&self, range: &OffsetRange) -> bool {
        range.epoch == self.epoch && [0, self.dispatch].contains(&range.dispatch)
    }

    fn range(&self, (partition, offset): (u32, u64)) -> OffsetRange {
        OffsetRange { partition, epoch: self.epoch, dispatch: self.dispatch, first: offset, last: offset }
    }
}

/// A repeated ack with outputs is also rejected if its first attempt took effect.
fn doubt(refusal: &mut AckRefusal) {
    if refusal.error.as_ref().is_some_and(|error| error.code() == ErrorCode::FailedPrecondition) {
        let message = "the shard leader changed before the ack was confirmed; it may be committed";
        refusal.error = Some(weft_api::error(ErrorCode::OutcomeUnknown, message));
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::{RoutedAck, RoutedAcks};
    use weft_proto::v1::{AckFrame, ExtendFrame};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    fn range(first: u64, last: u64) -> OffsetRange {
        OffsetRange { partition: 0, epoch: 2, dispatch: 1, first, last }
    }

    /// Returns a ledger with offsets 0 to 4.
    fn ledger(now: Instant) -> Ledger {
        let mut ledger = Ledger::default();
        let delivery = |offset| Delivery { epoch: 2, dispatch: 1, offset, ..Delivery::default() };
        ledger.record_deliveries(&[0, 1, 2, 3, 4].map(delivery), now);
        ledger
    }

    fn ack(request_id: u64, offset: u64) -> Frame {
        Frame::Ack(AckFrame { request_id, ranges: vec![range(offset, offset)], ..AckFrame::default() })
    }

    fn refusal(request_id: u64, range: Option<OffsetRange>, code: ErrorCode) -> AckAnswer {
        AckAnswer { request_id, refused: vec![AckRefusal { range, error: Some(weft_api::error(code, "")) }] }
    }

    #[test]
    fn the_next_stream_claims_and_repeats_what_is_unconfirmed() {
        let now = Instant::now();
        let mut ledger = ledger(now);
        let park = Frame::Nack(NackFrame { ranges: vec![range(2, 2)], park: true, ..NackFrame::default() });
        let release = Frame::Nack(NackFrame { ranges: vec![range(3, 3)], release: true, ..NackFrame::default() });
        for mut frame in [ack(1, 0), ack(0, 1), park.clone(), release] {
            ledger.record_request(&mut frame, None, now);
        }
        assert!(ledger.record_answer(AckAnswer { request_id: 1, refused: Vec::new() }).is_some());
        assert_eq!(ledger.record_answer(refusal(SILENT_IDS_FROM, None, ErrorCode::OutcomeUnknown)), None);

        assert_eq!(ledger.open(), [range(1, 2), range(4, 4)]);
        assert_eq!(ledger.take_replay(), [ack(SILENT_IDS_FROM, 1), park]);
        assert_eq!(ledger.take_replay(), []);
        ledger.record_epoch(&EpochFrame { partition: 0, epoch: 3, dispatch: 1, kept: vec![range(1, 1)] }, now);
        assert_eq!(ledger.record_answer(AckAnswer { request_id: SILENT_IDS_FROM, refused: Vec::new() }), None);
        assert!(ledger.must_return(now), "offset 3 may be reserved");
        ledger.has_left = true;
        assert!(!ledger.must_return(now));
    }

    #[test]
    fn a_redelivery_cancels_the_repetition_of_its_nack() {
        let now = Instant::now();
        let mut ledger = ledger(now);
        ledger.record_request(
            &mut Frame::Nack(NackFrame { ranges: vec![range(0, 0)], ..NackFrame::default() }),
            None,
            now,
        );
        ledger.record_deliveries(&[Delivery { epoch: 2, dispatch: 1, attempt: 2, ..Delivery::default() }], now);
        ledger.open();
        assert_eq!(ledger.take_replay(), []);
    }

    #[test]
    fn a_repeated_ack_with_outputs_that_is_rejected_may_be_committed() {
        for (is_repeated, code) in [(false, ErrorCode::FailedPrecondition), (true, ErrorCode::OutcomeUnknown)] {
            let now = Instant::now();
            let mut ledger = ledger(now);
            let acks = vec![RoutedAck { ranges: vec![range(0, 0)], ..RoutedAck::default() }];
            ledger.record_request(&mut Frame::AckPublish(RoutedAcks { request_id: 1, acks }), None, now);
            if is_repeated {
                ledger.open();
                ledger.take_replay();
            }
            let answer = ledger.record_answer(refusal(1, Some(range(0, 0)), ErrorCode::FailedPrecondition));
            assert_eq!(answer.expect("a response").refused[0].error.as_ref().map(|error| error.code()), Some(code));
        }
    }

    #[test]
    fn only_extended_deliveries_outlive_their_deadline() {
        let now = Instant::now();
        let mut ledger = ledger(now);
        ledger.record_request(&mut Frame::Extend(ExtendFrame { ranges: vec![range(3, 3)] }), None, now + DEADLINE);
        ledger.sweep(DEADLINE, now + DEADLINE + CLAIM_TIMEOUT);
        assert_eq!(ledger.open(), [range(3, 3)]);

        ledger.record_disconnection(now);
        assert!(ledger.must_return(now) && !ledger.must_return(now + REPLAY_TIMEOUT));
    }
}
