//! Joins the results of an ack that arrives as several frames (`AckFrame.continued`) into one response.

use std::collections::BTreeMap;

use weft_proto::v1::{AckRefusal, Error, ErrorCode, SubscribeRequest, subscribe_request};

use crate::wire::checks::ACK_RANGES_MAX;
use crate::wire::{error, over};

/// Rejected ranges that a subscription holds for unfinished acks. Each takes hundreds of bytes, and the client as few as two to send.
const REFUSALS_MAX: usize = 4 * ACK_RANGES_MAX;

/// The unfinished multi-frame acks of one subscription.
#[derive(Default)]
pub(super) struct ContinuedAcks {
    by_key: BTreeMap<u64, ContinuedAck>,
    /// The key of the ack that began last.
    last_key: u64,
    /// The request ID of that ack, until its last frame has arrived.
    open_request_id: Option<u64>,
    refusals: usize,
}

#[derive(Default)]
struct ContinuedAck {
    unsettled_frames: usize,
    refused: Vec<AckRefusal>,
}

impl ContinuedAcks {
    /// Records a client frame. Returns the key of its ack if it is one of several frames that expect one response.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the frame interrupts such an ack, `TOO_LARGE` if too many ranges have been rejected.
    pub(super) fn add(&mut self, request: &SubscribeRequest) -> Result<Option<u64>, Error> {
        let ack = match &request.frame {
            Some(subscribe_request::Frame::Ack(ack)) if ack.request_id != 0 => Some(ack),
            _ => None,
        };
        let ack = match (self.open_request_id, ack) {
            (Some(open), Some(ack)) if ack.request_id == open => ack,
            (Some(open), _) => {
                let message =
                    format!("ack {open} has `continued` set; the next frame must be an ack with that request_id");
                return Err(error(ErrorCode::InvalidArgument, message));
            }
            (None, Some(ack)) if ack.continued => {
                self.last_key += 1;
                ack
            }
            (None, _) => return Ok(None),
        };
        if self.refusals > REFUSALS_MAX {
            let message = format!(
                "over {REFUSALS_MAX} ranges of large acks were rejected; send at most {ACK_RANGES_MAX} ranges per ack (ack_ranges_max)"
            );
            return Err(over(ErrorCode::TooLarge, "ack_ranges_max", ACK_RANGES_MAX as u64, message));
        }
        self.open_request_id = ack.continued.then_some(ack.request_id);
        self.by_key.entry(self.last_key).or_default().unsettled_frames += 1;
        Ok(Some(self.last_key))
    }

    /// Records the result of one frame. Returns the rejected ranges of the whole ack once all of its frames are settled.
    pub(super) fn settle(&mut self, key: Option<u64>, refused: Vec<AckRefusal>) -> Option<Vec<AckRefusal>> {
        let Some(key) = key else { return Some(refused) };
        let ack = self.by_key.get_mut(&key)?;
        self.refusals += refused.len();
        ack.refused.extend(refused);
        ack.unsettled_frames -= 1;
        if ack.unsettled_frames > 0 || (key == self.last_key && self.open_request_id.is_some()) {
            return None;
        }
        let refused = self.by_key.remove(&key)?.refused;
        self.refusals -= refused.len();
        Some(refused)
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::AckFrame;

    use super::*;

    fn ack(request_id: u64, continued: bool) -> SubscribeRequest {
        let ack = AckFrame { request_id, continued, ..AckFrame::default() };
        SubscribeRequest { frame: Some(subscribe_request::Frame::Ack(ack)) }
    }

    fn refusals(count: usize) -> Vec<AckRefusal> {
        vec![AckRefusal::default(); count]
    }

    #[test]
    fn responds_once_after_the_last_frame_is_settled() {
        let mut acks = ContinuedAcks::default();
        assert_eq!(acks.add(&ack(1, false)), Ok(None));
        let key = acks.add(&ack(7, true)).expect("a first frame");
        assert_eq!(acks.settle(key, refusals(2)), None);
        assert_eq!(acks.add(&ack(7, true)), Ok(key));
        assert_eq!(acks.add(&ack(7, false)), Ok(key));
        assert_eq!(acks.settle(key, refusals(0)), None);
        assert_eq!(acks.settle(key, refusals(1)), Some(refusals(3)));
    }

    #[test]
    fn rejects_an_interruption_and_too_many_refusals() {
        let mut acks = ContinuedAcks::default();
        let key = acks.add(&ack(7, true)).expect("a first frame");
        assert_eq!(acks.add(&ack(8, false)).expect_err("another ID").code(), ErrorCode::InvalidArgument);
        assert_eq!(acks.settle(key, refusals(REFUSALS_MAX + 1)), None);
        assert_eq!(acks.add(&ack(7, false)).expect_err("too many").code(), ErrorCode::TooLarge);
    }
}
