//! Translates between Raft terms and the epochs that consumers see.
//!
//! Terms start again after a restore, and can go back in a recovery. A consumer discards deliveries whose epoch is below the
//! highest that it has seen, so each history of a topic adds its own first epoch to the terms.

use weft_cluster_base::history;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{OffsetRange, SubscribeRequest, SubscribeResponse, subscribe_request, subscribe_response};

/// The translation for one subscription.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientEpochs {
    first: u64,
}

impl ClientEpochs {
    /// Returns the translation for a topic's current history.
    pub fn of(topic: &TopicRecord) -> ClientEpochs {
        ClientEpochs { first: history::first_epoch(topic.offset_floor).max(topic.first_epoch).into() }
    }

    /// Replaces the epochs in a client's frame with terms. An epoch of an earlier history wraps around, so it matches no term, and
    /// a rejection repeats it unchanged.
    pub fn decode(self, request: &mut SubscribeRequest) {
        let ranges: &mut [OffsetRange] = match &mut request.frame {
            Some(subscribe_request::Frame::Ack(frame)) => &mut frame.ranges,
            Some(subscribe_request::Frame::Nack(frame)) => &mut frame.ranges,
            Some(subscribe_request::Frame::Extend(frame)) => &mut frame.ranges,
            _ => return,
        };
        ranges.iter_mut().for_each(|range| self.decode_range(range));
    }

    /// Replaces the epoch of one range with its term.
    pub fn decode_range(self, range: &mut OffsetRange) {
        range.epoch = range.epoch.wrapping_sub(self.first);
    }

    /// Replaces the terms in a frame for the client with epochs.
    pub fn encode(self, response: &mut SubscribeResponse) {
        if self.first == 0 {
            return;
        }
        let encode = |term: &mut u64| *term = term.wrapping_add(self.first);
        match &mut response.frame {
            Some(subscribe_response::Frame::Deliveries(frame)) => {
                frame.deliveries.iter_mut().for_each(|delivery| encode(&mut delivery.epoch));
            }
            Some(subscribe_response::Frame::Ack(answer)) => {
                let ranges = answer.refused.iter_mut().filter_map(|refusal| refusal.range.as_mut());
                ranges.for_each(|range| encode(&mut range.epoch));
            }
            Some(subscribe_response::Frame::Epoch(frame)) => {
                encode(&mut frame.epoch);
                frame.kept.iter_mut().for_each(|range| encode(&mut range.epoch));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{AckAnswer, AckFrame, AckRefusal};

    use super::*;

    #[test]
    fn a_rejection_repeats_the_epoch_of_its_ack() {
        let epochs = ClientEpochs::of(&TopicRecord { offset_floor: 50_000_000, ..TopicRecord::default() });
        for (epoch, is_current) in [(53, true), (3, false), (0, false)] {
            let sent = OffsetRange { epoch, ..OffsetRange::default() };
            let ack = subscribe_request::Frame::Ack(AckFrame { ranges: vec![sent], ..AckFrame::default() });
            let mut request = SubscribeRequest { frame: Some(ack) };
            epochs.decode(&mut request);
            let Some(subscribe_request::Frame::Ack(AckFrame { ranges, .. })) = request.frame else { panic!("an ack") };
            assert_eq!(ranges[0].epoch == 3, is_current, "epoch {epoch}");

            let rejection = |range| {
                let answer = AckAnswer { request_id: 1, refused: vec![AckRefusal { range: Some(range), error: None }] };
                SubscribeResponse { frame: Some(subscribe_response::Frame::Ack(answer)) }
            };
            let mut response = rejection(ranges[0]);
            epochs.encode(&mut response);
            assert_eq!(response, rejection(sent));
        }
    }
}
