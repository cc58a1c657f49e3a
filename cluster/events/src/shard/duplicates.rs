//! Finds the events of a batch that repeat an ID, and their original receipts.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{Millis, PartitionId};
use weft_proto::v1::{DuplicateEvent, Receipt};

use super::seen::receipt_without_position;
use super::{EventId, Partition, State};

impl State {
    /// Returns the events among `ids` that a partition has stored within its window before `now`.
    pub fn find_ids(&self, id: PartitionId, ids: &[EventId], now: Millis) -> Vec<DuplicateEvent> {
        let window_ms = self.partition(id).map_or(0, Partition::dedup_window_ms);
        let find = |event: &EventId| {
            let first = self.seen.find(id, event, now, window_ms)?;
            Some(DuplicateEvent { index: event.index, receipt: Some(first.receipt(id)) })
        };
        ids.iter().filter_map(find).collect()
    }

    /// Returns the receipt of the newest event that any publisher has stored with an ID, within the window before `now`.
    pub fn newest_with_id(&self, id: PartitionId, key: u128, now: Millis) -> Option<Receipt> {
        let window_ms = self.partition(id).map_or(0, Partition::dedup_window_ms);
        Some(self.seen.find_newest(id, key, now, window_ms)?.receipt(id))
    }

    /// Returns the indexes of the events whose IDs are in this partition, in another one, or earlier in the batch.
    pub(super) fn duplicate_indexes(&self, id: PartitionId, ids: &[EventId], elsewhere: &[DuplicateEvent]) -> Vec<u32> {
        let window_ms = self.partition(id).map_or(0, Partition::dedup_window_ms);
        let mut in_batch = BTreeSet::new();
        let mut indexes = Vec::new();
        for event in ids {
            let is_repeated = !in_batch.insert(event.key)
                || self.seen.find(id, event, self.log_time, window_ms).is_some()
                || at_index(elsewhere, event.index).is_some();
            if is_repeated && !event.replaces {
                indexes.push(event.index);
            }
        }
        indexes
    }

    /// Returns the original receipts of the events at `indexes`, once the rest of their batch is stored.
    pub(super) fn originals(
        &self,
        id: PartitionId,
        indexes: &[u32],
        ids: &[EventId],
        elsewhere: &[DuplicateEvent],
    ) -> Vec<DuplicateEvent> {
        let original = |&index: &u32| {
            if let Some(duplicate) = at_index(elsewhere, index) {
                return duplicate.clone();
            }
            let position = ids.binary_search_by_key(&index, |event| event.index).ok();
            let receipt = match position.and_then(|position| self.seen.get(id, &ids[position])) {
                Some(first) => first.receipt(id),
                None => receipt_without_position(id),
            };
            DuplicateEvent { index, receipt: Some(receipt) }
        };
        indexes.iter().map(original).collect()
    }
}

fn at_index(duplicates: &[DuplicateEvent], index: u32) -> Option<&DuplicateEvent> {
    duplicates.binary_search_by_key(&index, |duplicate| duplicate.index).ok().map(|position| &duplicates[position])
}

/// Returns the IDs of the events that remain once those at `removed` are gone, with their new indexes.
pub(super) fn remaining_ids(ids: &[EventId], removed: &[u32]) -> Vec<EventId> {
    let renumber = |event: &EventId| match removed.binary_search(&event.index) {
        Ok(_) => None,
        Err(removed_before) => Some(EventId { index: event.index - removed_before as u32, ..*event }),
    };
    ids.iter().filter_map(renumber).collect()
}
