//! The state of a group consumer: its deliveries, its pending acks and nacks, and its flow control. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{AckAnswer, Delivery, EpochFrame, ExtendFrame, NackFrame, OffsetRange, SubscribeOpen};

use super::acks::PlainAcks;
use super::leases::{LeaseId, Leases, Phase};
use super::outputs::{OutputAck, OutputAcks};
use super::prefetch::Prefetch;
use crate::error::Error;

/// The default prefetch limit, in events.
pub(super) const CREDIT: u64 = 256;
/// The largest window that a node accepts.
pub(super) const WINDOW_MAX: u64 = 10_000;
/// Maximum number of ranges in one frame.
pub(super) const RANGES_MAX: usize = 4_096;
/// How long a delivery waits for the application before it is released to the group.
const WAIT_MAX: Duration = Duration::from_secs(1);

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

    pub(super) fn position(self) -> (u32, u64) {
        (self.partition, self.offset)
    }
}

pub(super) type Confirm = oneshot::Sender<Result<(), Error>>;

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
    Postpone {
        delay_ms: u32,
    },
    /// The application has not seen the event, so no failure is counted.
    Release,
}

/// A delivery that the application has not taken yet.
struct WaitingDelivery {
    lease: LeaseId,
    arrived: Instant,
    delivery: Delivery,
}

pub(super) struct ConsumerState {
    queue: VecDeque<WaitingDelivery>,
    pub(super) leases: Leases,
    /// The newest epoch and dispatch number of each partition.
    generations: BTreeMap<u32, (u64, u32)>,
    /// The partitions whose claims the current stream has not decided. Their nacks wait, or they could hit a redelivery.
    undecided: BTreeSet<u32>,
    acks: PlainAcks,
    outputs: OutputAcks,
    nacks: BTreeMap<NackKind, Vec<DeliveryId>>,
    extends: Vec<DeliveryId>,
    next_request: u64,
    pub(super) prefetch: Prefetch,
    /// The window that the node knows.
    known_window: usize,
    /// While the application fills a batch, no delivery is released for having waited before this time.
    pub(super) filling_until: Option<Instant>,
    /// Whether a delivery was released because the application was busy, and none has been taken since.
    pub(super) is_passed_over: bool,
    /// Whether the consumer or its group is paused, or the consumer is stopping.
    is_paused: bool,
    pub(super) is_group_paused: bool,
    /// Whether the application takes no more deliveries.
    pub(super) is_draining: bool,
    /// The node's warnings so far.
    pub(super) warnings: Vec<String>,
    pub(super) opened: bool,
    pub(super) closing: bool,
    pub(super) ended: Option<Error>,
}

impl ConsumerState {
    /// Creates the state of a consumer that holds at most `limit` deliveries, and extends each for `extension_max`.
    pub(super) fn new(limit: u64, extension_max: Duration) -> ConsumerState {
        let prefetch = Prefetch::new(limit.min(WINDOW_MAX) as usize);
        ConsumerState {
            queue: VecDeque::new(),
            leases: Leases::new(extension_max),
            generations: BTreeMap::new(),
            undecided: BTreeSet::new(),
            acks: PlainAcks::default(),
            outputs: OutputAcks::default(),
            nacks: BTreeMap::new(),
            extends: Vec::new(),
            next_request: 1,
            known_window: prefetch.window(0),
            prefetch,
            filling_until: None,
            is_passed_over: false,
            is_paused: false,
            is_group_paused: false,
            is_draining: false,
            warnings: Vec::new(),
            opened: false,
            closing: false,
            ended: None,
        }
    }

    /// Records that the stream has ended. The application keeps what it has started, and unconfirmed acks are resent.
    pub(super) fn disconnect(&mut self) {
        self.queue.clear();
        self.leases.remove_if(|_, phase| phase == Phase::Waiting);
        self.nacks.remove(&NackKind::Release);
        self.extends.clear();
        self.acks.resend_all();
        self.outputs.resend_all();
    }

    /// Adds the claims and the window to the opening frame of the next stream.
    pub(super) fn prepare(&mut self, open: &mut SubscribeOpen) {
        let nacked = self.nacks.values().flatten().copied();
        let claimed: BTreeSet<_> =
            self.leases.ids().chain(self.acks.unsent()).chain(self.outputs.unsent()).chain(nacked).collect();
        self.undecided = claimed.iter().map(|id| id.partition).collect();
        let claims = open.claims.get_or_insert_default();
        claims.stream += 1;
        claims.ranges = ranges(claimed.into_iter());
        self.known_window = self.window();
        open.window = Some(self.known_window as u32);
    }

    /// Makes all deliveries stale, because the node has stopped waiting for their claims.
    pub(super) fn void_all(&mut self) {
        self.leases.remove_if(|_, _| true);
        self.nacks.clear();
    }

    /// Buffers deliveries, dropping those of an outdated epoch.
    pub(super) fn deliver(&mut self, deliveries: Vec<Delivery>, now: Instant) {
        for delivery in deliveries {
            let Delivery { partition, epoch, dispatch, .. } = delivery;
            let newest = self.generations.get(&partition).copied().unwrap_or_default();
            if epoch < newest.0 {
                continue;
            }
            if (epoch, dispatch) > newest || self.undecided.contains(&partition) {
                self.epoch(&EpochFrame { partition, epoch, dispatch, kept: Vec::new() });
            }
            let (lease, has_replaced) = self.leases.insert(DeliveryId::of(&delivery), now);
            if has_replaced {
                self.queue.retain(|waiting| self.leases.holds(waiting.lease));
            }
            self.queue.push_back(WaitingDelivery { lease, arrived: now, delivery });
        }
    }

    /// Makes a partition's deliveries stale, except those that the frame keeps.
    pub(super) fn epoch(&mut self, frame: &EpochFrame) {
        let newest = self.generations.entry(frame.partition).or_default();
        if frame.epoch < newest.0 {
            return;
        }
        *newest = (frame.epoch, frame.dispatch);
        self.undecided.remove(&frame.partition);

        let is_stale =
            |id: DeliveryId| id.partition == frame.partition && !frame.kept.iter().any(|kept| holds(Some(kept), id));
        self.leases.remove_if(|id, _| is_stale(id));
        self.queue.retain(|waiting| self.leases.holds(waiting.lease));
        self.nacks.values_mut().for_each(|ids| ids.retain(|id| !is_stale(*id)));
        self.nacks.retain(|_, ids| !ids.is_empty());

        // Keeping a delivery restarts its ack deadline, which would delay the redelivery of one that nobody processes.
        self.nack_abandoned(|id| id.partition == frame.partition, Duration::from_millis(1));
    }

    /// Voids the delivery of a cancelled job. Its ack only frees its place in the window.
    pub(super) fn cancel(&mut self, position: (u32, u64)) {
        for id in self.leases.remove_if(|id, _| id.position() == position) {
            self.ack(id, Bytes::new(), None);
        }
        self.queue.retain(|waiting| self.leases.holds(waiting.lease));
    }

    fn nack_abandoned(&mut self, is_selected: impl Fn(DeliveryId) -> bool, delay: Duration) {
        let delay_ms = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
        for id in self.leases.remove_if(|id, phase| phase == Phase::Abandoned && is_selected(id)) {
            let reason = "its consumer gave it up without an ack or a nack".into();
            self.nack(id, NackKind::Redeliver { delay_ms, reason });
        }
    }

    /// Extends and releases the deliveries that are due. Returns whether a delivery has become stale.
    pub(super) fn tick(&mut self, now: Instant, is_paused: bool) -> bool {
        self.is_paused = is_paused || self.is_group_paused || self.is_draining || self.closing;
        while let Some(release_at) = self.release_at()
            && (self.is_paused || release_at <= now)
            && let Some(waiting) = self.queue.pop_front()
        {
            self.settle(waiting.lease, Some(NackKind::Release));
            self.prefetch.ahead = 0;
            self.is_passed_over = !self.is_paused;
        }

        // The node counts an abandoned delivery until its ack deadline, but not a nacked one.
        if self.waits_at_limit() {
            self.nack_abandoned(|_| true, self.leases.ack_deadline());
        }

        let Some(due) = self.leases.take_due(now) else { return false };
        self.extends.extend(due.extended);
        due.has_expired
    }

    fn release_at(&self) -> Option<Instant> {
        let arrived = self.queue.front()?.arrived;
        Some(self.filling_until.map_or(arrived, |until| until.max(arrived)) + WAIT_MAX)
    }

    /// Returns when to call `tick` next.
    pub(super) fn tick_at(&self) -> Option<Instant> {
        self.release_at().into_iter().chain(self.leases.check_at()).min()
    }

    /// Hands the next delivery to the application.
    pub(super) fn take(&mut self, now: Instant) -> Option<(LeaseId, Delivery)> {
        let WaitingDelivery { lease, delivery, .. } = self.queue.pop_front()?;
        self.leases.advance(lease, Phase::Started, now);
        self.prefetch.wanted = self.prefetch.wanted.saturating_sub(1);
        self.is_passed_over = false;
        Some((lease, delivery))
    }

    /// The number of deliveries that wait for the application.
    pub(super) fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Returns the number of deliveries that the node should let this consumer have.
    fn window(&self) -> usize {
        if self.is_paused || self.outputs.is_backlogged() {
            return 0;
        }
        // The node also counts the deliveries whose acks it has not received.
        let acked = self.acks.unsent().len() + self.outputs.unsent().len();
        (self.prefetch.window(self.leases.len() - self.queue.len()) + acked).min(WINDOW_MAX as usize)
    }

    /// Whether the application is blocked until the consumer sends a larger window or nacks.
    pub(super) fn is_starved(&self) -> bool {
        self.waits_at_limit() || self.known_window < self.window()
    }

    fn waits_at_limit(&self) -> bool {
        self.prefetch.wanted > 0 && self.queue.is_empty() && self.leases.len() >= self.prefetch.limit
    }

    /// Forgets a delivery and queues its nack, unless it is stale.
    pub(super) fn settle(&mut self, lease: LeaseId, nack: Option<NackKind>) {
        if self.leases.remove(lease)
            && let Some(verdict) = nack
        {
            self.nack(lease.delivery, verdict);
        }
    }

    /// Starts to leave the group. The deliveries that the application has started and not settled count as failed.
    pub(super) fn close(&mut self) {
        self.closing = true;
        let reason = "the consumer closed before the delivery was settled";
        for id in self.leases.remove_if(|_, phase| phase != Phase::Waiting) {
            self.nack(id, NackKind::Redeliver { delay_ms: 0, reason: reason.into() });
        }
    }

    /// Queues an ack. It is sent even if its delivery is stale, because the event was handled.
    pub(super) fn ack(&mut self, id: DeliveryId, result: Bytes, confirm: Option<Confirm>) {
        match (&self.ended, confirm) {
            (Some(error), Some(confirm)) => drop(confirm.send(Err(error.clone()))),
            (Some(_), None) => {}
            (None, confirm) => self.acks.push(id, result, confirm),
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
        self.nack(ack.id, NackKind::Redeliver { delay_ms: 0, reason: format!("outputs were rejected: {error}") });
        ack.fail(error);
    }

    fn nack(&mut self, id: DeliveryId, verdict: NackKind) {
        self.nacks.entry(verdict).or_default().push(id);
    }

    pub(super) fn extend(&mut self, lease: LeaseId) {
        if self.leases.holds(lease) {
            self.extends.push(lease.delivery);
        }
    }

    /// Returns whether any ack is unsent or unconfirmed.
    pub(super) fn has_acks(&self) -> bool {
        !self.acks.is_empty() || !self.outputs.is_empty()
    }

    /// Returns whether all nacks are sent and all acks are confirmed.
    pub(super) fn is_settled(&self) -> bool {
        !self.has_acks() && self.nacks.is_empty()
    }

    /// Returns whether acks may be batched for longer: a frame is already in flight, and the consumer has work left.
    pub(super) fn may_gather(&self) -> bool {
        let has_work = self.leases.len() > self.known_window / 2;
        (self.acks.has_frames_in_flight() || self.outputs.has_frames_in_flight())
            && has_work
            && self.acks.unsent().len() < RANGES_MAX
    }

    /// The frames to send now.
    pub(super) fn frames(&mut self) -> Vec<Frame> {
        let mut frames = self.nack_frames();
        if !self.extends.is_empty() {
            let mut ids = std::mem::take(&mut self.extends);
            ids.sort_unstable();
            let extend = |ids: &[DeliveryId]| Frame::Extend(ExtendFrame { ranges: ranges(ids.iter().copied()) });
            frames.extend(ids.chunks(RANGES_MAX).map(extend));
        }
        while let Some(frame) = self.acks.next_frame(self.next_request) {
            self.next_request += 1;
            frames.push(Frame::Ack(frame));
        }
        while let Some(frame) = self.outputs.next_frame(self.next_request) {
            self.next_request += 1;
            frames.push(Frame::AckPublish(frame));
        }

        let window = self.window();
        if self.known_window != window {
            self.known_window = window;
            // The window comes first, so that the node does not refill the slots that a smaller one removes.
            frames.insert(0, Frame::Window(window as u32));
        }
        frames
    }

    fn nack_frames(&mut self) -> Vec<Frame> {
        let mut frames = Vec::new();
        for (verdict, ids) in std::mem::take(&mut self.nacks) {
            let (undecided, mut ids): (Vec<_>, Vec<_>) =
                ids.into_iter().partition(|id| self.undecided.contains(&id.partition));
            if !undecided.is_empty() {
                self.nacks.insert(verdict.clone(), undecided);
            }
            if ids.is_empty() {
                continue;
            }
            ids.sort_unstable();
            let ranges = ranges(ids.into_iter());
            frames.push(Frame::Nack(match verdict {
                NackKind::Release => NackFrame { ranges, release: true, ..NackFrame::default() },
                NackKind::Redeliver { delay_ms, reason } => {
                    NackFrame { ranges, delay_ms, reason, ..NackFrame::default() }
                }
                NackKind::Postpone { delay_ms } => {
                    NackFrame { ranges, delay_ms, postpone: true, ..NackFrame::default() }
                }
                NackKind::Park { reason } => NackFrame { ranges, park: true, reason, ..NackFrame::default() },
            }));
        }
        frames
    }

    /// Handles the response to an ack frame. Returns `true` if some acks must be resent.
    pub(super) fn handle_ack_answer(&mut self, answer: AckAnswer) -> bool {
        if let Some(answered) = self.outputs.answer(answer.request_id, &answer.refused) {
            answered.invalid.into_iter().for_each(|(ack, error)| self.reject_outputs(ack, error));
            return answered.must_resend;
        }
        self.acks.answer(answer)
    }

    /// Terminates the consumer, and fails all pending confirmations.
    pub(super) fn end(&mut self, error: Error) {
        self.acks.fail_all(&error);
        self.outputs.take_all().into_iter().for_each(|ack| ack.fail(error.clone()));
        self.queue.clear();
        self.void_all();
        self.ended = Some(error);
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
pub(super) fn ranges(ids: impl Iterator<Item = DeliveryId>) -> Vec<OffsetRange> {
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
mod tests;
