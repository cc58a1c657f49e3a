//! Hands deliveries over to the next leader, inherits those of the previous one, and answers claims.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::delivery::{ConsumerId, HeldDelivery, Input, OffsetRange, REDRIVE_OFFSETS_FROM};
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::v1::{AckRefusal, EpochFrame, ErrorCode};

use super::DispatchTask;
use crate::dispatch::{Resumption, wire_range};

impl DispatchTask {
    /// Reserves the deliveries that the previous leader has handed over.
    pub(super) fn inherit_deliveries(&mut self, id: PartitionId) {
        let deliveries: BTreeMap<u64, HeldDelivery> = {
            let state = self.replica.state();
            let Some(group) = state.shard.partition(id).and_then(|partition| partition.group(self.group)) else {
                return;
            };
            // A sealed shard accepts no ack, and could not clear the record either.
            if group.handover.is_empty() || state.shard.is_sealed() {
                return;
            }
            // A record of this epoch is left from a transfer that failed. Its dispatch has since restarted.
            let is_open = |offset: u64| offset >= REDRIVE_OFFSETS_FROM || !group.is_done(offset);
            let inherited = group.handover.iter().filter(|(offset, held)| is_open(**offset) && held.epoch < self.epoch);
            inherited.map(|(offset, held)| (*offset, *held)).collect()
        };
        self.replica.record_acting(self.epoch);
        let now = Instant::now().into_std();
        let since = now.checked_sub(Duration::from_millis(self.replica.acting_ms())).unwrap_or(now);
        self.input(Input::Inherit { partition: id.index, deliveries, since });
        self.recorded_handovers.insert(id.index);
        self.is_handover_due = true;
    }

    /// Suspends delivery while a leadership transfer is in progress, and resumes it after one that has failed.
    pub(super) fn follow_transfers(&mut self) {
        let is_transferring = *self.transfers.borrow_and_update() > 0;
        if is_transferring != self.is_suspended {
            self.is_suspended = is_transferring;
            self.is_handover_due = true;
            self.input(Input::Suspend(is_transferring));
        }
    }

    /// Replies once the deliveries in flight are committed.
    pub(super) fn hand_over(&mut self, reply: oneshot::Sender<Vec<AckRefusal>>) {
        self.follow_transfers();
        self.is_handover_due = true;
        self.round.notify(reply);
    }

    /// Adds the deliveries in flight to the round that is about to start, if delivery is suspended. Otherwise clears the shard's
    /// record, which would delay redelivery after a crash.
    pub(super) fn record_handover(&mut self) {
        if !std::mem::take(&mut self.is_handover_due) || self.replica.state().shard.is_sealed() {
            return;
        }
        for partition in std::mem::take(&mut self.recorded_handovers) {
            self.round.hand_over(partition, &BTreeMap::new());
        }
        if !self.is_suspended {
            return;
        }
        for (partition, deliveries) in self.core.handover() {
            if !deliveries.is_empty() {
                self.round.hand_over(partition, &deliveries);
                self.recorded_handovers.insert(partition);
            }
        }
    }

    /// Decides the claims of a consumer that has just joined, and sends the result as its epoch frames.
    pub(super) fn resume(&mut self, consumer: ConsumerId, Resumption { holder, claims, partitions }: Resumption) {
        let kept = self.core.resume(Instant::now().into_std(), consumer, holder, claims);
        let Some(frames) = self.consumers.get(&consumer) else { return };
        for partition in partitions {
            let frame = EpochFrame {
                partition,
                epoch: self.epoch.0,
                dispatch: self.core.dispatch_number(partition).unwrap_or(self.number),
                kept: kept.iter().filter(|range| range.partition == partition).copied().map(wire_range).collect(),
            };
            // If the stream has ended, its leave follows.
            let _ = frames.send(Ok(Frame::Epoch(frame)));
        }
    }

    /// Decides claims by token. Returns a rejection for each range that the consumer does not have completely.
    pub(super) fn claim(&mut self, consumer: ConsumerId, ranges: Vec<OffsetRange>) -> Vec<AckRefusal> {
        let now = Instant::now().into_std();
        let mut refused = Vec::new();
        for range in ranges {
            if self.core.claim_tokens(now, consumer, vec![range]) != [range] {
                let message = "the delivery is not reserved: it was settled, or its ack deadline has passed";
                let error = Some(error(ErrorCode::FailedPrecondition, message));
                refused.push(AckRefusal { range: Some(wire_range(range)), error });
            }
        }
        self.is_handover_due |= self.is_suspended;
        refused
    }
}
