//! The event IDs that a shard remembers. An ID that is repeated within its topic's window gets the original receipt.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{Epoch, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::SeenId;
use weft_proto::v1::{Ack, ErrorCode, Receipt};

use super::{EventId, Refusal};

/// The number of IDs, over all topics, at which a shard rejects further ones. Each takes about 100 bytes.
pub const SEEN_IDS_MAX: usize = 2_000_000;

/// A partition with fewer IDs accepts more even in a full shard, so that a busy topic cannot stop the others.
pub const SEEN_IDS_RESERVED: usize = 10_000;

/// Below feature level 7, the number of IDs beyond which a shard evicts the oldest.
pub(super) const EVICTION_IDS_MAX: usize = 100_000;

/// The interval of log time at which expired IDs are deleted.
const SWEEP_MS: i64 = 10_000;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct SeenIds {
    /// Keyed by [`EventId::seen_key`], so that memory use does not depend on the length of IDs. No inner map is empty.
    partitions: BTreeMap<PartitionId, BTreeMap<u128, FirstAppend>>,
    len: usize,
    /// The order of eviction. `None` once the shard keeps each ID for its window.
    by_age: Option<BTreeMap<Age, u128>>,
}

/// Orders IDs by time. The position makes it unique: delayed events share an offset, but not a ticket.
type Age = (Millis, PartitionId, Offset, Option<u64>);

/// Where an event was stored first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FirstAppend {
    /// For a delayed event, the partition's end when it was published.
    pub(super) offset: Offset,
    pub(super) epoch: Epoch,
    /// The ticket of a delayed event.
    pub(super) ticket: Option<u64>,
    pub(super) at: Millis,
}

impl FirstAppend {
    fn age(&self, id: PartitionId) -> Age {
        (self.at, id, self.offset, self.ticket)
    }

    fn is_within(&self, window_ms: u32, now: Millis) -> bool {
        self.at.0.saturating_add(i64::from(window_ms)) > now.0
    }

    /// Returns the receipt that a duplicate gets.
    pub(super) fn receipt(&self, id: PartitionId) -> Receipt {
        let offset = self.ticket.is_none().then_some(self.offset.0);
        Receipt { offset, ticket: self.ticket, epoch: self.epoch.0, ..receipt_without_position(id) }
    }
}

/// Returns the receipt of a duplicate whose original is forgotten.
pub(super) fn receipt_without_position(id: PartitionId) -> Receipt {
    Receipt { partition: id.index, count: 1, ack: Ack::Committed.into(), duplicate: true, ..Receipt::default() }
}

/// Returns the range that has the [`EventId::seen_key`] of an ID for every publisher.
fn of_all_publishers(key: u128) -> std::ops::RangeInclusive<u128> {
    let publishers = u128::from(u64::MAX);
    (key & !publishers)..=(key | publishers)
}

impl Default for SeenIds {
    fn default() -> SeenIds {
        SeenIds { partitions: BTreeMap::new(), len: 0, by_age: Some(BTreeMap::new()) }
    }
}

impl SeenIds {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether IDs stay for their whole window, instead of being evicted.
    pub(super) fn keeps_ids(&self) -> bool {
        self.by_age.is_none()
    }

    pub(super) fn stop_evicting(&mut self) {
        self.by_age = None;
    }

    /// Returns where an event with this ID was last stored, even if its window has just ended.
    ///
    /// An ID that was restored, or stored without access control, has no publisher and matches that of any.
    pub(super) fn get(&self, id: PartitionId, event: &EventId) -> Option<FirstAppend> {
        let ids = self.partitions.get(&id)?;
        let shared = if event.publisher == 0 { None } else { ids.get(&event.key) };
        shared.into_iter().chain(ids.get(&event.seen_key())).max_by_key(|seen| seen.at).copied()
    }

    /// Returns where an event with this ID was stored, if that was within the last `window_ms`.
    pub(super) fn find(&self, id: PartitionId, event: &EventId, now: Millis, window_ms: u32) -> Option<FirstAppend> {
        self.get(id, event).filter(|seen| seen.is_within(window_ms, now))
    }

    /// Like [`Self::find`] for the newest event of any publisher.
    pub(super) fn find_newest(&self, id: PartitionId, key: u128, now: Millis, window_ms: u32) -> Option<FirstAppend> {
        let all = self.partitions.get(&id)?.range(of_all_publishers(key)).map(|(_, seen)| *seen);
        all.max_by_key(|seen| seen.age(id)).filter(|seen| seen.is_within(window_ms, now))
    }

    /// If the table is full and evicts, returns the partition and time of the ID that is evicted next.
    pub(super) fn next_evicted(&self) -> Option<(PartitionId, Millis)> {
        let ((at, id, ..), _) = self.by_age.as_ref()?.first_key_value()?;
        (self.len >= EVICTION_IDS_MAX).then_some((*id, *at))
    }

    /// Checks that a partition can remember the IDs of another batch.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub(super) fn check_capacity(&self, id: PartitionId) -> Result<(), Refusal> {
        if self.len < SEEN_IDS_MAX || self.partitions.get(&id).is_none_or(|ids| ids.len() < SEEN_IDS_RESERVED) {
            return Ok(());
        }
        let message = format!(
            "the shard of partition {} remembers {SEEN_IDS_MAX} event IDs, and accepts more as they expire; shorten the topic's \
             deduplication window, or add partitions",
            id.index
        );
        Err(Refusal::over(ErrorCode::Overloaded, "dedup_ids_max", SEEN_IDS_MAX as u64, message))
    }

    /// Records an ID. One that is repeated after its window starts a new window.
    pub(super) fn remember(&mut self, id: PartitionId, key: u128, seen: FirstAppend) {
        let before = self.partitions.entry(id).or_default().insert(key, seen);
        self.len += usize::from(before.is_none());

        let Some(by_age) = &mut self.by_age else { return };
        if let Some(before) = before {
            by_age.remove(&before.age(id));
        }
        by_age.insert(seen.age(id), key);
        assert_eq!(self.len, by_age.len(), "each id has one age");
        if self.len > EVICTION_IDS_MAX
            && let Some((&(_, id, ..), &key)) = by_age.first_key_value()
        {
            self.forget(id, key..=key, |_| true);
        }
    }

    /// Deletes the expired IDs if log time has entered another interval since `previous`.
    pub(super) fn expire(&mut self, previous: Millis, now: Millis, window_ms: impl Fn(PartitionId) -> u32) {
        if !self.keeps_ids() || previous.0 / SWEEP_MS == now.0 / SWEEP_MS {
            return;
        }
        for id in self.partitions_where(|_| true) {
            let window_ms = window_ms(id);
            self.forget(id, .., |seen| !seen.is_within(window_ms, now));
        }
    }

    /// Restarts the windows that began during a jump of the clocks, which would otherwise last until they have caught up.
    pub(super) fn rewind(&mut self, now: Millis) {
        if self.keeps_ids() {
            self.partitions.values_mut().flat_map(BTreeMap::values_mut).for_each(|seen| seen.at = seen.at.min(now));
        }
    }

    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        for id in self.partitions_where(|id| id.topic == topic) {
            self.forget(id, .., |_| true);
        }
    }

    /// Forgets the IDs of the events that were published to some topics with a delay.
    pub(super) fn forget_delayed(&mut self, topics: &BTreeSet<TopicId>) {
        for id in self.partitions_where(|id| topics.contains(&id.topic)) {
            self.forget(id, .., |seen| seen.ticket.is_some());
        }
    }

    /// Forgets the IDs of a partition's events from an offset on.
    pub(super) fn forget_from(&mut self, id: PartitionId, from: Offset) {
        self.forget(id, .., |seen| seen.offset >= from);
    }

    /// Forgets an ID, unless it belongs to another event than the one with `ticket`.
    pub(super) fn forget_ticket(&mut self, id: PartitionId, key: u128, ticket: u64) {
        self.forget(id, of_all_publishers(key), |seen| seen.ticket == Some(ticket));
    }

    fn partitions_where(&self, is_selected: impl Fn(&PartitionId) -> bool) -> Vec<PartitionId> {
        self.partitions.keys().copied().filter(is_selected).collect()
    }

    fn forget(
        &mut self,
        id: PartitionId,
        keys: impl std::ops::RangeBounds<u128>,
        is_selected: impl Fn(&FirstAppend) -> bool,
    ) {
        let Some(ids) = self.partitions.get_mut(&id) else { return };
        for (_, seen) in ids.extract_if(keys, |_, seen| is_selected(seen)) {
            self.len -= 1;
            if let Some(by_age) = &mut self.by_age {
                by_age.remove(&seen.age(id));
            }
        }
        if ids.is_empty() {
            self.partitions.remove(&id);
        }
    }

    pub(super) fn to_proto(&self) -> Vec<SeenId> {
        let mut encoded = Vec::with_capacity(self.len);
        for (id, ids) in &self.partitions {
            encoded.extend(ids.iter().map(|(key, seen)| SeenId {
                topic: id.topic.0,
                partition: id.index,
                hash_high: (key >> 64) as u64,
                hash_low: *key as u64,
                offset: seen.offset.0,
                term: seen.epoch.0,
                seen_ms: seen.at.0,
                ticket: seen.ticket,
            }));
        }
        if !self.keeps_ids() {
            encoded.sort_unstable_by_key(|id| (id.seen_ms, id.topic, id.partition, id.offset, id.ticket));
        }
        encoded
    }

    pub(super) fn from_proto(ids: Vec<SeenId>, keeps_ids: bool) -> SeenIds {
        let mut seen = SeenIds { by_age: None, ..SeenIds::default() };
        let mut by_age = BTreeMap::new();
        for id in ids {
            let partition = PartitionId { topic: TopicId(id.topic), index: id.partition };
            let key = u128::from(id.hash_high) << 64 | u128::from(id.hash_low);
            let first = FirstAppend {
                offset: Offset(id.offset),
                epoch: Epoch(id.term),
                ticket: id.ticket,
                at: Millis(id.seen_ms),
            };
            seen.remember(partition, key, first);
            if !keeps_ids {
                by_age.insert(first.age(partition), key);
            }
        }
        SeenIds { by_age: (!keeps_ids).then_some(by_age), ..seen }
    }
}
