//! The state of a subscription: credit, in-flight acks, epochs and end offsets.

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
use weft_cluster_events::delivery::{ClientEpochs, Config};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{deliver_request, deliver_response};
use weft_proto::v1::{
    AckAnswer, AckRefusal, Delivery, DeliveryFrame, EpochFrame, Error, ErrorCode, ExtendFrame, NackFrame, OffsetRange,
    SubscribeRequest, SubscribeResponse, SubscribeSettings, subscribe_request, subscribe_response,
};

use super::SessionMetrics;
use super::continued_acks::ContinuedAcks;
use super::credit::CreditSplit;
use super::demand::Demand;
use super::feed::ObserverFeed;
use super::isolation::Isolation;
use super::observer_names::ObserverNameGuard;
use super::plain_events::PlainEvents;
use super::prefetch::PrefetchWindow;
use super::subscribe::GROUP_CREDIT_MAX;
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
/// How long a delivery waits for a client that takes no more. This bounds the delay of a skip or a time to live.
const HOLD_MAX: Duration = Duration::from_secs(1);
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
    /// The client's remaining credit: in events for a group, and in bytes for an observer. The last batch can take it
    /// below 0.
    credit: i64,
    /// Replaces `credit` for a consumer that opened with `prefetch`.
    pub(super) window: Option<PrefetchWindow>,
    /// Set for a consumer that resizes its window.
    pub(super) demand: Option<Demand>,
    /// Set for an observer that opened with `plain`, which never uses up its `credit`.
    pub(super) plain: Option<PlainEvents>,
    /// Whether the client opened with `watch_settings`.
    pub(super) announces_settings: bool,
    split: CreditSplit,
    /// For a group, each shard's byte allowance.
    allowance_bytes: u64,
    /// For each shard, the bytes that have left this node's buffers and have not been granted back yet.
    freed: Vec<u64>,
    /// Deliveries that the client cannot take yet, each with its arrival time.
    held: VecDeque<(Instant, Delivery)>,
    /// For a group, the time allowed between a delivery and its ack.
    ack_deadline: Duration,
    pub(super) isolation: Isolation,
    /// When the isolation of a suspect stops blocking the held events, at the latest.
    blocked_until: Option<Instant>,
    /// For each shard, the number of released deliveries. Their credit is granted back once the client accepts more.
    released: Vec<u64>,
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
        ack_deadline: Duration,
        metrics: SessionMetrics,
    ) -> Self {
        Subscription {
            group: spec.group,
            continuity: Continuity::Epoch,
            split: CreditSplit::new(deliveries.shards(), spec.credit),
            allowance_bytes: spec.allowance_bytes,
            freed: vec![0; deliveries.shards()],
            released: vec![0; deliveries.shards()],
            ack_deadline,
            isolation: Isolation::default(),
            blocked_until: None,
            deliveries,
            outbox: VecDeque::new(),
            ack_bytes: 0,
            credit: i64::try_from(credit).unwrap_or(i64::MAX),
            window: None,
            demand: None,
            plain: None,
            announces_settings: false,
            held: VecDeque::new(),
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
            self.ack_deadline = Config::of(group_settings).ack_deadline;
            if group_settings.paused() {
                self.release_held(self.held.len());
                self.regrant_released();
            }
        }
        if self.announces_settings && !self.finished {
            self.outbox.retain(|response| !matches!(response.frame, Some(subscribe_response::Frame::Settings(_))));
            self.respond(subscribe_response::Frame::Settings(settings));
        }
    }

    /// Returns whether a consumer's credit or prefetch window allows another delivery.
    fn may_deliver(&self) -> bool {
        self.window.as_ref().map_or(self.credit > 0, PrefetchWindow::has_capacity)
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
            self.release_held(self.held.len());
            self.deliveries.leave_with(&self.continuity.farewell(reason));
        }
        self.group.is_some()
    }

    /// Leaves the group as a crashed consumer, unless it has left: the deliveries that the client neither settles nor claims count as
    /// failed. Resolves when the shards have received the client's earlier acks and nacks.
    pub(super) async fn abandon(&mut self, is_node_stopping: bool) {
        // A client may notice that the node is stopping before this session does.
        let is_moving = is_node_stopping && self.continuity == Continuity::Consumer;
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
        let expire_at = self.window.as_ref().and_then(PrefetchWindow::expire_at);
        let turn_ends_at = self.demand.as_ref().and_then(Demand::turn_ends_at);
        self.release_held_at().into_iter().chain(expire_at).chain(turn_ends_at).min()
    }

    /// Returns how long a delivery may wait in this session.
    fn hold_max(&self) -> Duration {
        match &self.demand {
            // A suspect waits for the client's running deliveries, and would lose its turn if it were released.
            _ if self.may_deliver() => self.ack_deadline / 2,
            Some(demand) => demand.hold_max().min(self.ack_deadline / 2),
            None => HOLD_MAX.min(self.ack_deadline / 2),
        }
    }

    fn release_held_at(&self) -> Option<Instant> {
        let (arrived, _) = self.held.front()?;
        let release_at = *arrived + self.hold_max();
        if !self.may_deliver() {
            return Some(release_at);
        }
        self.blocked_until.map(|until| until.min(release_at))
    }

    /// Releases the deliveries that have waited for `hold_max`, so that other consumers can have them. An
    /// observer's feed pauses instead, and rereads its events from the log.
    pub(super) fn release(&mut self) {
        if let Some(feed) = &mut self.feed {
            return feed.pause();
        }
        let now = Instant::now();
        let hold_max = self.hold_max();
        self.release_held(self.held.iter().take_while(|(arrived, _)| *arrived + hold_max <= now).count());
        // Deliveries that waited behind a suspect used none of the client's credit, so it may never send more.
        if self.may_deliver() {
            self.regrant_released();
        }
    }

    fn release_held(&mut self, count: usize) {
        let released: Vec<Delivery> = self.held.drain(..count).map(|(_, delivery)| delivery).collect();
        self.metrics.released_deliveries.inc_by(count as u64);
        for (shard, ranges) in self.by_shard(released.iter().map(range_of).collect()).0 {
            let count = ranges.len();
            match &mut self.demand {
                Some(demand) => demand.on_released(shard),
                None => self.released[shard] += count as u64,
            }
            let nack = NackFrame { ranges, release: true, ..NackFrame::default() };
            self.deliveries.request(shard, deliver_request::Frame::Nack(nack), count);
        }
        self.free(&released);
    }

    fn regrant_released(&mut self) {
        for shard in 0..self.released.len() {
            let released = std::mem::take(&mut self.released[shard]);
            if released > 0 {
                self.grant(shard, released);
            }
        }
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
        if let Some(window) = &mut self.window {
            window.expire(Instant::now());
        }
        self.fill_deliveries();
        if self.demand.is_some() {
            self.offer_window();
        } else {
            self.refund_window();
        }
        Ok(())
    }

    /// Offers the free slots of a resizable window to the shards.
    fn offer_window(&mut self) {
        let (Some(window), Some(demand)) = (&mut self.window, &mut self.demand) else { return };
        window.take_refunds();
        let free = if self.held.is_empty() && !self.left { window.free() } else { 0 };
        for (shard, credit) in demand.grants(free, window.size(), self.split.held(), Instant::now()) {
            self.grant(shard, credit);
        }
    }

    /// Returns one credit for each delivery that has left the window. It goes to the delivery's own shard, so that a busy shard
    /// cannot starve the others.
    fn refund_window(&mut self) {
        let Some(refunds) = self.window.as_mut().map(PrefetchWindow::take_refunds) else { return };
        if refunds.is_empty() {
            return;
        }
        for (partition, credit) in refunds {
            if let Some(shard) = self.deliveries.shard_of(partition) {
                self.grant(shard, credit);
            }
        }
        self.regrant_released();
    }

    fn fill_deliveries(&mut self) {
        let mut frame = DeliveryFrame::default();
        let mut bytes = 0;
        let mut waited = Vec::new();
        while self.may_deliver()
            && let Some((_, next)) = self.held.front()
        {
            let now = Instant::now();
            self.blocked_until = self.isolation.blocked_until(next, now);
            if self.blocked_until.is_some() {
                break;
            }
            let (arrived, delivery) = self.held.pop_front().expect("it is not empty");
            if now - arrived > self.ack_deadline / 10 {
                waited.push(range_of(&delivery));
            }
            for sole in self.isolation.sent(&delivery, range_of(&delivery), now).into_iter().flatten() {
                if let Some(shard) = sole.event.and_then(|event| self.deliveries.shard_of(event.partition)) {
                    self.deliveries.request(shard, deliver_request::Frame::Sole(sole), 1);
                }
            }
            if bytes + delivery.event.len() > FRAME_BYTES_MAX && !frame.deliveries.is_empty() {
                self.respond(subscribe_response::Frame::Deliveries(std::mem::take(&mut frame)));
                bytes = 0;
            }
            bytes += delivery.event.len();
            if let Some(demand) = &mut self.demand
                && let Some(shard) = self.deliveries.shard_of(delivery.partition)
            {
                demand.on_sent(shard);
            }
            match &mut self.window {
                Some(window) => window.sent(&delivery, now + self.ack_deadline),
                None => self.credit -= 1,
            }
            frame.deliveries.push(delivery);
        }
        if !frame.deliveries.is_empty() {
            self.respond(subscribe_response::Frame::Deliveries(frame));
        }
        // Extend deliveries that were held for long, so that the client gets the full ack deadline.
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
            Some(subscribe_request::Frame::Credit(_)) if self.window.is_some() || self.plain.is_some() => {
                return invalid(
                    "a stream that opened with prefetch or plain takes no credit; do not send `credit` frames",
                );
            }
            Some(subscribe_request::Frame::Credit(credit)) => self.credited(credit),
            Some(subscribe_request::Frame::Window(size)) => match &mut self.window {
                Some(window) if self.demand.is_some() && u64::from(size) <= GROUP_CREDIT_MAX => window.resize(size),
                _ => {
                    return invalid(&format!(
                        "`window` requires `window` in `open`, and is at most {GROUP_CREDIT_MAX}"
                    ));
                }
            },
            Some(subscribe_request::Frame::Ack(frame)) => {
                checks::ack_result(&frame.result)?;
                self.settle(&frame.ranges);
                self.send_confirmed(frame, whole, deliver_request::Frame::Ack);
            }
            Some(subscribe_request::Frame::AckPublish(_)) => {
                return invalid("`ack_publish` needs a group, and a request_id other than 0");
            }
            Some(subscribe_request::Frame::Nack(mut frame)) => {
                self.settle(&frame.ranges);
                for (shard, ranges) in self.by_shard(std::mem::take(&mut frame.ranges)).0 {
                    let count = ranges.len();
                    let nack = NackFrame { ranges, ..frame.clone() };
                    // If the request queue is full, the nack is dropped and the events are redelivered after the ack
                    // deadline.
                    self.deliveries.request(shard, deliver_request::Frame::Nack(nack), count);
                }
            }
            Some(subscribe_request::Frame::Extend(frame)) => {
                let now = Instant::now();
                self.isolation.extended(&frame.ranges, now);
                if let Some(window) = &mut self.window {
                    window.extend(&frame.ranges, now + self.ack_deadline);
                }
                self.extend(frame.ranges);
            }
        }
        Ok(())
    }

    fn settle(&mut self, ranges: &[OffsetRange]) {
        self.isolation.settled(ranges);
        if let Some(window) = &mut self.window {
            window.settle(ranges);
        }
    }

    fn extend(&mut self, ranges: Vec<OffsetRange>) {
        for (shard, ranges) in self.by_shard(ranges).0 {
            let count = ranges.len();
            let extend = ExtendFrame { ranges };
            self.deliveries.request(shard, deliver_request::Frame::Extend(extend), count);
        }
    }

    fn credited(&mut self, credit: u64) {
        self.credit = self.credit.saturating_add(i64::try_from(credit).unwrap_or(i64::MAX));
        // An observer's shards get their credit as batches are passed on to the client.
        if self.group.is_some() {
            for (shard, credit) in self.split.distribute(credit) {
                self.grant(shard, credit);
            }
            self.regrant_released();
        }
    }

    /// Grants a shard more credit.
    fn grant(&mut self, shard: usize, credit: u64) {
        self.deliveries.grant(shard, credit);
        self.split.granted(shard, credit);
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
            deliver_response::Frame::Cancelled(frame) => self.respond(subscribe_response::Frame::Cancelled(frame)),
            deliver_response::Frame::AppliedIndex(_) => {}
            deliver_response::Frame::Gone(error) if rejections::is_lost(&error) => self.on_loss(error),
            deliver_response::Frame::Gone(error) => self.missed = Some(error),
        }
    }

    /// Ends the subscription, unless intact events come first. The shard's stream is then reopened, and reports the loss again.
    fn on_loss(&mut self, error: Error) {
        let now = Instant::now();
        let is_recent = self.group.is_some() && now < *self.loss_since.get_or_insert(now) + LOSS_GRACE;
        if !is_recent && !self.has_backlog() && self.held.is_empty() && !self.isolation.has_unsettled(now) {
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
        let count = frame.deliveries.len() as u64;
        self.loss_since = None;
        self.split.used(shard, count);
        self.attach_unknown_partitions(shard, &frame.deliveries);
        let epochs = &self.epochs;
        let current = |delivery: &Delivery| epochs.get(&delivery.partition).is_none_or(|now| *now <= delivery.epoch);
        let (current, stale): (Vec<_>, Vec<_>) = frame.deliveries.into_iter().partition(current);
        // A redelivery replaces the delivery that the client has.
        current.iter().for_each(|delivery| self.isolation.settled(&[range_of(delivery)]));
        if let Some(window) = &mut self.window {
            current.iter().for_each(|delivery| window.supersede(delivery));
        }
        let now = Instant::now();
        self.held.extend(current.into_iter().map(|delivery| (now, delivery)));
        self.drop_stale(shard, &stale);
    }

    /// Discards deliveries from an earlier epoch, and returns their credit and bytes to the shard.
    fn drop_stale(&mut self, shard: usize, stale: &[Delivery]) {
        if !stale.is_empty() {
            self.metrics.stale_deliveries.inc_by(stale.len() as u64);
            self.grant(shard, stale.len() as u64);
            self.free(stale);
        }
    }

    /// Handles a new leader's epoch frame, which invalidates the partition's earlier deliveries.
    fn begin_epoch(&mut self, frame: EpochFrame) {
        self.awaited_epochs.remove(&frame.partition);
        let Some(epoch) = self.epochs.get_mut(&frame.partition) else { return };
        if self.continuity != Continuity::Epoch && *epoch <= frame.epoch {
            *epoch = frame.epoch;
            return self.resume_partition(frame);
        }
        if *epoch >= frame.epoch {
            return;
        }
        *epoch = frame.epoch;
        if let Some(window) = &mut self.window {
            window.begin_epoch(frame.partition, frame.epoch);
        }
        self.isolation.settled(&[OffsetRange { partition: frame.partition, last: u64::MAX, ..OffsetRange::default() }]);
        let is_stale = |delivery: &Delivery| delivery.partition == frame.partition && delivery.epoch < frame.epoch;
        let (stale, held): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.held).into_iter().partition(|(_, delivery)| is_stale(delivery));
        self.held = held.into();
        let stale: Vec<Delivery> = stale.into_iter().map(|(_, delivery)| delivery).collect();
        if let Some(shard) = self.deliveries.shard_of(frame.partition) {
            self.drop_stale(shard, &stale);
        }
        self.respond(subscribe_response::Frame::Epoch(frame));
    }

    fn respond(&mut self, frame: subscribe_response::Frame) {
        self.outbox.push_back(SubscribeResponse { frame: Some(frame) });
    }
}

fn range_of(delivery: &Delivery) -> OffsetRange {
    let Delivery { partition, epoch, offset, dispatch, .. } = *delivery;
    OffsetRange { partition, epoch, first: offset, last: offset, dispatch }
}

fn rejection(range: OffsetRange, error: Error) -> AckRefusal {
    AckRefusal { range: Some(range), error: Some(error) }
}
