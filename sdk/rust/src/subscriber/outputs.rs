//! A consumer's acks with outputs, until the node has confirmed or rejected them. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message;
use weft_proto::v1::{AckPublish, AckPublishFrame, AckRefusal, OffsetRange, Output};

use super::group::{Confirm, DeliveryId, holds};
use crate::error::{Error, ErrorCode, Retry};

/// Maximum number of outputs of one ack.
const ACK_OUTPUTS_MAX: usize = 1_000;
/// Maximum encoded size of the outputs of one ack, in bytes.
const ACK_BYTES_MAX: usize = 4 << 20;
/// The limits of a frame with several acks.
const FRAME_BYTES_MAX: usize = 1 << 20;
const FRAME_OUTPUTS_MAX: usize = 4_096;
/// Maximum number of frames in flight. Further acks are batched meanwhile.
const FRAMES_IN_FLIGHT_MAX: usize = 4;

/// An ack with at least one output.
pub(super) struct OutputAck {
    pub(super) id: DeliveryId,
    outputs: Vec<Output>,
    bytes: usize,
    confirm: Option<Confirm>,
    /// An earlier attempt may have taken effect.
    is_resent: bool,
}

impl OutputAck {
    /// Returns an ack whose outputs are within the limits.
    pub(super) fn new(id: DeliveryId, outputs: Vec<Output>, confirm: Option<Confirm>) -> Result<Self, Error> {
        let bytes = outputs.iter().map(Message::encoded_len).sum();
        if outputs.len() > ACK_OUTPUTS_MAX || bytes > ACK_BYTES_MAX {
            let message = format!(
                "the ack has {} outputs with {bytes} bytes; at most {ACK_OUTPUTS_MAX} with {ACK_BYTES_MAX} bytes are allowed",
                outputs.len()
            );
            return Err(Error::refused(ErrorCode::TooLarge, message));
        }
        Ok(OutputAck { id, outputs, bytes, confirm, is_resent: false })
    }

    fn finish(self, outcome: Result<(), Error>) {
        if let Some(confirm) = self.confirm {
            let _ = confirm.send(outcome);
        }
    }

    /// Reports a rejection, or an unknown outcome if an earlier attempt may have taken effect.
    pub(super) fn fail(self, error: Error) {
        let error = match self.is_resent {
            true => {
                Error::unknown(format!("an earlier attempt of the ack may have taken effect; this one failed: {error}"))
            }
            false => error,
        };
        self.finish(Err(error));
    }

    fn to_proto(&self) -> AckPublish {
        let DeliveryId { partition, epoch, dispatch, offset } = self.id;
        let ranges = vec![OffsetRange { partition, epoch, dispatch, first: offset, last: offset }];
        AckPublish { ranges, outputs: self.outputs.clone(), ..AckPublish::default() }
    }
}

/// What a response leaves to do.
#[derive(Default)]
pub(super) struct Answered {
    /// Some acks are queued again.
    pub(super) must_resend: bool,
    /// The acks whose outputs are invalid. Their events are still in flight.
    pub(super) invalid: Vec<(OutputAck, Error)>,
}

#[derive(Default)]
pub(super) struct OutputAcks {
    queue: VecDeque<OutputAck>,
    in_flight: BTreeMap<u64, Vec<OutputAck>>,
    /// The size of all outputs.
    bytes: usize,
}

impl OutputAcks {
    pub(super) fn push(&mut self, ack: OutputAck) {
        self.bytes += ack.bytes;
        self.queue.push_back(ack);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn has_frames_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the deliveries whose acks wait for a frame.
    pub(super) fn unsent(&self) -> impl ExactSizeIterator<Item = DeliveryId> {
        self.queue.iter().map(|ack| ack.id)
    }

    /// Whether so many outputs are unconfirmed that the consumer should receive no more events.
    pub(super) fn is_backlogged(&self) -> bool {
        self.bytes > ACK_BYTES_MAX
    }

    /// Queues the acks in flight again, because their stream has ended.
    pub(super) fn resend_all(&mut self) {
        for ack in std::mem::take(&mut self.in_flight).into_values().flatten().rev() {
            self.queue.push_front(OutputAck { is_resent: true, ..ack });
        }
    }

    /// Removes and returns all acks.
    pub(super) fn take_all(&mut self) -> VecDeque<OutputAck> {
        self.resend_all();
        self.bytes = 0;
        std::mem::take(&mut self.queue)
    }

    /// Returns the next frame to send, if there are acks and few frames are in flight.
    pub(super) fn next_frame(&mut self, request_id: u64) -> Option<AckPublishFrame> {
        if self.queue.is_empty() || self.in_flight.len() == FRAMES_IN_FLIGHT_MAX {
            return None;
        }
        let mut bytes = 0;
        let mut outputs = 0;
        let mut events = BTreeSet::new();
        let fitting = self.queue.iter().take_while(|ack| {
            bytes += ack.bytes;
            outputs += ack.outputs.len();
            // A refusal names only an event, so a late ack and that of the redelivery cannot share a frame.
            events.insert((ack.id.partition, ack.id.offset)) && bytes <= FRAME_BYTES_MAX && outputs <= FRAME_OUTPUTS_MAX
        });
        let count = fitting.count().max(1);
        let sent: Vec<OutputAck> = self.queue.drain(..count).collect();
        let acks = sent.iter().map(OutputAck::to_proto).collect();
        self.in_flight.insert(request_id, sent);
        Some(AckPublishFrame { request_id, acks })
    }

    /// Handles the response to a frame. Returns `None` if the frame had no outputs.
    pub(super) fn answer(&mut self, request_id: u64, refused: &[AckRefusal]) -> Option<Answered> {
        let mut answered = Answered::default();
        for mut ack in self.in_flight.remove(&request_id)?.into_iter().rev() {
            let refusal = refused.iter().find(|refusal| holds(refusal.range.as_ref(), ack.id));
            let error = refusal.map(|refusal| Error::from(refusal.error.clone().unwrap_or_default()));
            if let Some(error) = error.as_ref().filter(|error| error.retry() != Retry::Never) {
                ack.is_resent |= error.retry() == Retry::IfIdempotent;
                answered.must_resend = true;
                self.queue.push_front(ack);
                continue;
            }
            self.bytes -= ack.bytes;
            match error {
                None => ack.finish(Ok(())),
                Some(error) if error.code() == ErrorCode::StaleEpoch => ack.finish(Err(error)),
                Some(error) if error.code() == ErrorCode::FailedPrecondition => ack.fail(error),
                Some(error) => answered.invalid.push((ack, error)),
            }
        }
        Some(answered)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use weft_proto::v1::subscribe_request::Frame;
    use weft_proto::v1::{self, AckAnswer, Delivery};

    use super::super::group::ConsumerState;
    use super::*;

    type Confirmed = oneshot::Receiver<Result<(), Error>>;

    fn consumer(acks: u64) -> (ConsumerState, Vec<Confirmed>) {
        let mut state = ConsumerState::new(256, std::time::Duration::ZERO);
        let ack = |offset| {
            let (confirm, confirmed) = oneshot::channel();
            let id = DeliveryId::of(&Delivery { epoch: 1, offset, ..Delivery::default() });
            let outputs = vec![crate::output("t", crate::event("k", "v"))];
            state.ack_publish(OutputAck::new(id, outputs, Some(confirm)).expect("one small output"));
            confirmed
        };
        let confirmed = (0..acks).map(ack).collect();
        (state, confirmed)
    }

    fn only_frame(state: &mut ConsumerState) -> AckPublishFrame {
        match &state.frames()[..] {
            [Frame::AckPublish(frame)] => frame.clone(),
            other => panic!("one frame with outputs, not {other:?}"),
        }
    }

    fn refusal(ack: &AckPublish, code: ErrorCode) -> AckRefusal {
        let retry = weft_batch::codes::row_of(code).retry.into();
        AckRefusal {
            range: Some(ack.ranges[0]),
            error: Some(v1::Error { code: code.into(), retry, ..Default::default() }),
        }
    }

    fn code(confirmed: &mut Confirmed) -> Option<Result<(), ErrorCode>> {
        confirmed.try_recv().ok().map(|outcome| outcome.map_err(|error| error.code()))
    }

    #[test]
    fn acks_share_a_frame_and_are_settled_separately() {
        let (mut state, mut confirmed) = consumer(4);
        let frame = only_frame(&mut state);
        let codes = [ErrorCode::Overloaded, ErrorCode::SchemaMismatch, ErrorCode::FailedPrecondition];
        let refused = frame.acks[1..].iter().zip(codes).map(|(ack, code)| refusal(ack, code)).collect();
        assert!(state.handle_ack_answer(AckAnswer { request_id: frame.request_id, refused }));
        let outcomes: Vec<_> = confirmed.iter_mut().map(code).collect();
        assert_eq!(outcomes, [Some(Ok(())), None, Some(Err(codes[1])), Some(Err(codes[2]))]);

        let frames = state.frames();
        let [Frame::Nack(nack), Frame::AckPublish(resent)] = &frames[..] else { panic!("{frames:?}") };
        assert_eq!((&nack.ranges, &resent.acks[..]), (&frame.acks[2].ranges, &frame.acks[1..2]));
    }

    #[test]
    fn a_resent_ack_keeps_its_outputs_and_may_have_taken_effect() {
        let (mut state, mut confirmed) = consumer(1);
        let first = only_frame(&mut state);
        state.disconnect();
        let second = only_frame(&mut state);
        assert_eq!(first.acks, second.acks);
        let refused = vec![refusal(&second.acks[0], ErrorCode::FailedPrecondition)];
        state.handle_ack_answer(AckAnswer { request_id: second.request_id, refused });
        assert_eq!(code(&mut confirmed[0]), Some(Err(ErrorCode::OutcomeUnknown)));
        assert!(!state.has_acks());
    }

    #[test]
    fn the_acks_of_two_deliveries_of_one_event_have_separate_outcomes() {
        let (mut state, mut late) = consumer(1);
        let (confirm, mut redelivered) = oneshot::channel();
        let id = DeliveryId::of(&Delivery { epoch: 1, ..Delivery::default() });
        let outputs = vec![crate::output("t", crate::event("k", "again"))];
        state.ack_publish(OutputAck::new(id, outputs, Some(confirm)).expect("one small output"));

        let frames = state.frames();
        let [Frame::AckPublish(first), Frame::AckPublish(second)] = &frames[..] else { panic!("{frames:?}") };
        state.handle_ack_answer(AckAnswer { request_id: first.request_id, refused: Vec::new() });
        let refused = vec![refusal(&second.acks[0], ErrorCode::FailedPrecondition)];
        state.handle_ack_answer(AckAnswer { request_id: second.request_id, refused });
        assert_eq!(code(&mut late[0]), Some(Ok(())));
        assert_eq!(code(&mut redelivered), Some(Err(ErrorCode::FailedPrecondition)));
    }
}
