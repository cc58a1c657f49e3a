//! The index of a compacted partition, which maps each key to the offset of its latest event.
//!
//! The index is derived from the partition's events and is not replicated. It serves key lookups and conditional publishes.

mod condition;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use weft_batch::{Batch, BatchError};
use weft_cluster_base::ids::Offset;
use weft_cluster_base::retention::compaction::Keyed;
use xxhash_rust::xxh3::xxh3_128;

pub use condition::{CONDITION_FAILED_MESSAGE, check_conditional, check_keyed_topic, holds};

/// The memory that one key is accounted with, in bytes: its hash, its offset and its share of a tree node.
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
    end: Offset,
}

impl KeyChanges {
    /// Starts at `from` with no changes. Applied as it is, it skips the offsets below `from`.
    pub fn starting_at(from: Offset) -> KeyChanges {
        KeyChanges { changes: Vec::new(), end: from }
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
        for ((_, record), offset) in batch.records()?.zip(batch.header().base_offset..) {
            if offset >= self.end.0
                && let Some(event) = Keyed::read(record)
            {
                self.changes.push((KeyDigest(event.hash()), (!event.is_tombstone()).then_some(Offset(offset))));
            }
        }
        self.end = self.end.max(Offset(batch.header().end_offset()));
        Ok(())
    }
}

/// The offset of the latest event of each key that has a value, among the events below [`KeyIndex::end`].
#[derive(Debug, Default)]
pub struct KeyIndex {
    offsets: BTreeMap<KeyDigest, Offset>,
    end: Offset,
}

impl KeyIndex {
    /// Returns the first offset that the index does not cover.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        self.offsets.len() * KEY_BYTES
    }

    /// Returns the offset of a key's latest event, unless it is a tombstone or below `start`, the first retained offset.
    pub fn latest(&self, key: KeyDigest, start: Offset) -> Option<Offset> {
        self.offsets.get(&key).copied().filter(|offset| *offset >= start)
    }

    /// Applies the changes that follow [`KeyIndex::end`].
    pub fn extend(&mut self, changes: KeyChanges) {
        assert!(changes.end >= self.end, "an index never moves backwards");
        for (key, offset) in changes.changes {
            match offset {
                Some(offset) => self.offsets.insert(key, offset),
                None => self.offsets.remove(&key),
            };
        }
        self.end = changes.end;
    }
}
