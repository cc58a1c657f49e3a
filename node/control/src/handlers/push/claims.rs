//! Keeps a handler's calls and accepted events through a change of the shard's leader.
//!
//! The session on the previous leader follows the shard until its calls have ended, and then lends its accepted events. The session on
//! the new leader claims such an event when its `FinishEvent` arrives.

use tokio::time::Instant;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::delivery::survives;
use weft_proto::internal::v1::deliver_request::Frame;
use weft_proto::internal::v1::{Departure, DepartureKind};
use weft_proto::v1::{EpochFrame, NackFrame};

use super::{FinishRequest, HeldEvent, PushSession, cost_of, range_of};

impl PushSession<'_> {
    /// Whether another session continues to push the group. It runs on this node if the leadership has returned.
    pub(super) fn has_successor(&self) -> bool {
        let view = self.push.shared.view.borrow();
        let partition = PartitionId { topic: self.push.spec.topic, index: self.push.spec.first_partition };
        let has_moved = view.owner_of(partition).is_none_or(|owner| owner.node != view.me);
        let group = view.registry.group_by_id(self.push.spec.group);
        let is_still_bound = group.is_some_and(|group| group.handler.as_ref() == Some(&self.push.spec.handler));
        has_moved || (is_still_bound && self.push.stop.is_cancelled()) || self.push.shared.stopping.is_cancelled()
    }

    /// Cancels the calls if the node is about to stop. Returns that time while it is still ahead.
    pub(super) fn interrupt_calls_if_due(&mut self) -> Option<Instant> {
        let due = *self.push.shared.interrupt_at.get()?;
        if Instant::now() < due {
            return Some(due);
        }
        self.is_interrupted = true;
        self.targets.iter().for_each(|call| call.cancel.cancel());
        None
    }

    /// Returns the session's last frame to the group.
    pub(super) fn farewell(&self) -> Frame {
        let is_idle = self.calls.is_empty() && self.accepted.is_empty();
        if self.has_successor() || is_idle {
            let lent = self.accepted.values().map(|(range, _)| *range).collect();
            return Frame::Depart(Departure { kind: DepartureKind::Lent.into(), lent });
        }
        Frame::Leave(true)
    }

    /// Gives up the events that the shard's leader no longer has in flight for this session.
    pub(super) fn on_epoch(&mut self, frame: &EpochFrame) {
        for call in self.targets.iter().filter(|call| !survives(frame, &call.first)) {
            call.cancel.cancel();
        }
        let (kept, stale) = self.waiting.drain(..).partition(|held| survives(frame, &range_of(&held.delivery)));
        self.waiting = kept;
        stale.iter().for_each(|held| self.refund(held));
        let lost = self.accepted.iter().filter(|(_, (range, _))| !survives(frame, range));
        let lost: Vec<_> = lost.map(|(position, _)| *position).collect();
        lost.into_iter().for_each(|position| self.forget(position));
    }

    /// Gives up a cancelled job. A call with a batch continues, because the other events need it.
    pub(super) fn on_cancelled(&mut self, position: (u32, u64)) {
        let is_job = |partition, offset| (partition, offset) == position;
        let call = self.targets.iter().find(|call| is_job(call.first.partition, call.first.first));
        if let Some(call) = call
            && self.limits.events_max == 1
        {
            call.cancel.cancel();
        }
        let index = self.waiting.iter().position(|held| is_job(held.delivery.partition, held.delivery.offset));
        if let Some(held) = index.and_then(|index| self.waiting.remove(index)) {
            self.refund(&held);
        }
        self.forget(position);
    }

    /// Returns the waiting events to the group, without using an attempt.
    pub(super) fn release_waiting(&mut self) {
        for held in std::mem::take(&mut self.waiting) {
            self.pending.nack(NackFrame {
                ranges: vec![range_of(&held.delivery)],
                release: true,
                ..NackFrame::default()
            });
            self.released += 1;
            self.pending.grant_bytes(cost_of(&held));
        }
    }

    /// Returns the credit of an event that gets no response from the handler.
    pub(super) fn refund(&mut self, held: &HeldEvent) {
        self.pending.credit(1);
        self.pending.grant_bytes(cost_of(held));
    }

    /// Handles a `FinishEvent` request, after claiming its event if this session does not know it.
    pub(super) fn claim_and_finish(&mut self, finish: FinishRequest) {
        let position = (finish.range.partition, finish.range.first);
        if self.accepted.contains_key(&position) || self.in_calls.contains_key(&position) {
            return self.finish(finish);
        }
        self.claims.insert(self.pending.claim(finish.range), finish);
    }

    /// Continues a `FinishEvent` request once its claim is decided.
    pub(super) fn on_claim_answer(&mut self, finish: FinishRequest, is_granted: bool) {
        if self.left {
            // The caller's node repeats the request.
            return drop(finish.reply.send(Err(weft_cluster_events::rejections::elsewhere(None))));
        }
        if is_granted {
            let position = (finish.range.partition, finish.range.first);
            if self.accepted.insert(position, (finish.range, Instant::now() + self.ack_deadline())).is_none() {
                self.push.shared.metrics.accepted.inc();
                self.pending.borrow_credit();
            }
        }
        self.finish(finish);
    }
}
