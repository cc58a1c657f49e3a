//! The index of a compacted partition, which maps each key to the offset of its latest event.
//!
//! The index is derived from the partition's events and is not replicated. It serves key lookups, conditional publishes
//! and the expiry of keys.

mod condition;
mod expiry;
#[cfg(test)]
mod tests;
mod unstable;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use weft_batch::{Batch, BatchError};
use weft_cluster_base::ids::{Millis, Offset};
use weft_cluster_base::retention::compaction::Keyed;
use xxhash_rust::xxh3::xxh3_128;

pub use condition::{CONDITION_FAILED_MESSAGE, check_conditional, check_keyed_topic, holds};
pub use expiry::{
    ExpiryCause, StoredKey, earliest_expiry, has_misplaced_key, is_retention_batch, pack_tombstones, stored_keys,
    unexpired_locks,
};
pub use unstable::{UnstableChanges, UnstableWrite, WritingTransaction};

use unstable::UnstableWrites;

/// The memory that one key is accounted with, in bytes: its hash, its offset and its share of a tree node. A key that
/// expires counts twice.
pub const KEY_BYTES: usize = 48;

/// Identifies a key by the same 128-bit hash as log compaction, so memory use does not depend on key length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyDigest(u128);

impl KeyDigest {
    /// Hashes a key.
    pub fn of(key: &[u8]) -> KeyDigest {
        KeyDigest(xxh3_128(key))
    }
}

/// The effect of consecutive events on an index.
#[derive(Debug)]
pub struct KeyChanges {
    /// In log order. The offset is `None` for a tombstone.
    changes: Vec<(KeyDigest, Option<Offset>)>,
    /// The values among them that have a time to live, in log order.
    expiries: Vec<(Offset, Millis)>,
    end: Offset,
    unstable: UnstableChanges,
    /// Offsets before `changes` that could not be read.
    unreadable: Option<Range<Offset>>,
}

impl KeyChanges {
    /// Starts at `from` with no changes. Applied as it is, it skips the offsets below `from`.
    pub fn starting_at(from: Offset) -> KeyChanges {
        let unstable = UnstableChanges::default();
        KeyChanges { changes: Vec::new(), expiries: Vec::new(), end: from, unstable, unreadable: None }
    }

    /// Covers damaged offsets, whose events may have changed any key.
    pub fn unreadable(offsets: Range<Offset>) -> KeyChanges {
        KeyChanges { unreadable: Some(offsets.clone()), ..KeyChanges::starting_at(offsets.end) }
    }

    /// Adds the events that follow [`KeyIndex::unstable_end`].
    pub fn with_unstable(self, unstable: UnstableChanges) -> KeyChanges {
        KeyChanges { unstable, ..self }
    }

    /// Covers the offsets below `end` without further changes.
    pub fn skip_to(&mut self, end: Offset) {
        self.end = self.end.max(end);
    }

    /// Adds the events of the next stored batch, except those already covered.
    ///
    /// # Errors
    ///
    /// Fails if the batch cannot be decompressed.
    pub fn add(&mut self, batch: &Batch) -> Result<(), BatchError> {
        for (((_, record), envelope), offset) in
            batch.records()?.zip(batch.envelopes()).zip(batch.header().base_offset..)
        {
            if offset >= self.end.0
                && let Some(event) = Keyed::read(record)
            {
                self.changes.push((KeyDigest(event.hash()), (!event.is_tombstone()).then_some(Offset(offset))));
                let expires = expiry::expiry_of(batch, &envelope).filter(|_| !event.is_tombstone());
                self.expiries.extend(expires.map(|at| (Offset(offset), at)));
            }
        }
        self.end = self.end.max(Offset(batch.header().end_offset()));
        Ok(())
    }
}

/// The offset of the latest event of each key that has a value, among the events below [`KeyIndex::end`].
///
/// After [`KeyIndex::unreadable`] offsets, it has only the keys that were written since.
#[derive(Debug, Default)]
pub struct KeyIndex {
    offsets: BTreeMap<KeyDigest, Offset>,
    /// The log time at which each value with a time to live expires.
    expiries: BTreeMap<Offset, Millis>,
    by_expiry: BTreeSet<(Millis, Offset)>,
    end: Offset,
    unstable: UnstableWrites,
    unreadable: Option<Range<Offset>>,
    /// The keys whose latest event is a tombstone after `unreadable`.
    deleted: BTreeSet<KeyDigest>,
}

impl KeyIndex {
    /// Returns the first offset that the index does not cover.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the first offset that [`KeyIndex::unstable_writes`] does not cover. It is at least [`KeyIndex::end`].
    pub fn unstable_end(&self) -> Offset {
        self.unstable.end
    }

    /// Returns the events from [`KeyIndex::end`] on that may turn out to be a key's latest, newest first.
    pub fn unstable_writes(&self, key: KeyDigest) -> impl Iterator<Item = UnstableWrite> {
        self.unstable.of(key)
    }

    /// Returns the last offsets that could not be read.
    pub fn unreadable(&self) -> Option<Range<Offset>> {
        self.unreadable.clone()
    }

    /// Returns the unreadable offsets if they may have a key's latest event. [`KeyIndex::latest`] then has no meaning.
    pub fn unreadable_for(&self, key: KeyDigest) -> Option<Range<Offset>> {
        let offsets = self.unreadable()?;
        if self.offsets.contains_key(&key) || self.deleted.contains(&key) { None } else { Some(offsets) }
    }

    /// Returns the number of keys that have a value.
    pub fn key_count(&self) -> usize {
        self.offsets.len()
    }

    /// Returns the memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        (self.offsets.len() + self.expiries.len() + self.deleted.len()) * KEY_BYTES + self.unstable.bytes()
    }

    /// Returns the offset of a key's latest event, unless it is a tombstone or below `start`, the first retained offset.
    pub fn latest(&self, key: KeyDigest, start: Offset) -> Option<Offset> {
        self.offsets.get(&key).copied().filter(|offset| *offset >= start)
    }

    /// Returns when the value at an offset expires, if it has a time to live and is its key's latest event.
    pub fn expiry(&self, offset: Offset) -> Option<Millis> {
        self.expiries.get(&offset).copied()
    }

    /// Returns the expiry time and the offset of each value that has a time to live, earliest first.
    pub fn expiring(&self) -> impl Iterator<Item = (Millis, Offset)> {
        self.by_expiry.iter().copied()
    }

    /// Stops tracking the expiry of a value that no longer exists.
    pub fn forget_expiry(&mut self, offset: Offset) {
        if let Some(at) = self.expiries.remove(&offset) {
            self.by_expiry.remove(&(at, offset));
        }
    }

    /// Applies the changes that follow [`KeyIndex::end`].
    pub fn extend(&mut self, changes: KeyChanges) {
        assert!(changes.end >= self.end, "an index never moves backwards");
        if changes.unreadable.is_some() {
            let unstable = std::mem::take(&mut self.unstable);
            *self = KeyIndex { unstable, unreadable: changes.unreadable, ..KeyIndex::default() };
        }
        for (offset, at) in changes.expiries {
            self.expiries.insert(offset, at);
            self.by_expiry.insert((at, offset));
        }
        for (key, offset) in changes.changes {
            if offset.is_some() {
                self.deleted.remove(&key);
            } else if self.unreadable.is_some() {
                self.deleted.insert(key);
            }
            let superseded = match offset {
                Some(offset) => self.offsets.insert(key, offset),
                None => self.offsets.remove(&key),
            };
            superseded.into_iter().for_each(|superseded| self.forget_expiry(superseded));
        }
        self.end = changes.end;
        self.unstable.extend(changes.unstable, self.end);
    }
}
