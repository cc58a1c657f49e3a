//! A size-limited ring buffer of the newest batches of some partitions.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prometheus_client::metrics::gauge::Gauge;

/// The result of looking up an offset.
#[derive(Debug, PartialEq)]
pub(super) enum RingLookup {
    /// The batch that contains the offset, and the batch's end offset.
    Batch(Bytes, u64),
    /// The offset has not arrived yet.
    Pending,
    /// The offset is before the buffered range.
    Evicted,
}

/// Holds a gapless run of batches for each partition.
pub(super) struct Ring {
    partitions: BTreeMap<u32, PartitionBuffer>,
    /// The partition of each buffered batch, oldest first.
    ages: VecDeque<u32>,
    bytes: usize,
    /// The total bytes of all rings on this node.
    all_bytes: Gauge,
}

struct PartitionBuffer {
    start: u64,
    batches: VecDeque<(u64, Bytes)>,
}

impl PartitionBuffer {
    fn end(&self) -> u64 {
        self.batches.back().map_or(self.start, |(end, _)| *end)
    }
}

impl Ring {
    /// Creates a ring that starts at the given offsets, and adds its size to `all_bytes`.
    pub(super) fn new(starts: &BTreeMap<u32, u64>, all_bytes: Gauge) -> Ring {
        let held = |(partition, start): (&u32, &u64)| {
            (*partition, PartitionBuffer { start: *start, batches: VecDeque::new() })
        };
        Ring { partitions: starts.iter().map(held).collect(), ages: VecDeque::new(), bytes: 0, all_bytes }
    }

    /// Whether the ring can serve a reader from the offsets `next` without a gap.
    pub(super) fn covers(&self, next: &BTreeMap<u32, u64>) -> bool {
        next.iter().all(|(partition, next)| self.partitions.get(partition).is_some_and(|held| held.start <= *next))
    }

    /// Appends a partition's next batch, whose exclusive end offset is `end`. Evicts the oldest batches while the ring
    /// exceeds `bytes_max`, but keeps at least one.
    pub(super) fn push(&mut self, partition: u32, end: u64, batch: Bytes, bytes_max: usize) {
        let Some(held) = self.partitions.get_mut(&partition) else { return };
        self.bytes += batch.len();
        self.all_bytes.inc_by(batch.len() as i64);
        held.batches.push_back((end, batch));
        self.ages.push_back(partition);
        while self.bytes > bytes_max && self.ages.len() > 1 {
            let oldest = self.ages.pop_front().and_then(|partition| self.partitions.get_mut(&partition));
            let Some((held, (end, batch))) = oldest.and_then(|held| held.batches.pop_front().map(|it| (held, it)))
            else {
                return;
            };
            held.start = end;
            self.bytes -= batch.len();
            self.all_bytes.dec_by(batch.len() as i64);
        }
    }

    /// Declares the base offset of a partition's next batch. If that leaves a gap, because the topic has deleted
    /// events, drops the partition's older batches.
    pub(super) fn begin_at(&mut self, partition: u32, base: u64) {
        let Some(held) = self.partitions.get_mut(&partition) else { return };
        if base <= held.end() {
            return;
        }
        let bytes: usize = held.batches.drain(..).map(|(_, batch)| batch.len()).sum();
        held.start = base;
        self.ages.retain(|of| *of != partition);
        self.bytes -= bytes;
        self.all_bytes.dec_by(bytes as i64);
    }

    /// Returns the end offset of each partition.
    pub(super) fn ends(&self) -> BTreeMap<u32, u64> {
        self.partitions.iter().map(|(partition, held)| (*partition, held.end())).collect()
    }

    /// Looks up the batch that contains offset `next`.
    pub(super) fn find(&self, partition: u32, next: u64) -> RingLookup {
        let Some(held) = self.partitions.get(&partition).filter(|held| held.start <= next) else {
            return RingLookup::Evicted;
        };
        let index = held.batches.partition_point(|(end, _)| *end <= next);
        held.batches.get(index).map_or(RingLookup::Pending, |(end, batch)| RingLookup::Batch(batch.clone(), *end))
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.all_bytes.dec_by(self.bytes as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader either gets every batch after its start offset in order, or learns that they were evicted.
    #[test]
    fn fuzz_readers_of_a_ring() {
        let seeds = [b"\x0a\x00\x01\x20\x01\x03\x10\x00\x02\x30".to_vec(), (0..90).collect()];
        weft_fuzz::run(&seeds, |input| {
            let Some((late, pushes)) = input.split_first() else { return };
            let mut ring = Ring::new(&BTreeMap::from([(0, 0), (1, 5)]), Gauge::default());
            let mut ends = BTreeMap::from([(0, 0), (1, 5)]);
            let mut logs = BTreeMap::<u32, Vec<u64>>::new();
            let mut reader = ends.clone();
            for (turn, push) in pushes.as_chunks::<3>().0.iter().enumerate() {
                let partition = u32::from(push[0] % 2);
                let bytes = usize::from(push[2]) + 1;
                let end = ends[&partition] + u64::from(push[1] % 4) + 1;
                ends.insert(partition, end);
                logs.entry(partition).or_default().push(end);
                ring.push(partition, end, Bytes::from(vec![0; bytes]), 300);
                assert!(ring.bytes <= 300 || ring.ages.len() == 1);
                if turn >= usize::from(late % 16) {
                    reader.iter_mut().for_each(|(partition, next)| read(&ring, *partition, next, &ends, &logs));
                    assert!(ring.covers(&reader));
                }
            }
        });
    }

    #[test]
    fn gap_drops_older_batches() {
        let mut ring = Ring::new(&BTreeMap::from([(0, 0), (1, 0)]), Gauge::default());
        for partition in [0, 1] {
            ring.begin_at(partition, 0);
            ring.push(partition, 4, Bytes::from_static(b"old"), 300);
        }
        ring.begin_at(0, 4);
        assert!(matches!(ring.find(0, 0), RingLookup::Batch(..)), "there is no gap");
        ring.begin_at(0, 9);
        ring.push(0, 11, Bytes::from_static(b"new"), 300);
        assert_eq!((ring.find(0, 4), ring.bytes, ring.ages.len()), (RingLookup::Evicted, 6, 2));
        assert!(matches!((ring.find(0, 9), ring.find(1, 0)), (RingLookup::Batch(..), RingLookup::Batch(..))));
    }

    fn read(ring: &Ring, partition: u32, next: &mut u64, ends: &BTreeMap<u32, u64>, logs: &BTreeMap<u32, Vec<u64>>) {
        loop {
            match ring.find(partition, *next) {
                RingLookup::Batch(_, end) => {
                    let following = logs[&partition].iter().find(|end| **end > *next);
                    assert_eq!(following, Some(&end), "no batch is skipped");
                    *next = end;
                }
                RingLookup::Pending => return assert_eq!(*next, ends[&partition]),
                RingLookup::Evicted => return *next = ends[&partition],
            }
        }
    }

    #[test]
    fn does_not_cover_evicted_or_unknown_offsets() {
        let held = Gauge::default();
        let mut ring = Ring::new(&BTreeMap::from([(0, 7)]), held.clone());
        assert!(ring.covers(&BTreeMap::from([(0, 7)])) && ring.covers(&BTreeMap::from([(0, 9)])));
        assert!(!ring.covers(&BTreeMap::from([(0, 6)])) && !ring.covers(&BTreeMap::from([(1, 9)])));
        ring.push(0, 8, Bytes::from_static(b"one"), 3);
        ring.push(0, 9, Bytes::from_static(b"two"), 3);
        assert_eq!(ring.find(0, 7), RingLookup::Evicted);
        assert_eq!(ring.find(0, 8), RingLookup::Batch(Bytes::from_static(b"two"), 9));
        assert_eq!((ring.find(0, 9), ring.ends()), (RingLookup::Pending, BTreeMap::from([(0, 9)])));
        assert_eq!(held.get(), 3, "the gauge counts buffered bytes");
        drop(ring);
        assert_eq!(held.get(), 0);
    }
}
