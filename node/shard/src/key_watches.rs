//! The watches of single keys in one partition. A write costs only the watches of its own key.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::Notify;

/// A key's hash, and a number that is unique in the partition.
pub(super) type WatchId = (u64, u64);

#[derive(Default)]
pub(super) struct KeyWatches {
    watches: BTreeMap<WatchId, Arc<Notify>>,
    /// The offsets that may have a watch's key, and that it has not read yet. No other stored event has that key.
    unread: BTreeMap<WatchId, Range<u64>>,
    added: u64,
}

impl KeyWatches {
    pub(super) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    /// Adds a watch. All batches from `end` on must be recorded afterwards.
    pub(super) fn add(&mut self, key_hash: u64, notify: Arc<Notify>, end: u64) -> WatchId {
        self.added += 1;
        let id = (key_hash, self.added);
        self.watches.insert(id, notify);
        self.unread.insert(id, 0..end);
        id
    }

    pub(super) fn remove(&mut self, id: WatchId) {
        self.watches.remove(&id);
        self.unread.remove(&id);
    }

    /// Takes a batch before it becomes readable.
    pub(super) fn record(&mut self, offsets: &Range<u64>, key_hashes: impl Iterator<Item = u64>) {
        for hash in key_hashes {
            for (id, _) in self.watches.range((hash, 0)..=(hash, u64::MAX)) {
                let unread = self.unread.entry(*id).or_insert_with(|| offsets.clone());
                unread.end = unread.end.max(offsets.end);
            }
        }
    }

    /// Makes the present watches read everything, because batches were stored without being recorded.
    pub(super) fn invalidate(&mut self) {
        self.unread = self.watches.keys().map(|id| (*id, 0..u64::MAX)).collect();
    }

    pub(super) fn wake(&self) {
        self.unread.keys().for_each(|id| self.watches[id].notify_one());
    }

    /// Returns the offset at which a watch that has read up to `next` continues, or `None` if no stored event is for it.
    pub(super) fn next_offset(&mut self, id: WatchId, next: u64) -> Option<u64> {
        match self.unread.get(&id) {
            Some(unread) if next < unread.end => Some(next.max(unread.start)),
            _ => {
                self.unread.remove(&id);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_common::rng::SeededRng;

    use super::*;

    #[test]
    fn a_watch_reads_every_event_of_its_key_and_nothing_while_it_has_none() {
        for seed in 0..200 {
            let mut rng = SeededRng::new(seed);
            let mut log: Vec<u64> = (0..rng.below(5)).map(|_| rng.below(4)).collect();
            let mut watches = KeyWatches::default();
            let [id, idle] = [1, 9].map(|hash| watches.add(hash, Arc::default(), log.len() as u64));
            let first_end = log.len() as u64;
            let mut next = 0;
            let mut seen = Vec::new();
            for step in 0..300 {
                if step < 100 && rng.below(2) == 0 {
                    let batch: Vec<u64> = (0..=rng.below(2)).map(|_| rng.below(4)).collect();
                    watches.record(&(log.len() as u64..(log.len() + batch.len()) as u64), batch.iter().copied());
                    log.extend(batch);
                } else if let Some(offset) = watches.next_offset(id, next) {
                    seen.extend((log[offset as usize] == 1).then_some(offset));
                    next = offset + 1;
                }
            }
            assert_eq!(seen, Vec::from_iter((0..log.len() as u64).filter(|it| log[*it as usize] == 1)), "seed {seed}");
            assert_eq!(watches.next_offset(idle, first_end), None);
        }
    }
}
