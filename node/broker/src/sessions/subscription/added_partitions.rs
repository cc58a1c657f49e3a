//! Extends an open subscription to the partitions that its topic gains.

use std::collections::BTreeSet;

use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::session::initial_credit;
use weft_proto::v1::Delivery;

use super::{DeliverySpec, Subscription};
use crate::forward::Forwarder;

/// The state with which a subscriber of a whole topic opens streams for added partitions.
pub(in crate::sessions) struct WholeTopic {
    /// The specification of the first streams, without partitions.
    spec: DeliverySpec,
    /// The partition count that the streams cover.
    partitions: u32,
    /// The initial credit of all first streams together.
    credit: u64,
}

impl WholeTopic {
    /// `spec` must list all partitions of the topic, and they are on `shards` shards.
    pub(in crate::sessions) fn new(spec: &DeliverySpec, shards: usize) -> WholeTopic {
        WholeTopic {
            spec: DeliverySpec { partitions: Default::default(), live_from: None, ..spec.clone() },
            partitions: spec.partitions.last_key_value().map_or(0, |(last, _)| last + 1),
            credit: spec.credit.saturating_mul(shards as u64),
        }
    }
}

impl Subscription {
    /// Starts to receive the partitions below `count` that are new, from their first event.
    pub(in crate::sessions) fn follow_partitions(&mut self, forward: &Forwarder, count: u32) {
        let Some(whole) = self.whole_topic.as_mut().filter(|whole| whole.partitions < count && !self.left) else {
            return;
        };
        let added = std::mem::replace(&mut whole.partitions, count)..count;
        let view = forward.view();
        let topic = whole.spec.topic;
        let shards: BTreeSet<_> = (0..count).filter_map(|index| view.shard_of(PartitionId { topic, index })).collect();
        let credit = initial_credit(shards.len(), whole.credit);
        let partitions = added.clone().map(|partition| (partition, 0)).collect();
        forward.deliver_more(&mut self.deliveries, &DeliverySpec { partitions, credit, ..whole.spec.clone() });

        let streams = self.deliveries.shards().max(self.freed.len());
        self.session.add_shards(streams, credit, super::now());
        self.freed.resize(streams, 0);
        for partition in added.clone() {
            self.epochs.entry(partition).or_insert(0);
        }
        if let Some(feed) = &mut self.feed {
            feed.add_partitions(added);
        }
    }

    /// A leader can deliver from an added partition before this node's registry has it. The acks must find their way back.
    pub(super) fn attach_unknown_partitions(&mut self, shard: usize, deliveries: &[Delivery]) {
        let known = self.whole_topic.as_ref().map_or(u32::MAX, |whole| whole.partitions);
        for delivery in deliveries.iter().filter(|delivery| delivery.partition >= known) {
            self.deliveries.attach(delivery.partition, shard);
            self.epochs.entry(delivery.partition).or_insert(0);
        }
    }
}
