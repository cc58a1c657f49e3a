//! Finds waiting delayed events by their event IDs, so that publishers can replace and cancel them without storing tickets.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::PartitionId;

/// The tickets of waiting events, by the deduplication keys of their IDs. Several can have one key, because a topic forgets an ID
/// after its window.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DelayedIds {
    keys: BTreeMap<u64, u128>,
    tickets: BTreeSet<(PartitionId, u128, u64)>,
    /// The number of tickets of each partition that has any.
    counts: BTreeMap<PartitionId, u64>,
}

impl DelayedIds {
    pub(super) fn insert(&mut self, partition: PartitionId, key: u128, ticket: u64) {
        self.keys.insert(ticket, key);
        if self.tickets.insert((partition, key, ticket)) {
            *self.counts.entry(partition).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, partition: PartitionId, ticket: u64) {
        if let Some(key) = self.keys.remove(&ticket)
            && self.tickets.remove(&(partition, key, ticket))
            && let Some(count @ 2..) = self.counts.remove(&partition)
        {
            self.counts.insert(partition, count - 1);
        }
    }

    pub(super) fn key(&self, ticket: u64) -> Option<u128> {
        self.keys.get(&ticket).copied()
    }

    pub(super) fn tickets(&self, partition: PartitionId, key: u128) -> Vec<u64> {
        let range = self.tickets.range((partition, key, 0)..=(partition, key, u64::MAX));
        range.map(|(.., ticket)| *ticket).collect()
    }

    pub(super) fn count_of(&self, partition: PartitionId) -> u64 {
        self.counts.get(&partition).copied().unwrap_or(0)
    }

    /// Returns the tickets in order, and their keys as 16 bytes each.
    pub(super) fn to_columns(&self) -> (Vec<u64>, Vec<u8>) {
        (self.keys.keys().copied().collect(), self.keys.values().flat_map(|key| key.to_le_bytes()).collect())
    }

    /// Returns `None` if the columns differ in length, or if `partition_of` does not know a ticket.
    pub(super) fn from_columns(
        tickets: &[u64],
        keys: &[u8],
        partition_of: impl Fn(u64) -> Option<PartitionId>,
    ) -> Option<DelayedIds> {
        let (keys, rest) = keys.as_chunks();
        if keys.len() != tickets.len() || !rest.is_empty() || !tickets.is_sorted_by(|one, next| one < next) {
            return None;
        }
        let mut ids = DelayedIds::default();
        for (ticket, key) in tickets.iter().zip(keys) {
            ids.insert(partition_of(*ticket)?, u128::from_le_bytes(*key), *ticket);
        }
        Some(ids)
    }
}
