//! The key indexes of a node, under one memory limit. The least recently used index is evicted first.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tokio::time::Instant;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::key_index::{KeyChanges, KeyIndex};
use weft_proto::v1::Error;

/// The memory that an index is accounted with besides its keys, in bytes.
const SLOT_BYTES: usize = 512;

/// Receives the result of a load when it ends.
pub(super) type LoadResult = watch::Receiver<Option<Result<(), Error>>>;

/// A task that reads a partition's events into its index.
pub(super) struct IndexLoad {
    /// Distinguishes it from the load of an earlier index of the same partition.
    pub(super) id: u64,
    pub(super) started: Instant,
    pub(super) result: LoadResult,
}

/// Identifies the events that a partition retains. An index that was too large can fit only after this changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetainedEvents {
    pub(super) start: Offset,
    pub(super) compacted_below: Offset,
}

/// The index of one partition.
#[derive(Default)]
pub(super) struct IndexSlot {
    pub(super) index: KeyIndex,
    pub(super) load: Option<IndexLoad>,
    /// When the last successful load ended.
    pub(super) loaded: Option<Instant>,
    /// Set if the index alone exceeded the limit.
    pub(super) oversized: Option<RetainedEvents>,
    /// The stable offset, if only the events beyond it made the index too large.
    pub(super) oversized_beyond: Option<Offset>,
    last_use: u64,
}

impl IndexSlot {
    /// Whether the index is known not to fit.
    pub(super) fn is_oversized(&self, retained: RetainedEvents, stable: Offset) -> bool {
        self.oversized == Some(retained) && self.oversized_beyond.is_none_or(|beyond| beyond == stable)
    }
}

/// The result of [`IndexTable::extend`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extension {
    Applied,
    /// The index alone exceeds the limit, and was cleared.
    Oversized,
    /// The index was removed, or was cleared because other loads hold the remaining memory.
    Displaced,
}

/// The indexes of all partitions.
pub(super) struct IndexTable {
    slots: BTreeMap<PartitionId, IndexSlot>,
    bytes: usize,
    bytes_max: usize,
    uses: u64,
    /// Freeing a large index takes long, so the caller drops these after it releases the lock.
    evicted: Vec<KeyIndex>,
}

impl IndexTable {
    pub(super) fn new(bytes_max: usize) -> IndexTable {
        IndexTable { slots: BTreeMap::new(), bytes: 0, bytes_max, uses: 0, evicted: Vec::new() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn take_evicted(&mut self) -> Vec<KeyIndex> {
        std::mem::take(&mut self.evicted)
    }

    /// Returns a partition's slot, creating it if necessary, and a number that no other call returns.
    pub(super) fn touch(&mut self, partition: PartitionId) -> (&mut IndexSlot, u64) {
        if !self.slots.contains_key(&partition) {
            self.bytes += SLOT_BYTES;
            self.evict_idle();
        }
        self.uses += 1;
        let slot = self.slots.entry(partition).or_default();
        slot.last_use = self.uses;
        (slot, self.uses)
    }

    /// Returns the slot that the load `id` fills, unless it was removed.
    pub(super) fn loading(&mut self, partition: PartitionId, id: u64) -> Option<&mut IndexSlot> {
        self.slots.get_mut(&partition).filter(|slot| slot.load.as_ref().is_some_and(|load| load.id == id))
    }

    /// Applies the next changes that the load `id` has read, and enforces the limit.
    pub(super) fn extend(&mut self, partition: PartitionId, id: u64, changes: KeyChanges) -> Extension {
        let Some(slot) = self.loading(partition, id) else { return Extension::Displaced };
        let before = slot.index.bytes();
        slot.index.extend(changes);
        let after = slot.index.bytes();
        self.bytes = self.bytes + after - before;

        let extension = if after + SLOT_BYTES > self.bytes_max {
            Extension::Oversized
        } else if self.evict_idle() {
            return Extension::Applied;
        } else {
            Extension::Displaced
        };
        self.bytes -= after;
        self.evicted.extend(self.slots.get_mut(&partition).map(|slot| std::mem::take(&mut slot.index)));
        extension
    }

    pub(super) fn forget_expiries(&mut self, partition: PartitionId, offsets: &[Offset]) {
        let Some(slot) = self.slots.get_mut(&partition) else { return };
        self.bytes -= slot.index.bytes();
        offsets.iter().for_each(|offset| slot.index.forget_expiry(*offset));
        self.bytes += slot.index.bytes();
    }

    pub(super) fn remove(&mut self, partition: PartitionId) {
        if let Some(slot) = self.slots.remove(&partition) {
            self.bytes -= SLOT_BYTES + slot.index.bytes();
            self.evicted.push(slot.index);
        }
    }

    /// Evicts indexes until the limit is met, and returns whether it is. Indexes that are loading stay, so that two loads cannot
    /// evict each other for ever.
    fn evict_idle(&mut self) -> bool {
        while self.bytes > self.bytes_max {
            let detail = "key indexes evict each other, so lookups must read their partitions again";
            weft_host::capacity::reached("shards.key_index_bytes_max", detail);
            let idle = self.slots.iter().filter(|(_, slot)| slot.load.is_none());
            let Some((&oldest, _)) = idle.min_by_key(|(_, slot)| slot.last_use) else { return false };
            self.remove(oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{Batch, Limits, Packer};
    use weft_cluster_base::ids::TopicId;
    use weft_cluster_events::key_index::KEY_BYTES;
    use weft_proto::v1::Event;

    use super::*;

    /// Enough for two indexes of 100 keys.
    const BYTES_MAX: usize = 2 * (SLOT_BYTES + 100 * KEY_BYTES);

    fn partition(index: u32) -> PartitionId {
        PartitionId { topic: TopicId(1), index }
    }

    fn changes(keys: u32) -> KeyChanges {
        let mut packer = Packer::new(Limits::default());
        for key in 0..keys {
            packer.push(&Event { key: key.to_string().into(), ..Event::default() }, 1).unwrap();
        }
        let mut changes = KeyChanges::starting_at(Offset(0));
        changes.add(&Batch::parse(packer.finish(None, None).unwrap()).unwrap()).unwrap();
        changes
    }

    fn start_load(table: &mut IndexTable, index: u32) -> u64 {
        let (slot, id) = table.touch(partition(index));
        slot.load = Some(IndexLoad { id, started: Instant::now(), result: watch::channel(None).1 });
        id
    }

    fn load(table: &mut IndexTable, index: u32, keys: u32) -> Extension {
        let id = start_load(table, index);
        let extension = table.extend(partition(index), id, changes(keys));
        table.loading(partition(index), id).unwrap().load = None;
        extension
    }

    /// Returns the number of keys of each partition that has a slot.
    fn key_counts(table: &IndexTable) -> Vec<(u32, usize)> {
        let counted: usize = table.slots.values().map(|slot| SLOT_BYTES + slot.index.bytes()).sum();
        assert_eq!(table.bytes(), counted);
        table.slots.iter().map(|(id, slot)| (id.index, slot.index.bytes() / KEY_BYTES)).collect()
    }

    #[test]
    fn evicts_the_least_recently_used_index() {
        let mut table = IndexTable::new(BYTES_MAX);
        assert_eq!([0, 1].map(|index| load(&mut table, index, 100)), [Extension::Applied; 2]);
        table.touch(partition(0));
        assert_eq!(load(&mut table, 2, 100), Extension::Applied);
        assert_eq!(key_counts(&table), [(0, 100), (2, 100)]);
    }

    #[test]
    fn clears_an_index_that_cannot_fit() {
        let mut table = IndexTable::new(BYTES_MAX);
        assert_eq!(load(&mut table, 0, 10), Extension::Applied);
        assert_eq!(load(&mut table, 1, 300), Extension::Oversized);
        assert_eq!(key_counts(&table), [(0, 10), (1, 0)]);
    }

    #[test]
    fn a_load_gives_way_instead_of_evicting_another_load() {
        let mut table = IndexTable::new(BYTES_MAX);
        let first = start_load(&mut table, 0);
        assert_eq!(table.extend(partition(0), first, changes(150)), Extension::Applied);
        assert_eq!(load(&mut table, 1, 150), Extension::Displaced);
        assert_eq!(key_counts(&table), [(0, 150), (1, 0)]);
    }

    #[test]
    fn the_load_of_a_removed_index_does_not_change_its_successor() {
        let mut table = IndexTable::new(BYTES_MAX);
        let stale = start_load(&mut table, 0);
        table.remove(partition(0));
        start_load(&mut table, 0);
        assert_eq!(table.extend(partition(0), stale, changes(5)), Extension::Displaced);
        assert_eq!(key_counts(&table), [(0, 0)]);
    }
}
