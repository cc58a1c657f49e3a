//! The sparse in-memory index of a segment, by offset and by event time.

use weft_batch::Header;
use weft_cluster_base::ids::Offset;

/// A block covers at least this many bytes of the file, except for the last block.
pub(super) const INDEX_EVERY_BYTES: u64 = 32 << 10;

/// Consecutive batches of a segment.
struct IndexBlock {
    base_offset: u64,
    /// The position of the first batch in the file.
    position: u64,
    /// The latest time of any event in the block. Producers set event times, so they follow no order.
    time_ms_max: i64,
}

/// Locates batches in a segment file to within about `INDEX_EVERY_BYTES`.
#[derive(Default)]
pub(super) struct SegmentIndex {
    blocks: Vec<IndexBlock>,
}

impl SegmentIndex {
    /// Records the batch at `position`, which follows all recorded batches.
    pub(super) fn push(&mut self, header: &Header, position: u64) {
        match self.blocks.last_mut() {
            Some(last) if position < last.position + INDEX_EVERY_BYTES => {
                last.time_ms_max = last.time_ms_max.max(header.max_time_ms);
            }
            _ => {
                let block = IndexBlock { base_offset: header.base_offset, position, time_ms_max: header.max_time_ms };
                self.blocks.push(block);
            }
        }
    }

    /// Returns a position at or before the batch that contains `offset`.
    pub(super) fn position_of(&self, offset: Offset) -> u64 {
        self.blocks_from(offset).first().map_or(0, |block| block.position)
    }

    /// Returns the first offset from `from` on whose block has an event with a time of at least `time_ms`.
    pub(super) fn seek_time(&self, from: Offset, time_ms: i64) -> Option<Offset> {
        let block = self.blocks_from(from).iter().find(|block| block.time_ms_max >= time_ms)?;
        Some(Offset(block.base_offset).max(from))
    }

    /// Returns the latest time in the blocks from offset `from` on.
    pub(super) fn time_ms_max(&self, from: Offset) -> Option<i64> {
        self.blocks_from(from).iter().map(|block| block.time_ms_max).max()
    }

    fn blocks_from(&self, offset: Offset) -> &[IndexBlock] {
        let after = self.blocks.partition_point(|block| block.base_offset <= offset.0);
        &self.blocks[after.saturating_sub(1)..]
    }
}
