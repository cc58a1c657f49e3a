//! Ids of events that topics with a window for them have stored: one that comes again is answered with its first receipt.

use std::collections::BTreeMap;

use weft_batch::{Batch, Compression};
use weft_cluster_base::ids::{Epoch, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::SeenId;
use xxhash_rust::xxh3::xxh3_128;

/// Ids that a shard knows, over all its topics; the oldest are forgotten first.
pub const SEEN_IDS_MAX: usize = 100_000;

/// The ids of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SeenIds {
    /// By the hash of (source, id): what is kept does not depend on how long they are.
    first: BTreeMap<(PartitionId, u128), Seen>,
    /// The same, by age.
    by_age: BTreeMap<Age, u128>,
}

/// Orders IDs by time. The position makes it unique: delayed events share an offset, but not a ticket.
type Age = (Millis, PartitionId, Offset, Option<u64>);

/// Where an event was stored first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    /// For a delayed event, the partition's end when it was published.
    pub(super) offset: Offset,
    pub(super) epoch: Epoch,
    /// The ticket of a delayed event.
    pub(super) ticket: Option<u64>,
    pub(super) at: Millis,
}

impl Seen {
    fn age(&self, id: PartitionId) -> Age {
        (self.at, id, self.offset, self.ticket)
    }
}

/// What a batch's id is known by: that of its only event, if it has one. Events with ids are packed one by one, and not compressed:
/// no replica decompresses anything to apply it.
pub(super) fn key_of(batch: &Batch) -> Option<u128> {
    let may_be_named = batch.count() == 1 && batch.header().compression == Compression::None;
    let event = may_be_named.then(|| batch.decode(0).ok()).flatten()?;
    // The length tells ("a", "bc") from ("ab", "c").
    let named = [&(event.source.len() as u64).to_le_bytes(), event.source.as_bytes(), event.id.as_bytes()].concat();
    (!event.id.is_empty()).then(|| xxh3_128(&named))
}

impl SeenIds {
    pub(super) fn len(&self) -> usize {
        self.first.len()
    }

    /// Where an event of this id was stored within the last `window_ms`.
    pub(super) fn find(&self, id: PartitionId, key: u128, now: Millis, window_ms: u32) -> Option<Seen> {
        let seen = self.first.get(&(id, key)).copied();
        seen.filter(|seen| seen.at.0.saturating_add(i64::from(window_ms)) > now.0)
    }

    pub(super) fn note(&mut self, id: PartitionId, key: u128, offset: Offset, epoch: Epoch, at: Millis) {
        self.remember(id, key, Seen { offset, epoch, ticket: None, at });
    }

    /// Records an ID, and evicts the oldest ones beyond the limit.
    pub(super) fn remember(&mut self, id: PartitionId, key: u128, seen: Seen) {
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

    /// An id that comes again after its window begins anew.
    fn put(&mut self, id: PartitionId, key: u128, seen: Seen) {
        if let Some(before) = self.first.insert((id, key), seen) {
            self.by_age.remove(&before.age(id));
        }
        self.by_age.insert(seen.age(id), key);
    }

    /// The oldest first.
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
            let first =
                Seen { offset: Offset(id.offset), epoch: Epoch(id.term), ticket: id.ticket, at: Millis(id.seen_ms) };
            seen.put(partition, key, first);
        }
        seen
    }
}
