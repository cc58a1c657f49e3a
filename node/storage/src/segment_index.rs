//! The part of a segment's sparse index that is in memory. It finds batches by offset, event time and log time.

use serde::{Deserialize, Serialize};
use weft_batch::Header;
use weft_cluster_base::ids::Offset;

use super::segment::Extent;

/// The batches of a block start within this many bytes.
pub(super) const INDEX_EVERY_BYTES: u64 = 32 << 10;

/// Upper bounds of the times in consecutive batches.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct LatestTimes {
    /// Producers set event times, so they follow no order.
    pub(super) event_ms: i64,
    /// The log time of the last batch.
    pub(super) log_ms: i64,
}

impl LatestTimes {
    pub(super) fn followed_by(self, next: LatestTimes) -> LatestTimes {
        LatestTimes { event_ms: self.event_ms.max(next.event_ms), log_ms: next.log_ms }
    }
}

/// Consecutive batches of a segment.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct IndexBlock {
    pub(super) base_offset: u64,
    /// The position of the first batch in the segment.
    pub(super) position: u64,
    pub(super) times: LatestTimes,
}

/// Locates batches in a segment to within `INDEX_EVERY_BYTES`.
#[derive(Default)]
pub(super) struct SegmentIndex {
    /// Covers at least the batches after `unloaded`.
    pub(super) blocks: Vec<IndexBlock>,
    /// The prefix of the segment whose blocks are not in memory.
    pub(super) unloaded: Extent,
    /// The times in `unloaded`, once they are known.
    pub(super) unloaded_times: Option<LatestTimes>,
    /// The number of the indexer's rounds since the last lookup.
    pub(super) idle_rounds: u32,
}

impl SegmentIndex {
    /// Returns the index of a segment that already has the batches in `unloaded`.
    pub(super) fn after(unloaded: Extent) -> SegmentIndex {
        SegmentIndex { unloaded, ..SegmentIndex::default() }
    }

    /// Records the batch at `position`, which follows all recorded batches.
    pub(super) fn push(&mut self, header: &Header, position: u64) {
        let times = LatestTimes { event_ms: header.max_time_ms, log_ms: header.log_time_ms };
        match self.blocks.last_mut() {
            Some(last) if position < last.position + INDEX_EVERY_BYTES => last.times = last.times.followed_by(times),
            _ => self.blocks.push(IndexBlock { base_offset: header.base_offset, position, times }),
        }
    }

    /// Whether the blocks from offset `from` on are in memory.
    pub(super) fn covers(&self, from: Offset) -> bool {
        self.unloaded.bytes == 0 || from >= self.unloaded.end
    }

    /// Adds the blocks of the unloaded prefix.
    pub(super) fn load(&mut self, mut prefix: Vec<IndexBlock>) {
        let first = self.blocks.first().map_or(u64::MAX, |block| block.position);
        prefix.retain(|block| block.position < first);
        prefix.append(&mut self.blocks);
        prefix.shrink_to_fit();
        *self = SegmentIndex { blocks: prefix, ..SegmentIndex::default() };
    }

    /// Frees the blocks of `prefix`, except for the last one, which later batches may share.
    pub(super) fn unload(&mut self, prefix: Extent) {
        if self.unloaded.bytes > 0 {
            return;
        }
        let blocks = self.blocks_below(prefix.bytes);
        let freed = blocks.len().saturating_sub(1);
        self.unloaded_times = latest_times(blocks);
        self.unloaded = prefix;
        self.blocks = self.blocks[freed..].to_vec();
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.capacity() * size_of::<IndexBlock>()
    }

    /// Returns the times of the whole segment, unless they are unknown or it is empty.
    pub(super) fn times(&self) -> Option<LatestTimes> {
        let unloaded = if self.unloaded.bytes > 0 { Some(self.unloaded_times?) } else { None };
        unloaded.into_iter().chain(latest_times(&self.blocks)).reduce(LatestTimes::followed_by)
    }

    /// Returns the first offset from `from` on whose block has an event with a time of at least `time_ms`.
    pub(super) fn seek_time(&self, from: Offset, time_ms: i64) -> Option<Offset> {
        let block = self.blocks_from(from).iter().find(|block| block.times.event_ms >= time_ms)?;
        Some(Offset(block.base_offset).max(from))
    }

    /// Returns the position of the last block whose batches were all stored before `log_ms`, or 0.
    pub(super) fn position_before_log_time(&self, log_ms: i64) -> u64 {
        self.blocks.iter().take_while(|block| block.times.log_ms < log_ms).last().map_or(0, |block| block.position)
    }

    /// Returns the blocks that can have events from `offset` on.
    pub(super) fn blocks_from(&self, offset: Offset) -> &[IndexBlock] {
        let after = self.blocks.partition_point(|block| block.base_offset <= offset.0);
        &self.blocks[after.saturating_sub(1)..]
    }

    /// Returns the blocks that start before `position`.
    pub(super) fn blocks_below(&self, position: u64) -> &[IndexBlock] {
        &self.blocks[..self.blocks.partition_point(|block| block.position < position)]
    }
}

pub(super) fn latest_times(blocks: &[IndexBlock]) -> Option<LatestTimes> {
    blocks.iter().map(|block| block.times).reduce(LatestTimes::followed_by)
}
