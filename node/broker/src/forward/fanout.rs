//! Feeds shared by this node's observers, so that a shard leader sends each batch to the node only once.
//!
//! An observer uses its own stream until it catches up with the shared feed, and again if it falls out of the feed's
//! buffer. A slow observer therefore never delays the others.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_batch::Header;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::{FeedMember, GroupMember, ObserverStat, deliver_response};
use weft_telemetry::GaugeGuard;

use super::ring::{Ring, RingLookup};
use super::{DeliverySpec, Forwarder};

/// Total buffer size of all shared feeds. Each feed gets an equal share, clamped to the two limits below.
const HELD_BYTES_MAX: usize = 128 << 20;
const FEED_BYTES_MIN: usize = 256 << 10;
const FEED_BYTES_MAX: usize = 8 << 20;
/// The credit that a feed grants its shard leader, in bytes.
const CREDIT: u64 = 1 << 20;

/// Identifies a feed: a topic, and partitions of it that are on one shard.
type Key = (TopicId, Vec<u32>);

/// The shared feeds of this node.
#[derive(Default)]
pub(super) struct SharedFeeds {
    running: Mutex<BTreeMap<Key, Weak<SharedFeed>>>,
    /// Each task that fills a feed holds a clone, so the reference count gives the number of feeds.
    feeding: Arc<()>,
}

/// A shared feed. It stops when its last observer drops it.
pub(super) struct SharedFeed {
    topic: TopicId,
    ring: Mutex<Ring>,
    grown: watch::Sender<()>,
    members: Mutex<BTreeMap<u64, Member>>,
    _stop: DropGuard,
}

struct Member {
    member: GroupMember,
    since_ms: i64,
    next: BTreeMap<u32, u64>,
}

impl Forwarder {
    /// Whether an observer at the offsets `next` can switch to a shared feed.
    pub(super) fn may_share(&self, topic: TopicId, next: &BTreeMap<u32, u64>) -> bool {
        let key = (topic, next.keys().copied().collect::<Vec<u32>>());
        let shared = self.inner.shared_feeds.running.lock().get(&key).and_then(Weak::upgrade);
        shared.is_none_or(|shared| shared.ring.lock().covers(next))
    }

    /// Returns the shared feed of these partitions if it covers the offsets `next`. If there is no feed, starts one at
    /// `next`.
    pub(super) fn shared_feed(&self, topic: TopicId, next: &BTreeMap<u32, u64>) -> Option<Arc<SharedFeed>> {
        let key = (topic, next.keys().copied().collect::<Vec<u32>>());
        let mut running = self.inner.shared_feeds.running.lock();
        if let Some(shared) = running.get(&key).and_then(Weak::upgrade) {
            return shared.ring.lock().covers(next).then(|| shared.clone());
        }
        let stop = CancellationToken::new();
        let shared = Arc::new(SharedFeed {
            topic,
            ring: Mutex::new(Ring::new(next, self.inner.metrics.shared_feed_bytes.clone())),
            grown: watch::Sender::new(()),
            members: Mutex::default(),
            _stop: stop.clone().drop_guard(),
        });
        running.retain(|_, shared| shared.strong_count() > 0);
        running.insert(key, Arc::downgrade(&shared));
        let spec = DeliverySpec {
            caller: Caller::node(&self.inner.links.me().name),
            topic,
            partitions: next.clone(),
            group: None,
            consumer: self.inner.host.random_id(),
            credit: CREDIT,
            allowance_bytes: 0,
            filter: String::new(),
            live_from: None,
            shared: true,
            deletions_from: Default::default(),
            key_hash: None,
            name: String::new(),
        };
        let feeding = feed(self.clone(), spec, Arc::downgrade(&shared));
        self.inner.tasks.spawn("shared feed", async move {
            stop.run_until_cancelled(feeding).await;
        });
        Some(shared)
    }

    /// Returns the observers that read a topic through this node's shared feeds, or from a follower.
    pub fn feed_members(&self, topic: TopicId) -> Vec<FeedMember> {
        let feeds: Vec<Arc<SharedFeed>> =
            self.inner.shared_feeds.running.lock().values().filter_map(Weak::upgrade).collect();
        let mut all = self.inner.follower_observers.of(topic);
        for shared in feeds.into_iter().filter(|shared| shared.topic == topic) {
            for Member { member, since_ms, next } in shared.members.lock().values() {
                all.extend(next.iter().map(|(partition, next)| {
                    let stat = ObserverStat {
                        member: Some(member.clone()),
                        next: *next,
                        since_ms: *since_ms,
                        ..ObserverStat::default()
                    };
                    FeedMember { partition: *partition, observer: Some(stat) }
                }));
            }
        }
        all
    }
}

/// Fills a feed until its last observer leaves.
async fn feed(forward: Forwarder, spec: DeliverySpec, shared: Weak<SharedFeed>) {
    let feeding = forward.inner.shared_feeds.feeding.clone();
    let _counted = GaugeGuard::new(&forward.inner.metrics.shared_feeds);
    let mut deliveries = forward.deliver(&spec);
    while let Some((shard, frame)) = deliveries.next().await {
        let Some(shared) = shared.upgrade() else { return };
        if let deliver_response::Frame::Packed(frame) = frame
            && let Ok(header) = Header::read(&frame.packed)
        {
            deliveries.grant(shard, frame.packed.len() as u64);
            let feeds = Arc::strong_count(&feeding) - 1;
            let bytes_max = (HELD_BYTES_MAX / feeds).clamp(FEED_BYTES_MIN, FEED_BYTES_MAX);
            let mut ring = shared.ring.lock();
            ring.begin_at(frame.partition, header.base_offset);
            ring.push(frame.partition, header.end_offset(), frame.packed, bytes_max);
            drop(ring);
            shared.grown.send_replace(());
        }
    }
}

impl SharedFeed {
    /// Returns a receiver that is notified when the feed grows.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.grown.subscribe()
    }

    /// Returns the feed's end offset in each partition.
    pub(super) fn ends(&self) -> BTreeMap<u32, u64> {
        self.ring.lock().ends()
    }

    /// Looks up the next batch for an observer at the offsets `next`. Partitions are tried round-robin, starting after
    /// `last`.
    pub(super) fn find(&self, next: &BTreeMap<u32, u64>, last: u32) -> Option<(u32, RingLookup)> {
        let ring = self.ring.lock();
        let turns = next.range((Bound::Excluded(last), Bound::Unbounded)).chain(next.range(..=last));
        let found = turns.map(|(partition, next)| (*partition, ring.find(*partition, *next)));
        found.into_iter().find(|(_, found)| *found != RingLookup::Pending)
    }

    /// Registers an observer for listings until the returned cursor is dropped.
    pub(super) fn register(
        self: &Arc<SharedFeed>,
        member: GroupMember,
        since_ms: i64,
        next: &BTreeMap<u32, u64>,
    ) -> FeedCursor {
        let id = member.consumer;
        self.members.lock().insert(id, Member { member, since_ms, next: next.clone() });
        FeedCursor { feed: self.clone(), id }
    }
}

/// An observer's registration and position in a shared feed.
pub(super) struct FeedCursor {
    feed: Arc<SharedFeed>,
    id: u64,
}

impl FeedCursor {
    /// Records the observer's next offset in `partition`.
    pub(super) fn advance(&self, partition: u32, next: u64) {
        if let Some(member) = self.feed.members.lock().get_mut(&self.id) {
            member.next.insert(partition, next);
        }
    }
}

impl Drop for FeedCursor {
    fn drop(&mut self) {
        self.feed.members.lock().remove(&self.id);
    }
}
