//! Feeds shared by this node's observers, so that a shard leader sends each batch to the node only once.
//!
//! An observer reads from the owner itself until it has come to where the shared feed is, and again when it falls out of what
//! the feed still holds: a slow one costs the others nothing.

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

use super::ring::{Found, Ring};
use super::{DeliverySpec, Forwarder};

/// Bytes that all shared feeds hold, each its share within bounds.
const HELD_BYTES_MAX: usize = 128 << 20;
const FEED_BYTES_MIN: usize = 256 << 10;
const FEED_BYTES_MAX: usize = 8 << 20;
/// Bytes that an owner may send ahead.
const CREDIT: u64 = 1 << 20;

/// What a feed is of: partitions of a topic that are on one shard.
type Key = (TopicId, Vec<u32>);

/// The shared feeds of this node.
#[derive(Default)]
pub(super) struct Fans {
    running: Mutex<BTreeMap<Key, Weak<Fan>>>,
    /// Each task that fills a feed holds a clone, so its references count them.
    feeding: Arc<()>,
}

/// One of them; it ends with its last observer.
pub(super) struct Fan {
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
    /// Whether an observer that is at `next` may go on with a shared feed.
    pub(super) fn may_share(&self, topic: TopicId, next: &BTreeMap<u32, u64>) -> bool {
        let key = (topic, next.keys().copied().collect::<Vec<u32>>());
        let fan = self.inner.fans.running.lock().get(&key).and_then(Weak::upgrade);
        fan.is_none_or(|fan| fan.ring.lock().covers(next))
    }

    /// The shared feed of these partitions, if an observer that is at `next` may go on with it. Without one, it begins there.
    pub(super) fn shared_feed(&self, topic: TopicId, next: &BTreeMap<u32, u64>) -> Option<Arc<Fan>> {
        let key = (topic, next.keys().copied().collect::<Vec<u32>>());
        let mut running = self.inner.fans.running.lock();
        if let Some(fan) = running.get(&key).and_then(Weak::upgrade) {
            return fan.ring.lock().covers(next).then(|| fan.clone());
        }
        let stop = CancellationToken::new();
        let fan = Arc::new(Fan {
            topic,
            ring: Mutex::new(Ring::new(next, self.inner.metrics.shared_feed_bytes.clone())),
            grown: watch::Sender::new(()),
            members: Mutex::default(),
            _stop: stop.clone().drop_guard(),
        });
        running.retain(|_, fan| fan.strong_count() > 0);
        running.insert(key, Arc::downgrade(&fan));
        let spec = DeliverySpec {
            caller: Caller::node(&self.inner.links.me().name),
            topic,
            partitions: next.clone(),
            group: None,
            consumer: self.inner.host.random_id(),
            credit: CREDIT,
            room: 0,
            filter: String::new(),
            live_from: None,
            shared: true,
            name: String::new(),
        };
        let feeding = feed(self.clone(), spec, Arc::downgrade(&fan));
        self.inner.tasks.spawn("shared feed", async move {
            stop.run_until_cancelled(feeding).await;
        });
        Some(fan)
    }

    /// Returns the observers that read a topic through this node's shared feeds.
    pub fn feed_members(&self, topic: TopicId) -> Vec<FeedMember> {
        let fans: Vec<Arc<Fan>> = self.inner.fans.running.lock().values().filter_map(Weak::upgrade).collect();
        let mut all = Vec::new();
        for fan in fans.into_iter().filter(|fan| fan.topic == topic) {
            for Member { member, since_ms, next } in fan.members.lock().values() {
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

/// Fills a feed until its last observer has gone.
async fn feed(forward: Forwarder, spec: DeliverySpec, fan: Weak<Fan>) {
    let feeding = forward.inner.fans.feeding.clone();
    let _counted = GaugeGuard::new(&forward.inner.metrics.shared_feeds);
    let mut deliveries = forward.deliver(&spec);
    while let Some((shard, frame)) = deliveries.next().await {
        let Some(fan) = fan.upgrade() else { return };
        if let deliver_response::Frame::Packed(frame) = frame
            && let Ok(header) = Header::read(&frame.packed)
        {
            deliveries.grant(shard, frame.packed.len() as u64);
            let feeds = Arc::strong_count(&feeding) - 1;
            let bytes_max = (HELD_BYTES_MAX / feeds).clamp(FEED_BYTES_MIN, FEED_BYTES_MAX);
            let mut ring = fan.ring.lock();
            ring.begin_at(frame.partition, header.base_offset);
            ring.push(frame.partition, header.end_offset(), frame.packed, bytes_max);
            drop(ring);
            fan.grown.send_replace(());
        }
    }
}

impl Fan {
    /// Changes when there is more.
    pub(super) fn news(&self) -> watch::Receiver<()> {
        self.grown.subscribe()
    }

    /// How far it has come.
    pub(super) fn ends(&self) -> BTreeMap<u32, u64> {
        self.ring.lock().ends()
    }

    /// The next batch for an observer that is at `next`: its partition, and the batch with its end. Partitions take turns, and
    /// `last` had the one before.
    pub(super) fn find(&self, next: &BTreeMap<u32, u64>, last: u32) -> Option<(u32, Found)> {
        let ring = self.ring.lock();
        let turns = next.range((Bound::Excluded(last), Bound::Unbounded)).chain(next.range(..=last));
        let found = turns.map(|(partition, next)| (*partition, ring.find(*partition, *next)));
        found.into_iter().find(|(_, found)| *found != Found::Nothing)
    }

    /// Lists an observer until the guard drops.
    pub(super) fn enter(self: &Arc<Fan>, member: GroupMember, since_ms: i64, next: &BTreeMap<u32, u64>) -> FeedCursor {
        let id = member.consumer;
        self.members.lock().insert(id, Member { member, since_ms, next: next.clone() });
        FeedCursor { fan: self.clone(), id }
    }
}

/// An observer's place at a shared feed.
pub(super) struct FeedCursor {
    fan: Arc<Fan>,
    id: u64,
}

impl FeedCursor {
    /// Notes how far the observer is.
    pub(super) fn moved(&self, partition: u32, next: u64) {
        if let Some(member) = self.fan.members.lock().get_mut(&self.id) {
            member.next.insert(partition, next);
        }
    }
}

impl Drop for FeedCursor {
    fn drop(&mut self) {
        self.fan.members.lock().remove(&self.id);
    }
}
