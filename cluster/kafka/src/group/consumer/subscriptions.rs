//! The topics that members subscribe to.
//!
//! The client's node looks them up, because only it can authorize the client, and because a regular expression must not delay a
//! Raft thread. Members with equal subscriptions share the result, so a new topic or partition causes one rebalance.
//! The coordinator looks up the topics of classic members itself, because their heartbeats do not name any.

use std::convert::Infallible;

use prost::Message;
use weft_proto::internal::v1::{KafkaConsumerHeartbeat, KafkaSubscription};

use super::{GroupTopics, JOIN_EPOCH};
use crate::group::active::ActiveGroup;
use crate::group::limits::{SUBSCRIBED_PARTITION_BYTES, SUBSCRIBED_TOPIC_BYTES};

pub(super) enum SubscriptionLookup {
    Found(FoundSubscription),
    /// The client's node must look up the topics of this subscription.
    Required(KafkaSubscription),
}

pub(super) struct FoundSubscription {
    pub(super) id: u32,
    /// Whether the member's topics or their partition counts change, or those of other members.
    pub(super) changes_topics: bool,
    /// The bytes that storing the subscription adds.
    pub(super) growth: usize,
    /// A new lookup: its registry index and its result.
    lookup: Option<(u64, KafkaSubscription)>,
}

impl ActiveGroup {
    /// Finds the subscription that a heartbeat asks for. `current` is the member's, unless the member is new.
    pub(super) fn look_up_subscription(
        &self,
        current: Option<u32>,
        heartbeat: &mut KafkaConsumerHeartbeat,
    ) -> SubscriptionLookup {
        let current = current.and_then(|id| self.subscription(id));
        let unchanged = current.filter(|_| heartbeat.member_epoch != JOIN_EPOCH);
        let names = heartbeat.names.take().map(|it| it.names).or_else(|| Some(unchanged?.names.clone()));
        let regex = heartbeat.regex.take().or_else(|| Some(unchanged?.regex.clone()));
        let wanted = KafkaSubscription {
            identity: std::mem::take(&mut heartbeat.identity),
            names: names.unwrap_or_default(),
            regex: regex.unwrap_or_default(),
            ..KafkaSubscription::default()
        };
        let resolved = heartbeat.resolved.take();
        let resolve = |wanted| resolved.filter(|resolved| selects_same(resolved, &wanted)).ok_or(wanted);
        self.find_subscription(current, wanted, heartbeat.registry_index, resolve)
            .map_or_else(SubscriptionLookup::Required, SubscriptionLookup::Found)
    }

    /// Finds the subscription of a classic member.
    pub(super) fn look_up_names(
        &self,
        current: Option<u32>,
        names: Vec<String>,
        topics: GroupTopics<'_>,
    ) -> FoundSubscription {
        let current = current.and_then(|id| self.subscription(id));
        let wanted = KafkaSubscription { names, ..KafkaSubscription::default() };
        let Ok(found) = self.find_subscription(current, wanted, topics.registry_index(), |wanted| {
            Ok::<_, Infallible>(KafkaSubscription { topics: topics.partition_counts(&wanted.names), ..wanted })
        });
        found
    }

    /// Looks up a subscription of classic members again. Returns whether it has grown by at most `capacity` bytes, and is stored.
    pub(super) fn refresh_subscription(&mut self, id: u32, capacity: usize, topics: GroupTopics<'_>) -> bool {
        let names = self.subscription(id).map(|subscription| subscription.names.clone()).unwrap_or_default();
        let found = self.look_up_names(Some(id), names, topics);
        if found.growth > capacity {
            return false;
        }
        if found.changes_topics {
            self.advance_generation();
        }
        self.store_subscription(found, Some(id));
        true
    }

    fn subscription(&self, id: u32) -> Option<&KafkaSubscription> {
        self.membership.consumer.as_ref()?.subscriptions.get(&id)
    }

    /// Calls `resolve` for the topics of `wanted`, unless they were looked up at `registry_index` or later.
    fn find_subscription<E>(
        &self,
        current: Option<&KafkaSubscription>,
        wanted: KafkaSubscription,
        registry_index: u64,
        resolve: impl FnOnce(KafkaSubscription) -> Result<KafkaSubscription, E>,
    ) -> Result<FoundSubscription, E> {
        let all = || self.membership.consumer.iter().flat_map(|group| &group.subscriptions);
        let differs_from_current = |other: &KafkaSubscription| {
            current.is_none_or(|current| !std::ptr::eq(current, other) && current.topics != other.topics)
        };

        let existing = all().find(|(_, subscription)| selects_same(subscription, &wanted));
        if let Some((&id, subscription)) = existing
            && self.scratch.lookups.get(&id).is_some_and(|index| *index >= registry_index)
        {
            let changes_topics = differs_from_current(subscription);
            return Ok(FoundSubscription { id, changes_topics, growth: 0, lookup: None });
        }
        let resolved = resolve(wanted)?;
        let unused_id = || (0..).zip(all()).take_while(|(position, (id, _))| position == *id).count() as u32;
        Ok(FoundSubscription {
            id: existing.map_or_else(unused_id, |(id, _)| *id),
            changes_topics: differs_from_current(&resolved)
                || existing.is_some_and(|(_, shared)| shared.topics != resolved.topics),
            growth: subscription_bytes(&resolved).saturating_sub(existing.map_or(0, |(_, it)| subscription_bytes(it))),
            lookup: Some((registry_index, resolved)),
        })
    }

    /// Stores the subscription of a member that has just been stored. `previous` is the one that it had before.
    pub(super) fn store_subscription(&mut self, found: FoundSubscription, previous: Option<u32>) {
        let mut has_changed = previous != Some(found.id);
        if let Some((registry_index, subscription)) = found.lookup
            && let Some(group) = &mut self.membership.consumer
        {
            self.scratch.lookups.insert(found.id, registry_index);
            if group.subscriptions.get(&found.id) != Some(&subscription) {
                group.subscriptions.insert(found.id, subscription);
                self.scratch.changed_subscriptions.insert(found.id);
                has_changed = true;
            }
        }
        if has_changed {
            self.prune_subscriptions();
            self.mark_changed();
        }
    }

    pub(super) fn prune_subscriptions(&mut self) {
        self.membership.prune_subscriptions();
        let group = self.membership.consumer.as_ref();
        self.scratch.lookups.retain(|id, _| group.is_some_and(|group| group.subscriptions.contains_key(id)));
    }
}

fn selects_same(one: &KafkaSubscription, other: &KafkaSubscription) -> bool {
    one.identity == other.identity && one.regex == other.regex && one.names == other.names
}

/// Returns the size of a subscription that counts against the limits. It reserves the space for the assignment, which cannot
/// be refused later.
pub(in crate::group) fn subscription_bytes(subscription: &KafkaSubscription) -> usize {
    let reserved = |partitions: &u32| SUBSCRIBED_TOPIC_BYTES + SUBSCRIBED_PARTITION_BYTES * *partitions as usize;
    subscription.encoded_len() + subscription.topics.values().map(reserved).sum::<usize>()
}
