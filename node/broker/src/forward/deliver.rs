//! Delivery streams: one to the leader of each shard that holds partitions of a topic, reopened when the leader changes.

mod follow;
mod ledger;
mod leg;
mod near;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, PartitionId, ShardId, TopicId};
use weft_cluster_registry::registry::limits::PARTITIONS_MAX;
use weft_cluster_registry::view::ClusterView;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_api::checks::{ACK_RANGES_MAX, SUBSCRIPTION_RANGES_MAX};
use weft_batch::Header;
use weft_proto::internal::v1::{DeliveryHolder, deliver_request, deliver_response};
use weft_proto::v1::{Delivery, OffsetRange, PackedFrame};

use super::Forwarder;
use ledger::Ledger;
pub(super) use near::FollowerObservers;

/// Maximum number of frames queued for a subscriber, across all its shards.
const FRAMES_WAITING_MAX: usize = 64;
/// The fixed cost of a queued request, in ranges. Its actual ranges are added to this.
const REQUEST_RANGES: usize = 8;
/// The largest cost of one client frame, if each of its ranges goes to another shard.
const FRAME_RANGES_MAX: u32 = (ACK_RANGES_MAX + PARTITIONS_MAX as usize * REQUEST_RANGES) as u32;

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
    /// For a watch of one key, its hash. Leaders may omit the other keys.
    pub key_hash: Option<u64>,
}

/// The options of a group's consumer.
#[derive(Clone, Debug, Default)]
pub struct ConsumerOptions {
    /// If set, the streams claim the consumer's deliveries from each new leader, and repeat its unconfirmed acks and nacks.
    pub holder: Option<DeliveryHolder>,
    /// The holder's deliveries from earlier streams.
    pub claims: Vec<OffsetRange>,
    /// The name of the handler that the consumer pushes to. Such a consumer does not isolate suspects.
    pub handler: Option<String>,
    /// Whether the consumer's clients may settle their deliveries through any node.
    pub shares_tokens: bool,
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
                shares_tokens: streams.options.shares_tokens,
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
    shares_tokens: bool,
    frames: mpsc::Sender<(usize, deliver_response::Frame)>,
    grants: Arc<Mutex<Grants>>,
    progress: Arc<Mutex<Progress>>,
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
