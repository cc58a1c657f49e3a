//! Delivery streams: one to the leader of each shard that holds partitions of a topic, reopened when the leader changes.

mod follow;
mod ledger;
mod near;

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, NodeId, PartitionId, ShardId, TopicId};
use weft_cluster_events::delivery::Config;
use weft_cluster_events::forward::BACKOFF;
use weft_cluster_events::rejections;
use weft_cluster_registry::registry::limits::PARTITIONS_MAX;
use weft_cluster_registry::view::{ClusterView, Owner};

use bytes::Bytes;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_api::checks::{ACK_RANGES_MAX, SUBSCRIPTION_RANGES_MAX};
use weft_batch::Header;
use weft_link::{Lane, LinkStream};
use weft_proto::internal::v1::{
    DeliverOpen, DeliverRequest, DeliverResponse, DeliveryHolder, deliver_request, deliver_response,
};
use weft_proto::v1::{AckAnswer, AckRefusal, Delivery, Error, ErrorCode, OffsetRange, PackedFrame};

use super::{Forwarder, buffered};
use ledger::Ledger;
pub(super) use near::FollowerObservers;

/// Maximum number of frames queued for a subscriber, across all its shards.
const FRAMES_WAITING_MAX: usize = 64;
/// The fixed cost of a queued request, in ranges. Its actual ranges are added to this.
const REQUEST_RANGES: usize = 8;
/// The largest cost of one client frame, if each of its ranges goes to another shard.
const FRAME_RANGES_MAX: u32 = (ACK_RANGES_MAX + PARTITIONS_MAX as usize * REQUEST_RANGES) as u32;
/// Channel capacity between a local shard leader and the relay, in frames.
const LOCAL_FRAMES_MAX: usize = 16;

/// Specifies what to deliver to a subscriber.
#[derive(Clone, Debug)]
pub struct DeliverySpec {
    /// The subscriber's identity.
    pub caller: Caller,
    /// The topic.
    pub topic: TopicId,
    /// The partitions, each with an observer's start offset. Groups ignore the offsets.
    pub partitions: BTreeMap<u32, u64>,
    /// The consumer group, or `None` for an observer.
    pub group: Option<GroupId>,
    /// A random consumer ID.
    pub consumer: u64,
    /// Initial credit per shard, in events for a group and in bytes for an observer.
    pub credit: u64,
    /// For a group, the initial byte allowance per shard, as counted by [`allowance_cost`].
    pub allowance_bytes: u64,
    /// An observer's filter expression, or empty.
    pub filter: String,
    /// For an observer, the offset in each partition from which it may switch to a shared feed. `None` disables sharing.
    pub live_from: Option<BTreeMap<u32, u64>>,
    /// Whether this subscriber is itself a shared feed.
    pub shared: bool,
    /// The observer's name, or empty.
    pub name: String,
    /// For a watch, see `weft.v1.Watch`. Otherwise empty.
    pub deletions_from: BTreeMap<u32, u64>,
}

/// The options of a group's consumer.
#[derive(Clone, Debug, Default)]
pub struct ConsumerOptions {
    /// If set, the streams claim the consumer's deliveries from each new leader, and repeat its unconfirmed acks and nacks. Requires
    /// feature level 6.
    pub holder: Option<DeliveryHolder>,
    /// The holder's deliveries from earlier streams.
    pub claims: Vec<OffsetRange>,
    /// The name of the handler that the consumer pushes to. Such a consumer does not isolate suspects.
    pub handler: Option<String>,
}

/// The open delivery streams of one subscriber. Dropping the value aborts them.
pub struct DeliveryStreams {
    // Must be dropped before `legs`: an aborted leg must not first see its request channel close, which means a
    // graceful leave.
    _stop: DropGuard,
    stop: CancellationToken,
    legs: Vec<LegHandle>,
    /// Maps each partition to its index in `legs`.
    shards: BTreeMap<u32, usize>,
    /// The budget for queued requests, in ranges.
    ranges: Arc<Semaphore>,
    pub(super) frames: mpsc::Receiver<(usize, deliver_response::Frame)>,
    /// For legs that are added later. It is weak, so that `frames` ends with the last leg.
    frames_in: mpsc::WeakSender<(usize, deliver_response::Frame)>,
    options: ConsumerOptions,
}

struct LegHandle {
    shard: ShardId,
    /// `None` once the subscriber is leaving. The queue is bounded by `DeliveryStreams::ranges`.
    requests: Option<mpsc::UnboundedSender<Request>>,
    grants: Arc<Mutex<Grants>>,
    progress: Arc<Mutex<Progress>>,
}

type Requests = mpsc::UnboundedReceiver<Request>;

/// A request for a shard leader.
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation per ack")]
enum Request {
    /// New credit or allowance is waiting in `Grants`.
    Granted,
    /// An ack, nack or extend, with its share of the request budget.
    Frame { frame: deliver_request::Frame, permit: OwnedSemaphorePermit },
}

/// Credit and byte allowance not yet sent to the leader. Grants accumulate here, so that they need no queue memory.
#[derive(Default)]
struct Grants {
    credit: u64,
    allowance_bytes: u64,
}

impl Forwarder {
    /// Opens delivery streams to the leaders of all partitions in `spec`, waiting for leaders that are unknown or lost.
    ///
    /// Frames of one partition arrive in order. `gone` is passed on only if the next events no longer exist.
    pub fn deliver(&self, spec: &DeliverySpec) -> DeliveryStreams {
        self.consume(spec, ConsumerOptions::default())
    }

    /// Like [`Forwarder::deliver`], for a consumer with options.
    pub fn consume(&self, spec: &DeliverySpec, options: ConsumerOptions) -> DeliveryStreams {
        let stop = CancellationToken::new();
        let (frames_in, frames) = mpsc::channel(FRAMES_WAITING_MAX);
        let mut streams = DeliveryStreams {
            _stop: stop.clone().drop_guard(),
            stop,
            legs: Vec::new(),
            shards: BTreeMap::new(),
            ranges: Arc::new(Semaphore::new(SUBSCRIPTION_RANGES_MAX)),
            frames,
            frames_in: frames_in.downgrade(),
            options,
        };
        self.deliver_more(&mut streams, spec);
        streams.options.claims = Vec::new();
        streams
    }

    /// Extends `streams` to those partitions of `spec` that they do not have yet.
    ///
    /// A leader delivers all of a group's partitions on one stream, so a consumer gets a new stream only for a new shard.
    pub(crate) fn deliver_more(&self, streams: &mut DeliveryStreams, spec: &DeliverySpec) {
        let Some(frames_in) = streams.frames_in.upgrade() else { return };
        let view = self.view();
        let mut shards = BTreeMap::<ShardId, BTreeMap<u32, u64>>::new();
        for (index, offset) in spec.partitions.iter().filter(|(index, _)| !streams.shards.contains_key(*index)) {
            let partition = PartitionId { topic: spec.topic, index: *index };
            // Topics exist only in a bootstrapped cluster, so the shard is known.
            if let Some(shard) = view.shard_of(partition) {
                shards.entry(shard).or_default().insert(*index, *offset);
            }
        }
        for (shard, partitions) in shards {
            if let Some(leg) = spec.group.and_then(|_| streams.legs.iter().position(|leg| leg.shard == shard)) {
                partitions.into_keys().for_each(|partition| streams.attach(partition, leg));
                continue;
            }
            let index = streams.legs.len();
            let (requests, requests_out) = mpsc::unbounded_channel();
            let grants = Arc::<Mutex<Grants>>::default();
            streams.shards.extend(partitions.keys().map(|partition| (*partition, index)));
            let allowance_bytes = i64::try_from(spec.allowance_bytes).unwrap_or(i64::MAX);
            let mut ledger = streams.options.holder.map(|_| Box::<Ledger>::default());
            if let Some(ledger) = &mut ledger {
                let claims = streams.options.claims.iter().filter(|range| partitions.contains_key(&range.partition));
                claims.for_each(|range| ledger.adopt(range, Instant::now()));
            }
            let progress = Progress {
                next: partitions,
                credit: spec.credit,
                allowance_bytes,
                acks: BTreeSet::new(),
                farewell: None,
                ledger,
            };
            let progress = Arc::new(Mutex::new(progress));
            let requests = Some(requests);
            streams.legs.push(LegHandle { shard, requests, grants: grants.clone(), progress: progress.clone() });
            let leg = Leg {
                forward: self.clone(),
                view: self.inner.view.clone(),
                index,
                spec: spec.clone(),
                holder: streams.options.holder,
                handler: streams.options.handler.clone(),
                frames: frames_in.clone(),
                grants,
                progress,
            };
            let stop = streams.stop.clone();
            self.inner.tasks.spawn("deliver leg", async move {
                stop.run_until_cancelled(leg.run(requests_out)).await;
            });
        }
    }
}

impl DeliveryStreams {
    /// Records that a consumer receives an added partition from one of its shards.
    pub(crate) fn attach(&mut self, partition: u32, shard: usize) {
        self.shards.insert(partition, shard);
        self.legs[shard].progress.lock().next.insert(partition, 0);
    }

    /// Returns the number of shards involved.
    pub fn shards(&self) -> usize {
        self.legs.len()
    }

    /// Returns the index of the shard that holds a partition.
    pub fn shard_of(&self, partition: u32) -> Option<usize> {
        self.shards.get(&partition).copied()
    }

    /// Sends an ack, nack or extend with the given number of ranges to a shard leader. Returns false if too much is queued, or after
    /// `leave`.
    pub fn request(&self, shard: usize, frame: deliver_request::Frame, ranges: usize) -> bool {
        let cost = u32::try_from(ranges + REQUEST_RANGES).unwrap_or(u32::MAX);
        let Some(requests) = &self.legs[shard].requests else { return false };
        let Ok(permit) = self.ranges.clone().try_acquire_many_owned(cost) else { return false };
        requests.send(Request::Frame { frame, permit }).is_ok()
    }

    /// Whether `request` has capacity for the largest ack, nack or extend that a client can send next.
    pub fn has_request_capacity(&self) -> bool {
        self.ranges.available_permits() >= FRAME_RANGES_MAX as usize
    }

    /// Resolves when `has_request_capacity` is true.
    pub fn request_capacity(&self) -> impl Future<Output = ()> + use<> {
        let ranges = self.ranges.clone();
        async move { drop(ranges.acquire_many(FRAME_RANGES_MAX).await) }
    }

    /// Grants a shard more credit, in events for a group and in bytes for an observer.
    pub fn grant(&self, shard: usize, credit: u64) {
        self.add(shard, |grants| grants.credit = grants.credit.saturating_add(credit));
    }

    /// Lets a shard send more bytes of a group's events.
    pub fn grant_bytes(&self, shard: usize, bytes: u64) {
        self.add(shard, |grants| grants.allowance_bytes = grants.allowance_bytes.saturating_add(bytes));
    }

    fn add(&self, shard: usize, add: impl FnOnce(&mut Grants)) {
        let leg = &self.legs[shard];
        let mut grants = leg.grants.lock();
        let was_empty = grants.is_empty();
        add(&mut grants);
        if let Some(requests) = leg.requests.as_ref().filter(|_| was_empty && !grants.is_empty()) {
            // The send fails only if the leg has ended, and then it needs no grant.
            let _ = requests.send(Request::Granted);
        }
    }

    /// Leaves the group gracefully, so that in-flight events go to other consumers. Earlier requests complete before the frames end.
    pub fn leave(&mut self) {
        self.legs.iter_mut().for_each(|leg| drop(leg.requests.take()));
    }

    /// Like `leave`, with the `leave` or `depart` frame that decides what becomes of the deliveries in flight.
    pub fn leave_with(&mut self, farewell: &deliver_request::Frame) {
        self.legs.iter().for_each(|leg| leg.progress.lock().farewell = Some(Box::new(farewell.clone())));
        self.leave();
    }

    /// Returns the next frame and its shard, or `None` after leaving or at shutdown. Cancel-safe.
    pub async fn next(&mut self) -> Option<(usize, deliver_response::Frame)> {
        self.frames.recv().await
    }

    /// Returns a buffered frame without waiting.
    pub fn ready(&mut self) -> Option<(usize, deliver_response::Frame)> {
        self.frames.try_recv().ok()
    }

    /// Returns an observer's next offset in each partition, after all frames received so far. That includes the frames
    /// still buffered, which `ready` returns.
    pub(crate) fn next_offsets(&self) -> BTreeMap<u32, u64> {
        self.legs.iter().flat_map(|leg| leg.progress.lock().next.clone()).collect()
    }
}

impl Grants {
    fn is_empty(&self) -> bool {
        (self.credit, self.allowance_bytes) == (0, 0)
    }
}

/// The state of a leg that survives a leader change.
struct Progress {
    /// Observers: the next offset of each partition.
    next: BTreeMap<u32, u64>,
    /// The leader's remaining credit.
    credit: u64,
    /// For a group, the leader's remaining byte allowance. The last event can take it below 0.
    allowance_bytes: i64,
    /// The request IDs of unconfirmed acks.
    acks: BTreeSet<u64>,
    /// The frame that follows the last request. Defaults to a graceful leave.
    farewell: Option<Box<deliver_request::Frame>>,
    /// Set for a consumer that claims its deliveries.
    ledger: Option<Box<Ledger>>,
}

impl Progress {
    /// Shows a leader's frame to the ledger. Returns it unless the subscriber must not get it.
    fn update_ledger(&mut self, frame: deliver_response::Frame) -> Option<deliver_response::Frame> {
        let Some(ledger) = &mut self.ledger else { return Some(frame) };
        match frame {
            deliver_response::Frame::Ack(answer) => {
                return ledger.record_answer(answer).map(deliver_response::Frame::Ack);
            }
            deliver_response::Frame::Deliveries(ref frame) => {
                ledger.record_deliveries(&frame.deliveries, Instant::now())
            }
            deliver_response::Frame::Epoch(ref frame) => ledger.record_epoch(frame, Instant::now()),
            _ => {}
        }
        Some(frame)
    }
}

/// A subscriber's stream to the leader of one shard, reopened when the leader changes.
struct Leg {
    forward: Forwarder,
    view: watch::Receiver<Arc<ClusterView>>,
    index: usize,
    spec: DeliverySpec,
    holder: Option<DeliveryHolder>,
    handler: Option<String>,
    frames: mpsc::Sender<(usize, deliver_response::Frame)>,
    grants: Arc<Mutex<Grants>>,
    progress: Arc<Mutex<Progress>>,
}

impl Leg {
    async fn run(mut self, mut requests: Requests) {
        let mut pauses = 0u32;
        let mut hint = None;
        let mut follower_from = Instant::now();
        // A closed and drained request channel means that the subscriber has left.
        while !(requests.is_closed() && requests.is_empty()) || self.must_return() {
            if let Some(feed) = self.shared_feed() {
                if !self.follow(&feed, &mut requests).await {
                    return;
                }
                // The observer fell behind, so it must catch up on its own stream first. A shared feed that started at
                // its position would reread the whole backlog for each part that the observer consumes.
                self.spec.live_from = Some(feed.ends());
                continue;
            }
            if Instant::now() >= follower_from
                && let Some((leader, follower)) = self.near_route()
            {
                // Boxed, so that consumers of groups do not pay for its size.
                follower_from = Box::pin(self.run_at_follower(leader, follower, &mut requests)).await;
                hint = None;
                continue;
            }
            let node = hint.take().or_else(|| self.owner());
            if let Some(node) = node {
                let began = Instant::now();
                let gone = tokio::select! {
                    biased;
                    () = self.until_near_route(follower_from), if self.may_use_follower() => continue,
                    gone = self.run_stream(node, self.open(), &mut requests) => gone,
                };
                if let Some(ledger) = &mut self.lock().ledger {
                    ledger.has_left &= gone.is_none();
                }
                hint = self.handle_end(node, gone).await;
                if self.may_share() {
                    continue;
                }
                if began.elapsed() > BACKOFF.max {
                    pauses = 0;
                }
            }
            if !self.fail_acks().await {
                return;
            }
            let pause = BACKOFF.pause(pauses, self.forward.jitter());
            if !self.wait(pause, node, &mut requests).await {
                return;
            }
            pauses = pauses.saturating_add(1);
        }
    }

    /// Whether a consumer that has left still has acks to commit, or deliveries to give back.
    fn must_return(&self) -> bool {
        self.lock().ledger.as_ref().is_some_and(|ledger| ledger.must_return(Instant::now()))
    }

    fn ack_deadline(&self) -> Duration {
        let view = self.view.borrow();
        let group = self.spec.group.and_then(|group| view.registry.group_by_id(group));
        group.and_then(|group| group.settings.as_ref()).map_or_else(Config::default, Config::of).ack_deadline
    }

    fn owner(&self) -> Option<NodeId> {
        let index = *self.lock().next.keys().next()?;
        let partition = PartitionId { topic: self.spec.topic, index };
        self.view.borrow().owner_of(partition).map(|owner| owner.node)
    }

    /// Opens a stream to `node` and relays it until it ends. Returns the error in the final frame, if any.
    async fn run_stream(&self, node: NodeId, open: DeliverOpen, requests: &mut Requests) -> Option<Error> {
        self.forward.inner.metrics.deliver_opens.inc();
        if node == self.forward.view().me {
            let (to_owner, from_here) = mpsc::channel(LOCAL_FRAMES_MAX);
            let (to_here, mut from_owner) = mpsc::channel(LOCAL_FRAMES_MAX);
            tokio::select! {
                biased;
                gone = self.relay_local(&mut from_owner) => gone,
                () = async {
                    self.forward.inner.shards.deliver(node, &self.spec.caller, open, from_here, to_here).await;
                    // Let the relay drain the leader's last frames.
                    std::future::pending().await
                } => None,
                () = self.request_local(requests, to_owner) => None,
            }
        } else {
            let LinkStream { mut send, mut receive } = self.open_at(node, open).await?;
            let relay = async {
                while let Ok(Some(frame)) = receive.next().await {
                    let response = DeliverResponse::decode(frame).unwrap_or_default();
                    if let ControlFlow::Break(gone) = self.relay(response).await {
                        return gone;
                    }
                }
                None
            };
            let request = async {
                loop {
                    let (frames, last) = self.request(requests).await;
                    let encode = |frame| Bytes::from(DeliverRequest { frame: Some(frame) }.encode_to_vec());
                    for frame in frames {
                        if send.send(vec![encode(frame)]).await.is_err() {
                            return;
                        }
                    }
                    if last {
                        // Wait for the leader to close the stream.
                        std::future::pending::<()>().await;
                    }
                }
            };
            tokio::select! {
                biased;
                gone = relay => gone,
                () = request => Some(rejections::elsewhere(None)),
                () = self.lost(node) => Some(rejections::elsewhere(None)),
            }
        }
    }

    async fn open_at(&self, node: NodeId, open: DeliverOpen) -> Option<LinkStream> {
        let mut stream = self.forward.inner.links.open(node, Lane::Deliver).await.ok()?;
        let open = DeliverOpen { caller: self.spec.caller.to_wire(), ..open };
        let open = DeliverRequest { frame: Some(deliver_request::Frame::Open(open)) }.encode_to_vec();
        stream.send.send(vec![open.into()]).await.ok()?;
        Some(stream)
    }

    /// Passes a permanent error of the leader `node` to the subscriber. Returns the leader that `gone` redirects to, if any.
    async fn handle_end(&self, node: NodeId, gone: Option<Error>) -> Option<NodeId> {
        if let Some(error) =
            gone.as_ref().filter(|error| error.code() == ErrorCode::OffsetTrimmed || rejections::is_lost(error))
        {
            // No later leader has these events either, so report the error. The send fails only if the subscriber is
            // gone.
            let _ = self.frames.send((self.index, deliver_response::Frame::Gone(error.clone()))).await;
        }
        let owner = gone.map_or(0, |error: Error| error.owner);
        (owner != 0).then_some(NodeId(owner)).filter(|owner| *owner != node && self.forward.view().usable(*owner))
    }

    /// Resolves when `node` is declared dead or a newer leader is announced. Without this, a stream to a silent node
    /// could hang for a long time.
    async fn lost(&self, node: NodeId) {
        let announced = |view: &ClusterView| {
            let index = *self.lock().next.keys().next()?;
            let shard = view.shard_of(PartitionId { topic: self.spec.topic, index })?;
            view.owners.get(&shard).copied()
        };
        let mut view = self.view.clone();
        let began = announced(&view.borrow_and_update());
        let newer = |now: Owner| now.node != node && began.is_none_or(|began| now.epoch > began.epoch);
        if view.wait_for(|view| view.down(node) || announced(view).is_some_and(newer)).await.is_err() {
            // This node is stopping, and its tasks with it.
            std::future::pending::<()>().await;
        }
    }

    async fn relay_local(&self, from_owner: &mut mpsc::Receiver<DeliverResponse>) -> Option<Error> {
        while let Some(response) = from_owner.recv().await {
            if let ControlFlow::Break(gone) = self.relay(response).await {
                return gone;
            }
        }
        None
    }

    /// Passes a leader's frame to the subscriber. Returns `Break` when the stream should end, with the leader's error,
    /// if any.
    async fn relay(&self, response: DeliverResponse) -> ControlFlow<Option<Error>> {
        let frame = match response.frame {
            Some(deliver_response::Frame::Gone(error)) => return ControlFlow::Break(Some(error)),
            Some(deliver_response::Frame::Packed(frame)) => {
                let packed = buffered::counted(frame.packed, &self.forward.inner.metrics.observer_bytes);
                deliver_response::Frame::Packed(PackedFrame { packed, ..frame })
            }
            Some(frame) => frame,
            None => return ControlFlow::Break(None),
        };
        if !self.pass(frame).await || self.may_share() {
            return ControlFlow::Break(None);
        }
        ControlFlow::Continue(())
    }

    async fn request_local(&self, requests: &mut Requests, to_owner: mpsc::Sender<DeliverRequest>) {
        loop {
            let (frames, last) = self.request(requests).await;
            for frame in frames {
                if to_owner.send(DeliverRequest { frame: Some(frame) }).await.is_err() {
                    return;
                }
            }
            if last {
                // Wait for the leader to close the stream.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits for the next frames to send to the leader. The flag is true for the final frame, which is a leave.
    async fn request(&self, requests: &mut Requests) -> (Vec<deliver_request::Frame>, bool) {
        let replay = self.lock().ledger.as_mut().map(|ledger| ledger.take_replay()).unwrap_or_default();
        if !replay.is_empty() {
            return (replay, false);
        }
        match requests.recv().await {
            Some(Request::Granted) => (self.granted(), false),
            Some(Request::Frame { mut frame, .. }) => {
                self.record_request(&mut frame, None);
                (vec![frame], false)
            }
            None => {
                let mut progress = self.lock();
                if let Some(ledger) = &mut progress.ledger {
                    ledger.has_left = true;
                }
                (vec![progress.farewell.as_deref().cloned().unwrap_or(deliver_request::Frame::Leave(true))], true)
            }
        }
    }

    /// `permit` is set if the request must wait for the next stream.
    fn record_request(&self, frame: &mut deliver_request::Frame, permit: Option<OwnedSemaphorePermit>) {
        let mut progress = self.lock();
        if let Some((request_id, _)) = awaited_ack(frame) {
            progress.acks.insert(request_id);
        }
        if let Some(ledger) = &mut progress.ledger {
            ledger.record_request(frame, permit, Instant::now());
        }
    }

    /// Moves the pending grants into `progress`, and returns the frames that announce them.
    fn granted(&self) -> Vec<deliver_request::Frame> {
        let Grants { credit, allowance_bytes: bytes } = std::mem::take(&mut *self.grants.lock());
        let mut progress = self.lock();
        progress.credit = progress.credit.saturating_add(credit);
        progress.allowance_bytes = progress.allowance_bytes.saturating_add(i64::try_from(bytes).unwrap_or(i64::MAX));
        let credit = (credit > 0).then_some(deliver_request::Frame::Credit(credit));
        credit.into_iter().chain((bytes > 0).then_some(deliver_request::Frame::Room(bytes))).collect()
    }

    fn open(&self) -> DeliverOpen {
        let ack_deadline = self.ack_deadline();
        let mut progress = self.lock();
        let mut claims = Vec::new();
        if let Some(ledger) = &mut progress.ledger {
            ledger.sweep(ack_deadline, Instant::now());
            claims = ledger.open();
        }
        let remote = self.spec.caller.remote.map(|remote| remote.to_string());
        DeliverOpen {
            holder: self.holder,
            claims,
            topic: self.spec.topic.0,
            partitions: progress.next.keys().copied().collect(),
            group: self.spec.group.map_or(0, |group| group.0),
            consumer: self.spec.consumer,
            credit: progress.credit,
            offsets: if self.spec.group.is_none() { progress.next.values().copied().collect() } else { Vec::new() },
            caller: None,
            isolates_suspects: self.spec.group.is_some() && self.handler.is_none(),
            room: self.spec.group.map(|_| progress.allowance_bytes),
            address: self.handler.clone().or(remote).unwrap_or_default(),
            filter: self.spec.filter.clone(),
            shared: self.spec.shared,
            deletions_from: self.spec.deletions_from.clone(),
            name: self.spec.name.clone(),
            is_registration: false,
            applied_index_min: None,
        }
    }

    /// Waits for queue capacity, then passes a frame to the subscriber and records the progress. Returns false if the
    /// subscriber is gone.
    ///
    /// The two steps are atomic. The future can be dropped while it waits, and a frame that was recorded but not passed
    /// on would be skipped permanently.
    async fn pass(&self, frame: deliver_response::Frame) -> bool {
        let Ok(permit) = self.frames.reserve().await else { return false };
        self.sweep_ledger();
        let mut progress = self.lock();
        let Some(frame) = progress.update_ledger(frame) else { return true };
        match &frame {
            deliver_response::Frame::Deliveries(frame) => {
                // A leader delivers all of the group's partitions. The next one must announce its epoch for each.
                for delivery in &frame.deliveries {
                    progress.next.entry(delivery.partition).or_default();
                }
                progress.credit = progress.credit.saturating_sub(frame.deliveries.len() as u64);
                progress.allowance_bytes =
                    progress.allowance_bytes.saturating_sub_unsigned(allowance_cost(&frame.deliveries));
            }
            deliver_response::Frame::Packed(frame) => {
                progress.credit = progress.credit.saturating_sub(frame.packed.len() as u64);
                progress.next.insert(frame.partition, end_of(frame));
            }
            deliver_response::Frame::Ack(answer) => drop(progress.acks.remove(&answer.request_id)),
            _ => {}
        }
        // Send under the lock, so that a reader of the progress also finds the frame.
        permit.send((self.index, frame));
        true
    }

    fn sweep_ledger(&self) {
        if self.holder.is_some() && self.lock().ledger.as_ref().is_some_and(|ledger| ledger.is_sweep_due()) {
            let ack_deadline = self.ack_deadline();
            self.lock().ledger.iter_mut().for_each(|ledger| ledger.sweep(ack_deadline, Instant::now()));
        }
    }

    /// Fails the acks that were unconfirmed when the stream ended, unless they wait for the next. Returns false if the subscriber is gone.
    async fn fail_acks(&self) -> bool {
        if let Some(ledger) = &mut self.lock().ledger {
            let now = Instant::now();
            ledger.record_disconnection(now);
            if ledger.awaits_leader(now) {
                return true;
            }
            ledger.forget_acks();
        }
        let acks = std::mem::take(&mut self.lock().acks);
        for request_id in acks {
            let error = weft_cluster_base::errors::error(
                weft_proto::v1::ErrorCode::OutcomeUnknown,
                "the shard leader changed or the group's dispatch restarted before the ack was confirmed; the events may be redelivered",
            );
            if !self.reject_ack(request_id, error).await {
                return false;
            }
        }
        true
    }

    async fn reject_ack(&self, request_id: u64, error: Error) -> bool {
        let refused = vec![AckRefusal { range: None, error: Some(error) }];
        let frame = deliver_response::Frame::Ack(AckAnswer { request_id, refused });
        self.frames.send((self.index, frame)).await.is_ok()
    }

    /// Waits for `pause`, or until the view shows a leader other than `tried`. Returns false if the subscriber is gone
    /// or the node is shutting down.
    async fn wait(&mut self, pause: Duration, tried: Option<NodeId>, requests: &mut Requests) -> bool {
        self.forward.inner.metrics.deliver_waiting.inc();
        let mut sleep = std::pin::pin!(tokio::time::sleep(pause));
        let is_returning = requests.is_closed() && requests.is_empty() && self.must_return();
        let is_open = loop {
            tokio::select! {
                biased;
                () = &mut sleep => break true,
                changed = self.view.changed() => {
                    if changed.is_err() {
                        break false;
                    }
                    if self.owner().is_some_and(|owner| Some(owner) != tried) {
                        break true;
                    }
                }
                request = requests.recv(), if !is_returning => match request {
                    None => break self.must_return(),
                    Some(request) => {
                        if !self.handle_without_leader(request).await {
                            break false;
                        }
                    }
                }
            }
        };
        self.forward.inner.metrics.deliver_waiting.dec();
        is_open
    }

    /// Handles a request while there is no stream. Grants, and a holder's requests for a short time, wait for the next one. Otherwise acks
    /// are rejected and the rest is dropped.
    async fn handle_without_leader(&self, request: Request) -> bool {
        let awaits_leader = self.lock().ledger.as_ref().is_some_and(|ledger| ledger.awaits_leader(Instant::now()));
        match request {
            Request::Frame { mut frame, permit } if awaits_leader => {
                self.record_request(&mut frame, Some(permit));
                true
            }
            Request::Frame { frame, .. } => {
                let Some((request_id, index)) = awaited_ack(&frame) else { return true };
                self.reject_ack(request_id, rejections::no_owner(PartitionId { topic: self.spec.topic, index })).await
            }
            Request::Granted => {
                self.granted();
                true
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }
}

/// Returns the request ID and the first partition of an ack that expects a response.
fn awaited_ack(frame: &deliver_request::Frame) -> Option<(u64, u32)> {
    let (request_id, first) = match frame {
        deliver_request::Frame::Ack(ack) | deliver_request::Frame::Claim(ack) => (ack.request_id, ack.ranges.first()),
        deliver_request::Frame::AckPublish(all) => {
            (all.request_id, all.acks.first().and_then(|ack| ack.ranges.first()))
        }
        _ => return None,
    };
    (request_id != 0).then(|| (request_id, first.map_or(0, |range| range.partition)))
}

/// Returns the offset at which an observer continues after a frame. An empty frame means that no earlier event matches.
pub fn end_of(frame: &PackedFrame) -> u64 {
    Header::read(&frame.packed).map_or(frame.from_offset, |header| header.end_offset())
}

/// Returns the bytes that deliveries count against their consumer's allowance.
pub fn allowance_cost(deliveries: &[Delivery]) -> u64 {
    let cost = |delivery: &Delivery| weft_shard::delivery_cost(u32::try_from(delivery.event.len()).unwrap_or(u32::MAX));
    deliveries.iter().map(|delivery| u64::from(cost(delivery))).sum()
}
