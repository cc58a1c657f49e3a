//! Switches an observer that has caught up to a shared feed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use weft_batch::Batch;
use weft_cluster_base::filter::Filter;
use weft_proto::internal::v1::{GroupMember, deliver_response};
use weft_proto::v1::PackedFrame;

use super::{Leg, Request, Requests};
use crate::forward::fanout::SharedFeed;
use crate::forward::ring::RingLookup;

impl Leg {
    /// Returns the observer's next offsets if it may use shared feeds and has reached `live_from` in every partition.
    fn live(&self) -> Option<BTreeMap<u32, u64>> {
        let live_from = self.spec.live_from.as_ref()?;
        let next = self.lock().next.clone();
        next.iter().all(|(partition, next)| live_from.get(partition).is_some_and(|from| from <= next)).then_some(next)
    }

    /// Whether the subscriber can switch from its own stream to a shared feed.
    pub(super) fn may_share(&self) -> bool {
        self.live().is_some_and(|next| self.forward.may_share(self.spec.topic, &next))
    }

    pub(super) fn shared_feed(&self) -> Option<Arc<SharedFeed>> {
        self.live().and_then(|next| self.forward.shared_feed(self.spec.topic, &next))
    }

    /// Reads from a shared feed until the observer falls out of its buffer. Returns false if the subscriber has left.
    pub(super) async fn follow(&self, feed: &Arc<SharedFeed>, requests: &mut Requests) -> bool {
        // The session has already validated the filter.
        let filter = Filter::parse_any(&self.spec.filter).unwrap_or_default();
        let cursor = feed.register(self.member(), self.forward.inner.host.wall().0, &self.lock().next);
        let mut updates = feed.subscribe();
        let mut last = u32::MAX;
        loop {
            updates.mark_unchanged();
            loop {
                let found = {
                    let progress = self.lock();
                    if progress.credit > 0 { feed.find(&progress.next, last) } else { None }
                };
                match found {
                    Some((partition, RingLookup::Batch(packed, end))) => {
                        if !self.pass_filtered(partition, packed, end, filter.as_ref()).await {
                            return false;
                        }
                        cursor.advance(partition, end);
                        last = partition;
                    }
                    Some((_, RingLookup::Evicted)) => return true,
                    Some((_, RingLookup::Pending)) | None => break,
                }
            }
            tokio::select! {
                biased;
                request = requests.recv() => match request {
                    Some(Request::Granted) => drop(self.granted()),
                    // Observers do not ack.
                    Some(Request::Frame { .. }) => {}
                    None => return false,
                },
                changed = updates.changed() => if changed.is_err() { return true },
            }
        }
    }

    /// Applies the observer's filter to a shared batch and passes on the matches. Returns false if the subscriber is
    /// gone.
    async fn pass_filtered(&self, partition: u32, packed: Bytes, end: u64, filter: Option<&Filter>) -> bool {
        let places = filter.and_then(|filter| filter.pick(&Batch::parse(packed.clone()).ok()?).ok());
        if places.as_ref().is_some_and(Vec::is_empty) {
            self.lock().next.insert(partition, end);
            return true;
        }
        let from_offset = self.lock().next.get(&partition).copied().unwrap_or(0);
        let frame = PackedFrame { partition, from_offset, packed, places: places.unwrap_or_default() };
        self.pass(deliver_response::Frame::Packed(frame)).await
    }

    /// Describes the subscriber for observer listings.
    pub(super) fn member(&self) -> GroupMember {
        let caller = &self.spec.caller;
        let node = self.forward.inner.links.me().id.0;
        let address = caller.remote.map(|remote| remote.to_string()).unwrap_or_default();
        let principal = caller.principal.to_string();
        let name = self.spec.name.clone();
        GroupMember { consumer: self.spec.consumer, node, address, principal, name }
    }
}
