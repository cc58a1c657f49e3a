//! Deduplication by event ID. An ID that is repeated within its topic's window gets the original receipt.

use std::collections::{BTreeMap, BTreeSet};

use weft_batch::{Batch, Compression};
use weft_cluster_base::ids::{Epoch, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::SeenId;
use xxhash_rust::xxh3::xxh3_128;

/// Maximum number of IDs that a shard remembers, over all topics. The oldest are evicted first.
pub const SEEN_IDS_MAX: usize = 100_000;

/// The event IDs that a shard remembers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SeenIds {
    /// Keyed by the hash of (source, id), so that memory use does not depend on their length.
    first: BTreeMap<(PartitionId, u128), FirstAppend>,
    /// The keys of `first`, ordered by age.
    by_age: BTreeMap<Age, u128>,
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
}

/// Returns the deduplication key of a batch, if it is uncompressed and holds a single event with an ID. Events with IDs
/// are packed that way so that no replica has to decompress a batch to apply it.
pub(super) fn key_of(batch: &Batch) -> Option<u128> {
    let may_be_named = batch.count() == 1 && batch.header().compression == Compression::None;
    let event = may_be_named.then(|| batch.decode(0).ok()).flatten()?;
    (!event.id.is_empty()).then(|| deduplication_key(&event.source, &event.id))
}

/// Returns the hash by which a shard knows an event's ID.
pub fn deduplication_key(source: &str, id: &str) -> u128 {
    // The length distinguishes ("a", "bc") from ("ab", "c").
    xxh3_128(&[&(source.len() as u64).to_le_bytes(), source.as_bytes(), id.as_bytes()].concat())
}

impl SeenIds {
    pub(super) fn len(&self) -> usize {
        self.first.len()
    }

    /// Returns where an event with this key was stored, if that was within the last `window_ms`.
    pub(super) fn find(&self, id: PartitionId, key: u128, now: Millis, window_ms: u32) -> Option<FirstAppend> {
        let seen = self.first.get(&(id, key)).copied();
        seen.filter(|seen| seen.at.0.saturating_add(i64::from(window_ms)) > now.0)
    }

    /// If the table is full, returns the partition and time of the ID that is evicted next.
    pub(super) fn next_evicted(&self) -> Option<(PartitionId, Millis)> {
        let ((at, id, ..), _) = self.by_age.first_key_value().filter(|_| self.first.len() >= SEEN_IDS_MAX)?;
        Some((*id, *at))
    }

    pub(super) fn remember_stored(&mut self, id: PartitionId, key: u128, offset: Offset, epoch: Epoch, at: Millis) {
        self.remember(id, key, FirstAppend { offset, epoch, ticket: None, at });
    }

    /// Records an ID, and evicts the oldest ones beyond the limit.
    pub(super) fn remember(&mut self, id: PartitionId, key: u128, seen: FirstAppend) {
        self.put(id, key, seen);
        while self.first.len() > SEEN_IDS_MAX
            && let Some(((_, id, ..), key)) = self.by_age.pop_first()
        {
            self.first.remove(&(id, key));
        }
        assert_eq!(self.first.len(), self.by_age.len(), "each id has one age");
    }

    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        self.first.retain(|(id, _), _| id.topic != topic);
        self.by_age.retain(|(_, id, ..), _| id.topic != topic);
    }

    /// Forgets the IDs of the events that were published to some topics with a delay.
    pub(super) fn forget_delayed(&mut self, topics: &BTreeSet<TopicId>) {
        self.first.retain(|(id, _), seen| seen.ticket.is_none() || !topics.contains(&id.topic));
        self.by_age.retain(|(_, id, _, ticket), _| ticket.is_none() || !topics.contains(&id.topic));
    }

    /// Forgets the IDs of a partition's events from an offset on.
    pub(super) fn forget_from(&mut self, id: PartitionId, from: Offset) {
        for (_, seen) in self.first.extract_if((id, 0)..=(id, u128::MAX), |_, seen| seen.offset >= from) {
            self.by_age.remove(&seen.age(id));
        }
    }

    /// Forgets an ID, unless it belongs to another event than the one with `ticket`.
    pub(super) fn forget_ticket(&mut self, id: PartitionId, key: u128, ticket: u64) {
        for (_, seen) in self.first.extract_if((id, key)..=(id, key), |_, seen| seen.ticket == Some(ticket)) {
            self.by_age.remove(&seen.age(id));
        }
    }

    /// An ID that is repeated after its window starts a new window.
    fn put(&mut self, id: PartitionId, key: u128, seen: FirstAppend) {
        if let Some(before) = self.first.insert((id, key), seen) {
            self.by_age.remove(&before.age(id));
        }
        self.by_age.insert(seen.age(id), key);
    }

    /// Returns the IDs, oldest first.
    pub(super) fn to_proto(&self) -> Vec<SeenId> {
        let known = |((at, id, offset, ticket), key): (&Age, &u128)| SeenId {
            topic: id.topic.0,
            partition: id.index,
            hash_high: (key >> 64) as u64,
            hash_low: *key as u64,
            offset: offset.0,
            term: self.first.get(&(*id, *key)).map_or(0, |seen| seen.epoch.0),
            seen_ms: at.0,
            ticket: *ticket,
        };
        self.by_age.iter().map(known).collect()
    }

    pub(super) fn from_proto(ids: Vec<SeenId>) -> SeenIds {
        let mut seen = SeenIds::default();
        for id in ids {
            let partition = PartitionId { topic: TopicId(id.topic), index: id.partition };
            let key = u128::from(id.hash_high) << 64 | u128::from(id.hash_low);
            let first = FirstAppend {
                offset: Offset(id.offset),
                epoch: Epoch(id.term),
                ticket: id.ticket,
                at: Millis(id.seen_ms),
            };
            seen.put(partition, key, first);
        }
        seen
    }
}
