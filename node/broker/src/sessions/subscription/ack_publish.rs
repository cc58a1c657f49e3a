//! Passes a consumer's acks with outputs to the shard leaders.

use std::collections::BTreeMap;

use weft_api::checks::SUBSCRIPTION_RANGES_MAX;
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{RoutedAck, RoutedAcks, deliver_request};
use weft_proto::v1::{ErrorCode, OffsetRange, Retry};

use super::{PendingAck, Subscription, now};
use crate::sessions::PreparedAcks;

impl Subscription {
    /// Handles an `ack_publish` frame whose outputs have been routed.
    pub(in crate::sessions) fn ack_publish(&mut self, request_id: u64, mut prepared: PreparedAcks) {
        let acked = prepared.acks.iter_mut().flat_map(|ack| &mut ack.ranges);
        let refused = prepared.refused.iter_mut().filter_map(|refusal| refusal.range.as_mut());
        acked.chain(refused).for_each(|range| self.client_epochs.decode_range(range));
        self.extend_postponed(&prepared);
        self.claim_tokens(prepared.acks.iter().flat_map(|ack| &ack.ranges));

        let mut shards = BTreeMap::<usize, Vec<RoutedAck>>::new();
        for ack in std::mem::take(&mut prepared.acks) {
            let partition = ack.ranges.first().map_or(0, |range| range.partition);
            match self.deliveries.shard_of(partition) {
                Some(shard) => shards.entry(shard).or_default().push(ack),
                None => {
                    let message = format!("partition {partition} does not exist");
                    prepared.refuse(ack.ranges, &weft_api::error(ErrorCode::UnknownPartition, message));
                }
            }
        }

        self.acks_sent += 1;
        let key = self.acks_sent;
        let mut parts = BTreeMap::new();
        for (shard, acks) in shards {
            let ranges: Vec<OffsetRange> = acks.iter().flat_map(|ack| &ack.ranges).copied().collect();
            self.session.settle(&ranges);
            let frame = deliver_request::Frame::AckPublish(RoutedAcks { request_id: key, acks });
            if self.deliveries.request(shard, frame, ranges.len()) {
                parts.insert(shard, ranges);
            } else {
                let error = rejections::overloaded("subscription_ranges_max", SUBSCRIPTION_RANGES_MAX as u64);
                weft_host::capacity::record(&error);
                prepared.refuse(ranges, &error);
            }
        }
        let PreparedAcks { refused, bytes, memory, .. } = prepared;
        self.await_shards(key, PendingAck { request_id, whole: None, bytes, parts, refused, _memory: memory });
    }

    /// Restarts the ack deadline of events whose acks the client will retry, so that a quota does not use up their deliveries.
    fn extend_postponed(&mut self, prepared: &PreparedAcks) {
        let retried =
            prepared.refused.iter().filter(|it| it.error.as_ref().is_some_and(|error| error.retry() != Retry::Never));
        let ranges: Vec<OffsetRange> = retried.filter_map(|refusal| refusal.range).collect();
        self.session.extend(&ranges, now());
        self.extend(ranges);
    }
}
