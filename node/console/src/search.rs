//! Searches a topic backwards from its newest events, within limits on events, bytes and time.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use weft_cluster_base::history;
use weft_proto::v1::{Error, Event, OffsetGap, PartitionDescription};

use crate::{Backend, StoredEvent};

/// A search stops after the round in which it reaches one of these limits.
pub(crate) const EVENTS_MAX: u64 = 100_000;
pub(crate) const BYTES_MAX: usize = 64 << 20;
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(3);
/// Number of partitions that one round reads concurrently.
const PARTITIONS_PER_ROUND: usize = 4;
/// Maximum number of offsets in a partition's first chunk, and in any.
const CHUNK_FIRST: u64 = 64;
const CHUNK_MAX: u64 = 4_096;
/// Chunks grow while they are smaller than this.
const CHUNK_BYTES: usize = 1 << 20;

/// Selects events.
pub type EventPredicate<'a> = &'a (dyn Fn(&Event) -> bool + Sync);

/// A request to read one chunk of a partition.
#[derive(Clone)]
pub struct ScanRequest<'a> {
    pub namespace: &'a str,
    pub topic: &'a str,
    pub partition: u32,
    pub offsets: Range<u64>,
    pub predicate: EventPredicate<'a>,
}

/// The result of a [`ScanRequest`].
#[derive(Debug, Default)]
pub struct ScanResult {
    /// The matching events, by offset.
    pub matches: Vec<StoredEvent>,
    /// Bytes that were read.
    pub bytes: usize,
    /// When the chunk's first event was stored, as Unix time in milliseconds.
    pub oldest_ms: Option<i64>,
    /// False if the chunk is too large to be read at once.
    pub is_complete: bool,
}

/// The progress of a search in one partition.
#[derive(Debug)]
pub(crate) struct PartitionSearch {
    pub(crate) partition: u32,
    /// The offsets that have not been searched. Its end moves backwards.
    pub(crate) remaining: Range<u64>,
    /// The offset below which this search began.
    pub(crate) began_below: u64,
    /// When the oldest event that was read was stored.
    reached_ms: i64,
    chunk: u64,
    gaps: Vec<OffsetGap>,
}

impl PartitionSearch {
    /// Prepares the search of those `offsets` that a partition holds. Returns `None` if its owner did not respond.
    pub(crate) fn new(described: &PartitionDescription, offsets: Range<u64>) -> Option<PartitionSearch> {
        let stored = described.start_offset?..described.end_offset?;
        let end = offsets.end.min(stored.end);
        // A small first chunk of large events leaves enough of the limit for the newest events of the other partitions.
        let event_bytes = described.bytes() / history::count(stored.clone(), &described.gaps).max(1);
        Some(PartitionSearch {
            partition: described.partition,
            began_below: end,
            remaining: offsets.start.max(stored.start).min(end)..end,
            reached_ms: i64::MAX,
            chunk: (CHUNK_BYTES as u64 / event_bytes.max(1)).clamp(1, CHUNK_FIRST),
            gaps: described.gaps.clone(),
        })
    }

    /// Returns the number of offsets that have been searched.
    pub(crate) fn searched(&self) -> u64 {
        history::count(self.remaining.end..self.began_below, &self.gaps)
    }

    /// Returns the number of offsets that have not been searched.
    pub(crate) fn unsearched(&self) -> u64 {
        history::count(self.remaining.clone(), &self.gaps)
    }

    fn next_chunk(&self) -> Range<u64> {
        history::step_back(self.remaining.end, self.chunk, &self.gaps).max(self.remaining.start)..self.remaining.end
    }

    /// Moves past the chunk that was read, or shrinks it if it was too large.
    fn advance(&mut self, scanned: &ScanResult, since_ms: i64) {
        if !scanned.is_complete {
            self.chunk = (self.chunk / 8).max(1);
            return;
        }
        self.remaining.end = self.next_chunk().start;
        self.reached_ms = scanned.oldest_ms.unwrap_or(self.reached_ms);
        if self.reached_ms < since_ms {
            self.remaining.start = self.remaining.end;
        }
        if scanned.bytes < CHUNK_BYTES {
            self.chunk = (self.chunk * 4).min(CHUNK_MAX);
        }
    }
}

/// A search's criteria, and its progress in each partition.
pub(crate) struct Search<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) topic: &'a str,
    pub(crate) predicate: EventPredicate<'a>,
    /// Events stored before this time are not wanted.
    pub(crate) since_ms: i64,
    /// The number of matches on a page.
    pub(crate) page_size: usize,
    pub(crate) partitions: Vec<PartitionSearch>,
}

impl Search<'_> {
    /// Returns at most one page of matches, newest first. Afterwards, `partitions` holds the positions at which to
    /// continue.
    ///
    /// # Errors
    /// Fails if the topic may not be read, or a partition's owner does not respond.
    pub(crate) async fn run(&mut self, backend: &dyn Backend) -> Result<Vec<StoredEvent>, Error> {
        let deadline = Instant::now() + DURATION_MAX;
        let mut matches = Vec::new();
        let mut bytes = 0;
        loop {
            let searched: u64 = self.partitions.iter().map(PartitionSearch::searched).sum();
            let is_spent = searched >= EVENTS_MAX || bytes >= BYTES_MAX || Instant::now() >= deadline;
            // A search must make progress, or continuing it would repeat it. Three rounds shrink a first chunk to one
            // event.
            if searched > 0 && is_spent {
                break;
            }
            let next = self.next_partitions(&matches);
            if next.is_empty() {
                break;
            }
            let scans = next.iter().map(|index| backend.scan(self.scan(&self.partitions[*index])));
            for (index, scanned) in next.iter().zip(join_all(scans).await) {
                let scanned = scanned?;
                bytes += scanned.bytes;
                self.partitions[*index].advance(&scanned, self.since_ms);
                if scanned.is_complete {
                    matches.extend(scanned.matches.into_iter().filter(|stored| stored.stored_ms >= self.since_ms));
                }
            }
            self.keep_one_page(&mut matches);
            if matches.iter().map(|stored| stored.event.data.len()).sum::<usize>() >= BYTES_MAX / 4 {
                break;
            }
        }
        Ok(matches)
    }

    /// Returns the indexes of the partitions that have gone back the least far in time, if they can improve `matches`.
    fn next_partitions(&self, matches: &[StoredEvent]) -> Vec<usize> {
        let page_ends_ms = matches.get(self.page_size - 1).map_or(i64::MIN, |stored| stored.stored_ms);
        let is_open = |it: &PartitionSearch| {
            let has_left_page = matches.len() == self.page_size && it.reached_ms <= page_ends_ms;
            !it.remaining.is_empty() && !has_left_page
        };
        let mut next: Vec<usize> =
            (0..self.partitions.len()).filter(|index| is_open(&self.partitions[*index])).collect();
        next.sort_by_key(|index| Reverse(self.partitions[*index].reached_ms));
        next.truncate(PARTITIONS_PER_ROUND);
        next
    }

    fn scan(&self, partition: &PartitionSearch) -> ScanRequest<'_> {
        let Search { namespace, topic, predicate, .. } = *self;
        ScanRequest { namespace, topic, predicate, partition: partition.partition, offsets: partition.next_chunk() }
    }

    /// Keeps the newest matches, and returns the offsets of the others to their partitions for the next page.
    fn keep_one_page(&mut self, matches: &mut Vec<StoredEvent>) {
        matches.sort_by_key(|stored| Reverse((stored.stored_ms, stored.offset)));
        for stored in matches.split_off(matches.len().min(self.page_size)) {
            for partition in self.partitions.iter_mut().filter(|it| it.partition == stored.partition) {
                partition.remaining.end = partition.remaining.end.max(stored.offset + 1);
            }
        }
    }
}
