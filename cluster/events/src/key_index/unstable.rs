//! The part of a key index beyond the stable offset, where a key's value can depend on how Kafka transactions end.

use std::collections::BTreeMap;

use weft_batch::{Batch, BatchError};
use weft_cluster_base::ids::{Millis, Offset};
use weft_cluster_base::retention::compaction::Keyed;

use super::KeyDigest;
use super::expiry::expiry_of;

/// The memory that one write is accounted with, in bytes.
const WRITE_BYTES: usize = 192;

/// Identifies a transaction within a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WritingTransaction {
    pub producer_id: u64,
    pub first_offset: Offset,
}

/// An event beyond the stable offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnstableWrite {
    pub offset: Offset,
    pub is_tombstone: bool,
    pub expires: Option<Millis>,
    /// Set if the event's transaction was open when it was indexed.
    pub transaction: Option<WritingTransaction>,
}

/// Consecutive events beyond the stable offset, without the aborted ones.
#[derive(Debug, Default)]
pub struct UnstableChanges {
    writes: Vec<(KeyDigest, UnstableWrite)>,
    end: Offset,
}

impl UnstableChanges {
    /// Starts with no events, and covers the offsets below `end`.
    pub fn ending_at(end: Offset) -> UnstableChanges {
        UnstableChanges { writes: Vec::new(), end }
    }

    /// Adds the next stored batch, and names its transaction if that is open.
    ///
    /// # Errors
    ///
    /// Fails if the batch cannot be decompressed.
    pub fn add(&mut self, batch: &Batch, transaction: Option<WritingTransaction>) -> Result<(), BatchError> {
        let offsets = (batch.header().base_offset..).map(Offset);
        for (((_, record), envelope), offset) in batch.records()?.zip(batch.envelopes()).zip(offsets) {
            let Some(event) = Keyed::read(record) else { continue };
            let is_tombstone = event.is_tombstone();
            let expires = expiry_of(batch, &envelope).filter(|_| !is_tombstone);
            self.writes.push((KeyDigest(event.hash()), UnstableWrite { offset, is_tombstone, expires, transaction }));
        }
        Ok(())
    }
}

/// The writes that may turn out to be the latest of their keys.
#[derive(Debug, Default)]
pub(super) struct UnstableWrites {
    writes: BTreeMap<(KeyDigest, Offset), UnstableWrite>,
    keys: BTreeMap<Offset, KeyDigest>,
    pub(super) end: Offset,
}

impl UnstableWrites {
    pub(super) fn bytes(&self) -> usize {
        self.writes.len() * WRITE_BYTES
    }

    /// Returns the writes of a key, newest first.
    pub(super) fn of(&self, key: KeyDigest) -> impl Iterator<Item = UnstableWrite> {
        self.writes.range((key, Offset(0))..=(key, Offset(u64::MAX))).rev().map(|(_, write)| *write)
    }

    /// Applies further changes, and drops the writes that the stable part of the index covers.
    pub(super) fn extend(&mut self, changes: UnstableChanges, stable_end: Offset) {
        for (key, write) in changes.writes {
            let is_superseded =
                |earlier: &UnstableWrite| write.transaction.is_none() || write.transaction == earlier.transaction;
            for earlier in self.of(key).take_while(is_superseded).collect::<Vec<_>>() {
                self.writes.remove(&(key, earlier.offset));
                self.keys.remove(&earlier.offset);
            }
            self.writes.insert((key, write.offset), write);
            self.keys.insert(write.offset, key);
        }

        for (offset, key) in self.keys.extract_if(..stable_end, |_, _| true) {
            self.writes.remove(&(key, offset));
        }
        self.end = self.end.max(changes.end).max(stable_end);
    }
}
