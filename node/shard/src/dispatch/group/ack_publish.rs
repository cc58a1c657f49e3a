//! Acks with outputs. Each joins the next round together with its outputs, or changes nothing.

use bytes::Bytes;
use tokio::sync::oneshot;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::delivery::{ConsumerId, Input, ProposedRange, RefusalReason};
use weft_cluster_events::rejections::{self, bad_batch};
use weft_proto::internal::v1::RoutedAck;
use weft_proto::v1::{AckRefusal, Error, ErrorCode, OffsetRange};

use super::DispatchTask;
use crate::bytes_of;
use crate::dispatch::outputs::PendingResponse;
use crate::dispatch::{range, ranges};

impl DispatchTask {
    pub(super) fn ack_publish(
        &mut self,
        consumer: ConsumerId,
        acks: Vec<RoutedAck>,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    ) {
        let mut response = PendingResponse { reply, accepted: Vec::new(), refused: Vec::new() };
        let capacity = self.check_output_capacity();
        let verdicts = self.core.check_atomic_acks(consumer, acks.iter().map(|ack| ranges(ack.ranges.clone())));
        let now = self.replica.shared.host.wall();
        let mut postponed = Vec::new();
        for (ack, verdict) in acks.into_iter().zip(verdicts) {
            if let Err(error) = verdict.map_err(rejection).and_then(|()| check(&ack)) {
                response.refuse(ack.ranges, &error);
            } else if let Err(error) = &capacity {
                postponed.extend(ack.ranges.iter().copied().map(range));
                response.refuse(ack.ranges, error);
            } else {
                if !ack.result.is_empty() {
                    let proposed =
                        |it: &OffsetRange| ProposedRange { partition: it.partition, first: it.first, last: it.last };
                    self.record_result(&ack.ranges.iter().map(proposed).collect::<Vec<_>>(), &ack.result);
                }
                response.accepted.extend_from_slice(&ack.ranges);
                let destinations =
                    ack.outputs.iter().map(|it| PartitionId { topic: TopicId(it.topic), index: it.partition });
                self.core.hold_keys(ack.ranges.iter().copied().map(range), &destinations.collect());
                self.round.outputs.add(ack, now);
            }
        }

        // Backpressure must not use up an event's deliveries while its consumer retries.
        if !postponed.is_empty() {
            self.input(Input::Extend { consumer, ranges: postponed });
        }
        if !response.accepted.is_empty() {
            // The ack's effect adds the ranges to the round that has their outputs, because effects run before a round starts.
            self.tokens += 1;
            self.replies.insert(self.tokens, (consumer, Bytes::new(), oneshot::channel().0));
            self.input(Input::Ack { consumer, token: self.tokens, ranges: ranges(response.accepted.clone()) });
        }
        self.round.outputs.respond(response);
    }

    /// Holds the keys of a newly opened partition while outputs of the group's earlier acks are pending.
    pub(super) fn inherit_outputs(&mut self, id: PartitionId) {
        let state = self.replica.state();
        let outputs = state.shard.outputs();
        for destination in outputs.destinations_of(id, self.group) {
            self.core.holds().inherit(id.index, destination, outputs.next_id());
        }
    }

    /// Delivers the events whose keys' outputs have been stored.
    pub(super) fn release_keys(&mut self) {
        if !self.core.holds().awaits_outputs() {
            self.output_progress = None;
            return;
        }
        // Subscribe before reading, so that no progress is missed.
        self.output_progress = Some(self.replica.settled.subscribe());
        let state = self.replica.state();
        self.core.holds().release(|destination| state.shard.outputs().stored_below(destination));
        drop(state);
        self.input(Input::Tick);
    }

    pub(super) fn check_output_capacity(&self) -> Result<(), Error> {
        let shared = &self.replica.shared;
        let view = shared.view();
        if shared.storage.full() || !view.majority_has_disk_space(self.replica.shard) {
            return Err(rejections::disk_full(&view, self.replica.shard));
        }
        let bytes_max = shared.config.outputs_bytes_max;
        let proposed = self.proposed_output_bytes + self.round.outputs.bytes();
        if self.replica.state().shard.outputs().has_capacity(self.group, proposed, bytes_of(bytes_max)) {
            return Ok(());
        }
        let message = format!(
            "the outputs that shard {} has yet to publish have reached shards.outputs_bytes_max ({bytes_max}); retry the ack",
            self.replica.shard
        );
        Err(weft_host::capacity::overloaded("shards.outputs_bytes_max", bytes_max.as_u64(), message))
    }
}

/// Repeats the checks of the sender that packing depends on.
fn check(ack: &RoutedAck) -> Result<(), Error> {
    if ack.ranges.iter().any(|range| range.partition != ack.ranges[0].partition || range.first > range.last) {
        return Err(rejections::invalid("an ack with outputs must name events of one partition"));
    }
    let mut events = ack.outputs.iter().filter_map(|output| output.event.as_ref());
    events.try_for_each(|event| weft_batch::check_event(event).map(drop).map_err(bad_batch))
}

fn rejection(reason: RefusalReason) -> Error {
    match reason {
        RefusalReason::StaleEpoch => {
            error(ErrorCode::StaleEpoch, "delivered in a leader epoch that has ended; the outputs were discarded")
        }
        RefusalReason::NotInFlight => error(
            ErrorCode::FailedPrecondition,
            "not in flight for this consumer: it is already acked, its ack deadline passed, or a seek moved the group; the outputs of \
             this ack were discarded",
        ),
        RefusalReason::UnknownPartition => rejections::elsewhere(None),
    }
}
