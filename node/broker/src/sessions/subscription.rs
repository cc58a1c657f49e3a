//! The state of a subscription: the frames between a client and its shards, in-flight acks, epochs and end offsets.

mod ack_publish;
mod acks;
mod added_partitions;
mod claims;
mod observer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weft_api::checks;
use weft_cluster_base::ids::GroupId;
use weft_cluster_events::delivery::{ClientEpochs, Config, survives};
use weft_cluster_events::rejections;
use weft_cluster_events::session::{ConsumerSession, FlowControl, OutgoingDelivery, WINDOW_MAX, range_of};
use weft_proto::internal::v1::{deliver_request, deliver_response};
use weft_proto::v1::{
    AckAnswer, AckRefusal, Delivery, DeliveryFrame, EpochFrame, Error, ErrorCode, ExtendFrame, NackFrame, OffsetRange,
    SubscribeRequest, SubscribeResponse, SubscribeSettings, subscribe_request, subscribe_response,
};

use super::SessionMetrics;
use super::continued_acks::ContinuedAcks;
use super::feed::ObserverFeed;
use super::observer_names::ObserverNameGuard;
use super::plain_events::PlainEvents;
use crate::forward::{DeliverySpec, DeliveryStreams, allowance_cost};
use acks::{PendingAck, bytes_of};
pub(super) use added_partitions::WholeTopic;
pub(super) use claims::{Continuity, LeaveReason, check_claims};

/// With this many responses queued for the client, no more frames are read from the shards.
const OUTBOX_MAX: usize = 64;
/// Maximum bytes of events in one response, which a single event may exceed.
const FRAME_BYTES_MAX: usize = 256 << 10;
/// With this many bytes of unconfirmed acks and unread ack responses, no more frames are read from the client.
const ACK_BYTES_MAX: usize = 1 << 20;
/// Lost events end a consumer only after this time without deliveries, so that it first gets those of the other shards.
const LOSS_GRACE: Duration = Duration::from_secs(2);

/// The state of one subscription.
pub(super) struct Subscription {
    pub(super) deliveries: DeliveryStreams,
    /// The consumer's group, or `None` for an observer.
    pub(super) group: Option<GroupId>,
    pub(super) continuity: Continuity,
    /// The responses queued for the client.
    pub(super) outbox: VecDeque<SubscribeResponse>,
    /// The memory charged for unconfirmed acks and for the ack responses in `outbox`.
    ack_bytes: usize,
    /// An observer's remaining credit, in bytes. The last batch can take it below 0.
    credit: i64,
    /// A consumer's deliveries and flow control. An observer's stays empty.
    pub(super) session: ConsumerSession,
    /// Whether the consumer opened with `window`.
    pub(super) is_resizable: bool,
    /// Set for an observer that opened with `plain`, which never uses up its `credit`.
    pub(super) plain: Option<PlainEvents>,
    /// Whether the client opened with `watch_settings`.
    pub(super) announces_settings: bool,
    /// For a group, each shard's byte allowance.
    allowance_bytes: u64,
    /// For each shard, the bytes that have left this node's buffers and have not been granted back yet.
    freed: Vec<u64>,
    epochs: BTreeMap<u32, u64>,
    /// Everything else in this struct holds Raft terms.
    pub(super) client_epochs: ClientEpochs,
    /// After `await_epochs`, the partitions that have not reported their epoch yet.
    awaited_epochs: BTreeSet<u32>,
    /// With `until_end`, the end offsets of the partitions that have not reached them yet.
    ends: Option<BTreeMap<u32, u64>>,
    finished: bool,
    /// Whether the consumer has left its group. Later deliveries are discarded.
    left: bool,
    acks: BTreeMap<u64, PendingAck>,
    acks_sent: u64,
    continued: ContinuedAcks,
    metrics: SessionMetrics,
    /// Set for an observer.
    pub(super) feed: Option<ObserverFeed>,
    /// The compression codecs that an observer accepts.
    pub(super) compressions: Vec<i32>,
    /// Set for a named observer.
    pub(super) name_guard: Option<ObserverNameGuard>,
    /// The error that ends an observer whose next events were deleted before it read them.
    pub(super) missed: Option<Error>,
    /// When a shard first reported lost events since the last delivery.
    loss_since: Option<Instant>,
    /// Set for a subscriber of the whole topic.
    pub(super) whole_topic: Option<WholeTopic>,
}

impl Subscription {
    pub(super) fn new(
        deliveries: DeliveryStreams,
        spec: &DeliverySpec,
        credit: u64,
        mut session: ConsumerSession,
        metrics: SessionMetrics,
    ) -> Self {
        session.add_shards(deliveries.shards(), spec.credit, now());
        Subscription {
            group: spec.group,
            continuity: Continuity::Epoch,
            allowance_bytes: spec.allowance_bytes,
            freed: vec![0; deliveries.shards()],
            deliveries,
            outbox: VecDeque::new(),
            ack_bytes: 0,
            credit: i64::try_from(credit).unwrap_or(i64::MAX),
            session,
            is_resizable: false,
            plain: None,
            announces_settings: false,
            epochs: spec.partitions.keys().map(|index| (*index, 0)).collect(),
            client_epochs: ClientEpochs::default(),
            awaited_epochs: BTreeSet::new(),
            ends: None,
            finished: false,
            left: false,
            acks: BTreeMap::new(),
            acks_sent: 0,
            continued: ContinuedAcks::default(),
            metrics,
            feed: None,
            compressions: Vec::new(),
            name_guard: None,
            missed: None,
            loss_since: None,
            whole_topic: None,
        }
    }

    /// Makes `has_all_epochs` return false until every partition has reported its epoch.
    pub(super) fn await_epochs(&mut self) {
        self.awaited_epochs = self.epochs.keys().copied().collect();
    }

    pub(super) fn has_all_epochs(&self) -> bool {
        self.awaited_epochs.is_empty()
    }

    /// Makes the subscription end once every partition has reached its offset in `ends`.
    pub(super) fn end_at(&mut self, ends: BTreeMap<u32, u64>) {
        self.ends = Some(ends);
    }

    /// Whether the subscription has ended, apart from the responses that are still in `outbox`.
    pub(super) fn is_finished(&self) -> bool {
        self.finished
    }

    /// Whether to read more frames from the shards. While epochs are awaited the outbox is not sent, so its limit does
    /// not apply.
    pub(super) fn accepts_shard_frames(&self) -> bool {
        (self.outbox.len() < OUTBOX_MAX || !self.has_all_epochs()) && !self.finished
    }

    /// Whether to read more frames from the client. False while too many acks are unconfirmed or their responses
    /// unread.
    pub(super) fn accepts_client_frames(&self) -> bool {
        self.ack_bytes < ACK_BYTES_MAX
    }

    /// Removes and returns the next response for the client.
    pub(super) fn next_response(&mut self) -> Option<SubscribeResponse> {
        let mut response = self.outbox.pop_front()?;
        // An observer without credit still takes heartbeats, which must not keep its feed from pausing.
        if let Some(feed) = &mut self.feed
            && !matches!(response.frame, Some(subscribe_response::Frame::Heartbeat(_)))
        {
            feed.record_read();
        }
        match &response.frame {
            Some(subscribe_response::Frame::Deliveries(frame)) => self.free(&frame.deliveries),
            Some(subscribe_response::Frame::Ack(answer)) => self.ack_bytes -= bytes_of(answer),
            _ => {}
        }
        self.client_epochs.encode(&mut response);
        Some(response)
    }

    /// Returns the bytes of deliveries that have left this node's buffers to their shards' allowances. Grants are
    /// batched to half an allowance, to avoid a frame per event.
    fn free(&mut self, deliveries: &[Delivery]) {
        for delivery in deliveries {
            let Some(shard) = self.deliveries.shard_of(delivery.partition) else { continue };
            self.freed[shard] += allowance_cost(std::slice::from_ref(delivery));
            if self.freed[shard] >= self.allowance_bytes / 2 {
                self.deliveries.grant_bytes(shard, std::mem::take(&mut self.freed[shard]));
            }
        }
    }

    /// Queues a heartbeat.
    pub(super) fn heartbeat(&mut self) {
        self.respond(subscribe_response::Frame::Heartbeat(true));
    }

    /// Applies new settings of the topic or group. An announcement replaces any that the client has not read.
    pub(super) fn settings_changed(&mut self, settings: SubscribeSettings) {
        if let Some(group_settings) = settings.group.as_ref().and_then(|group| group.settings.as_ref()) {
            self.session.configure(Config::of(group_settings));
            if group_settings.paused() {
                let held = self.session.release_all();
                self.return_to_group(&held);
            }
        }
        if self.announces_settings && !self.finished {
            self.outbox.retain(|response| !matches!(response.frame, Some(subscribe_response::Frame::Settings(_))));
            self.respond(subscribe_response::Frame::Settings(settings));
        }
    }

    fn has_window(&self) -> bool {
        matches!(self.session.flow(), FlowControl::Window { .. })
    }

    /// Stops reading from the shards.
    pub(super) fn end(&mut self) {
        self.finished = true;
    }

    /// Leaves the group, so that unacked events go to other consumers. Pending acks are still confirmed before the
    /// streams end. Returns false for an observer.
    pub(super) fn leave(&mut self, reason: LeaveReason) -> bool {
        if self.group.is_some() {
            self.left = true;
            let held = self.session.release_all();
            self.return_to_group(&held);
            let farewell = self.farewell(reason);
            self.deliveries.leave_with(&farewell);
        }
        self.group.is_some()
    }

    /// Leaves the group as a crashed consumer, unless it has left: the deliveries that the client neither settles nor claims count as
    /// failed. Resolves when the shards have received the client's earlier acks and nacks.
    pub(super) async fn abandon(&mut self, is_node_stopping: bool) {
        // A client may notice that the node is stopping before this session does.
        let is_moving = is_node_stopping && matches!(self.continuity, Continuity::Consumer | Continuity::Tokens(_));
        if self.left || !self.leave(if is_moving { LeaveReason::NodeStopping } else { LeaveReason::Broken }) {
            return;
        }
        while self.deliveries.next().await.is_some() {}
    }

    /// Returns the next time at which `release` or `fill` has something to do.
    pub(super) fn release_at(&self) -> Option<Instant> {
        if let Some(feed) = &self.feed {
            return feed.pause_at();
        }
        self.session.next_deadline(now()).map(Instant::from_std)
    }

    /// Releases the deliveries that have waited too long, so that other consumers can have them. An observer's feed pauses instead, and
    /// rereads its events from the log.
    pub(super) fn release(&mut self) {
        if let Some(feed) = &mut self.feed {
            return feed.pause();
        }
        let overdue = self.session.release_overdue(now());
        self.return_to_group(&overdue);
    }

    /// Returns deliveries that the client has not received, without using an attempt.
    fn return_to_group(&mut self, deliveries: &[Delivery]) {
        self.metrics.released_deliveries.inc_by(deliveries.len() as u64);
        self.nack(NackFrame {
            ranges: deliveries.iter().map(range_of).collect(),
            release: true,
            ..NackFrame::default()
        });
        self.free(deliveries);
    }

    /// Whether an observer's paused feed can resume once the frontend has sent its buffered responses.
    pub(super) fn may_resume(&self) -> bool {
        self.feed.as_ref().is_some_and(ObserverFeed::may_resume) && self.outbox.is_empty() && self.credit > 0
    }

    /// Resumes an observer's paused feed.
    pub(super) async fn resume(&mut self) {
        if let Some(feed) = &mut self.feed {
            self.deliveries = feed.resume(&mut self.deliveries).await;
        }
    }

    /// Moves what the client's flow control allows into the outbox.
    ///
    /// # Errors
    /// `CORRUPT` if a batch cannot be unpacked for an observer.
    pub(super) fn fill(&mut self) -> Result<(), Error> {
        if self.group.is_none() {
            return self.fill_observed();
        }
        let now = now();
        self.fill_deliveries(now);
        if !self.left {
            self.session.grants(now).into_iter().for_each(|(shard, credit)| self.deliveries.grant(shard, credit));
        }
        Ok(())
    }

    fn fill_deliveries(&mut self, now: std::time::Instant) {
        let mut frame = DeliveryFrame::default();
        let mut bytes = 0;
        let mut waited = Vec::new();
        while let Some(OutgoingDelivery { delivery, needs_extension, reports }) = self.session.next_delivery(now) {
            if needs_extension {
                waited.push(range_of(&delivery));
            }
            for sole in reports.into_iter().flatten() {
                if let Some(shard) = sole.event.and_then(|event| self.deliveries.shard_of(event.partition)) {
                    self.deliveries.request(shard, deliver_request::Frame::Sole(sole), 1);
                }
            }
            if bytes + delivery.event.len() > FRAME_BYTES_MAX && !frame.deliveries.is_empty() {
                self.respond(subscribe_response::Frame::Deliveries(std::mem::take(&mut frame)));
                bytes = 0;
            }
            bytes += delivery.event.len();
            frame.deliveries.push(delivery);
        }
        if !frame.deliveries.is_empty() {
            self.respond(subscribe_response::Frame::Deliveries(frame));
        }
        self.extend(waited);
    }

    /// Handles a frame from the client.
    pub(super) fn on_client_frame(&mut self, mut request: SubscribeRequest) -> Result<(), Error> {
        self.client_epochs.decode(&mut request);
        let invalid = |message: &str| Err(weft_api::error(ErrorCode::InvalidArgument, message));
        let whole = self.continued.add(&request)?;
        match request.frame {
            Some(subscribe_request::Frame::Open(_)) => return invalid("`open` may be sent only once"),
            None => return invalid("a frame of the subscription is empty"),
            Some(subscribe_request::Frame::Credit(_)) if self.has_window() || self.plain.is_some() => {
                return invalid(
                    "a stream that opened with prefetch or plain takes no credit; do not send `credit` frames",
                );
            }
            Some(subscribe_request::Frame::Credit(events)) if self.group.is_some() => self.session.add_credit(events),
            // An observer's shards get their credit as batches are passed on to the client.
            Some(subscribe_request::Frame::Credit(bytes)) => self.credit = self.credit.saturating_add_unsigned(bytes),
            Some(subscribe_request::Frame::Window(size)) if self.is_resizable && size <= WINDOW_MAX => {
                self.session.resize(size, now());
            }
            Some(subscribe_request::Frame::Window(_)) => {
                return invalid(&format!("`window` requires `window` in `open`, and is at most {WINDOW_MAX}"));
            }
            Some(subscribe_request::Frame::Ack(frame)) => {
                checks::ack_result(&frame.result)?;
                self.claim_tokens(&frame.ranges);
                self.session.settle(&frame.ranges);
                self.send_confirmed(frame, whole, deliver_request::Frame::Ack);
            }
            Some(subscribe_request::Frame::AckPublish(_)) => {
                return invalid("`ack_publish` needs a group, and a request_id other than 0");
            }
            Some(subscribe_request::Frame::Nack(frame)) => {
                if !frame.release {
                    self.claim_tokens(&frame.ranges);
                }
                self.session.settle(&frame.ranges);
                self.nack(frame);
            }
            Some(subscribe_request::Frame::Extend(frame)) => {
                let claimed = self.claim_tokens(&frame.ranges);
                self.adopt(&claimed);
                self.session.extend(&frame.ranges, now());
                self.extend(frame.ranges);
            }
        }
        Ok(())
    }

    /// If a shard's request queue is full, the nack is dropped and the events are redelivered after the ack deadline.
    fn nack(&mut self, mut frame: NackFrame) {
        for (shard, ranges) in self.by_shard(std::mem::take(&mut frame.ranges)).0 {
            let count = ranges.len();
            self.deliveries.request(shard, deliver_request::Frame::Nack(NackFrame { ranges, ..frame.clone() }), count);
        }
    }

    fn extend(&mut self, ranges: Vec<OffsetRange>) {
        for (shard, ranges) in self.by_shard(ranges).0 {
            let count = ranges.len();
            let extend = ExtendFrame { ranges };
            self.deliveries.request(shard, deliver_request::Frame::Extend(extend), count);
        }
    }

    /// Groups ranges by shard. Also returns rejections for ranges that are empty or name an unknown partition.
    fn by_shard(&self, ranges: Vec<OffsetRange>) -> (BTreeMap<usize, Vec<OffsetRange>>, Vec<AckRefusal>) {
        let mut shards = BTreeMap::<usize, Vec<OffsetRange>>::new();
        let mut unknown = Vec::new();
        for range in ranges {
            if range.first > range.last {
                let message = format!("the range from {} to {} is empty", range.first, range.last);
                unknown.push(rejection(range, weft_api::error(ErrorCode::InvalidArgument, message)));
                continue;
            }
            match self.deliveries.shard_of(range.partition) {
                Some(shard) => shards.entry(shard).or_default().push(range),
                None => {
                    let message = format!("partition {} does not exist", range.partition);
                    unknown.push(rejection(range, weft_api::error(ErrorCode::UnknownPartition, message)));
                }
            }
        }
        (shards, unknown)
    }

    /// Handles a frame from a shard.
    pub(super) fn on_shard_frame(&mut self, shard: usize, frame: deliver_response::Frame) {
        match frame {
            deliver_response::Frame::Deliveries(frame) => self.hold(shard, frame),
            deliver_response::Frame::Packed(frame) => {
                if let Some(feed) = &mut self.feed {
                    feed.hold(shard, frame);
                }
            }
            deliver_response::Frame::Ack(AckAnswer { request_id, refused }) => {
                if let Some(waiting) = self.acks.get_mut(&request_id) {
                    waiting.record_response(shard, refused);
                    self.settle_ack(request_id);
                }
            }
            deliver_response::Frame::Epoch(frame) => self.begin_epoch(frame),
            deliver_response::Frame::Cancelled(job) => {
                let held = self.session.release_cancelled(job.partition, job.offset);
                if held.is_empty() {
                    self.respond(subscribe_response::Frame::Cancelled(job));
                }
                self.return_to_group(&held);
            }
            deliver_response::Frame::AppliedIndex(_) => {}
            deliver_response::Frame::Gone(error) if rejections::is_lost(&error) => self.on_loss(error),
            deliver_response::Frame::Gone(error) => self.missed = Some(error),
        }
    }

    /// Ends the subscription, unless intact events come first. The shard's stream is then reopened, and reports the loss again.
    fn on_loss(&mut self, error: Error) {
        let now = Instant::now();
        let is_recent = self.group.is_some() && now < *self.loss_since.get_or_insert(now) + LOSS_GRACE;
        if !is_recent && !self.has_backlog() && self.session.is_idle() {
            self.missed = Some(error);
        }
    }

    fn has_backlog(&self) -> bool {
        !self.outbox.is_empty()
            || self.feed.as_ref().is_some_and(ObserverFeed::has_backlog)
            || self.plain.as_ref().is_some_and(|plain| !plain.is_empty())
    }

    fn hold(&mut self, shard: usize, frame: DeliveryFrame) {
        if self.left {
            return;
        }
        self.loss_since = None;
        self.attach_unknown_partitions(shard, &frame.deliveries);
        let epochs = &self.epochs;
        let current = |delivery: &Delivery| epochs.get(&delivery.partition).is_none_or(|now| *now <= delivery.epoch);
        let (current, stale): (Vec<_>, Vec<_>) = frame.deliveries.into_iter().partition(current);
        self.session.receive(shard, current, stale.len(), now());
        self.drop_stale(&stale);
    }

    /// Discards deliveries from an earlier epoch, and returns their bytes to their shards.
    fn drop_stale(&mut self, stale: &[Delivery]) {
        self.metrics.stale_deliveries.inc_by(stale.len() as u64);
        self.free(stale);
    }

    /// Handles a leader's epoch frame, which invalidates the partition's earlier deliveries unless it keeps them.
    fn begin_epoch(&mut self, frame: EpochFrame) {
        self.awaited_epochs.remove(&frame.partition);
        let Some(epoch) = self.epochs.get_mut(&frame.partition) else { return };
        // A consumer with claims also learns their result when it returns to the same leader.
        if *epoch > frame.epoch || (*epoch == frame.epoch && self.continuity == Continuity::Epoch) {
            return;
        }
        *epoch = frame.epoch;

        let unsent = self.session.begin_epoch(&frame, now());
        let (kept, stale): (Vec<_>, Vec<_>) = unsent.into_iter().partition(|it| survives(&frame, &range_of(it)));
        self.return_to_group(&kept);
        self.drop_stale(&stale);
        self.respond(subscribe_response::Frame::Epoch(frame));
    }

    fn respond(&mut self, frame: subscribe_response::Frame) {
        self.outbox.push_back(SubscribeResponse { frame: Some(frame) });
    }
}

/// Returns the current time, in the form that the session takes.
fn now() -> std::time::Instant {
    Instant::now().into_std()
}

fn rejection(range: OffsetRange, error: Error) -> AckRefusal {
    AckRefusal { range: Some(range), error: Some(error) }
}
