//! Serves an observer from a follower in this node's zone.
//!
//! An idle stream to the leader, the registration, stays open meanwhile. It gives the position that the follower must reach first,
//! and keeps the observer in the leader's list, by which requests detect that they have no responder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep_until};
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::read_replica::near_follower;
use weft_link::LinkStream;
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::internal::v1::{DeliverOpen, DeliverResponse, FeedMember, ObserverStat};
use weft_telemetry::GaugeGuard;

use super::{Leg, Progress, Requests};

/// How long an observer reads from the leader after a follower has failed it. It exceeds the time that a follower's disk may take.
const FOLLOWER_PAUSE: Duration = Duration::from_secs(5);
/// The same after the leader or the choice of the follower has changed.
const REROUTE_PAUSE: Duration = Duration::from_millis(500);

/// This node's observers that have their own stream to a follower, by a random ID.
#[derive(Default)]
pub(in crate::forward) struct FollowerObservers(Mutex<BTreeMap<(TopicId, u64), FollowerObserver>>);

struct FollowerObserver {
    stat: ObserverStat,
    progress: Arc<Mutex<Progress>>,
}

/// Removes an entry of [`FollowerObservers`] on drop.
struct ListingGuard<'a> {
    observers: &'a FollowerObservers,
    key: (TopicId, u64),
}

impl Drop for ListingGuard<'_> {
    fn drop(&mut self) {
        self.observers.0.lock().remove(&self.key);
    }
}

impl FollowerObservers {
    pub(in crate::forward) fn of(&self, topic: TopicId) -> Vec<FeedMember> {
        let mut members = Vec::new();
        for (_, FollowerObserver { stat, progress }) in self.0.lock().range((topic, 0)..=(topic, u64::MAX)) {
            for (&partition, &next) in &progress.lock().next {
                members.push(FeedMember { partition, observer: Some(ObserverStat { next, ..stat.clone() }) });
            }
        }
        members
    }
}

impl Leg {
    /// Groups are dispatched by the leader, and a watch depends on the progress of the leader's compaction.
    pub(super) fn may_use_follower(&self) -> bool {
        self.spec.group.is_none() && self.spec.deletions_from.is_empty()
    }

    /// Returns the leader and the follower to read from, if the follower is nearer.
    pub(super) fn near_route(&self) -> Option<(NodeId, NodeId)> {
        let index = *self.lock().next.keys().next().filter(|_| self.may_use_follower())?;
        let view = self.forward.view();
        let shard = view.shard_of(PartitionId { topic: self.spec.topic, index })?;
        Some((view.owner_of_shard(shard)?.node, near_follower(&view, shard)?))
    }

    /// Resolves when there is a nearer follower, but not before `earliest`.
    pub(super) async fn until_near_route(&self, earliest: Instant) {
        sleep_until(earliest).await;
        self.until_route_differs(None).await;
    }

    async fn until_route_differs(&self, route: Option<(NodeId, NodeId)>) {
        let mut views = self.view.clone();
        while self.near_route() == route {
            if views.changed().await.is_err() {
                // This node is stopping, and its tasks with it.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Relays a follower's stream until it or the registration ends. Returns when a follower may be tried again.
    pub(super) async fn run_at_follower(&self, leader: NodeId, follower: NodeId, requests: &mut Requests) -> Instant {
        // The observers of a shared feed are listed by the feed.
        let _listed = (!self.spec.shared).then(|| self.list());
        let pause = tokio::select! {
            biased;
            () = self.until_route_differs(Some((leader, follower))) => None,
            pause = self.register_and_relay(leader, follower, requests) => pause,
        };
        Instant::now() + pause.unwrap_or(REROUTE_PAUSE)
    }

    /// Returns `None` if the registration fails or ends.
    async fn register_and_relay(&self, leader: NodeId, follower: NodeId, requests: &mut Requests) -> Option<Duration> {
        let registration = DeliverOpen { is_registration: true, shared: true, credit: 0, ..self.open() };
        let LinkStream { send: _send, mut receive } = self.open_at(leader, registration).await?;
        let response = DeliverResponse::decode(receive.next().await.ok()??).ok()?;
        let Frame::AppliedIndex(index) = response.frame? else { return None };

        let metrics = &self.forward.inner.metrics;
        let _counted = GaugeGuard::new(&metrics.follower_feeds);
        let open = DeliverOpen { applied_index_min: Some(index), ..self.open() };
        tokio::select! {
            biased;
            _ = receive.next() => return None,
            // A follower's error is never final. If events are deleted or lost, the leader reports that.
            _ = self.run_stream(follower, open, requests) => {}
        }
        if self.may_share() || requests.is_closed() && requests.is_empty() {
            return Some(Duration::ZERO);
        }
        metrics.follower_fallbacks.inc();
        Some(FOLLOWER_PAUSE)
    }

    fn list(&self) -> ListingGuard<'_> {
        let inner = &self.forward.inner;
        let key = (self.spec.topic, inner.host.random_id());
        let stat =
            ObserverStat { member: Some(self.member()), since_ms: inner.host.wall().0, ..ObserverStat::default() };
        inner.follower_observers.0.lock().insert(key, FollowerObserver { stat, progress: self.progress.clone() });
        ListingGuard { observers: &inner.follower_observers, key }
    }
}
