//! The gaps between a partition's histories. See [`weft_cluster_base::history`].
//!
//! A new history only records its floor. The partition skips to it with the next event, so the offset before a partition's end
//! has an event unless it is lost, and a restore can store its events below the floor.

use weft_cluster_base::history::{self, GAP_OFFSETS_MIN};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_proto::v1::JobState;
use weft_proto::v1::OffsetGap;

use super::restore::OFFSET_MAX;
use super::{Cursor, Partition, State};

/// The number of gaps that a partition remembers. Older ones are counted like events that compaction removed.
const GAPS_MAX: usize = 64;

impl State {
    /// Begins a new history in a partition that is empty.
    pub(super) fn begin_history(&mut self, id: PartitionId, floor: u64) {
        if floor == 0 {
            return;
        }
        let floor = floor.min(OFFSET_MAX);
        let sparse = &mut self.partition_mut(id).sparse;
        let is_new = floor > sparse.offset_floor;
        sparse.offset_floor = sparse.offset_floor.max(floor);
        if !self.seen.keeps_ids() {
            self.delayed.skip_tickets_below(floor);
        } else if is_new {
            // A floor can be ahead of the clock, but a cluster that takes over skips only the tickets up to the clock.
            self.delayed.skip_tickets_below(history::next_floor(0, self.log_time));
        }
        self.outbox.raise_first_epoch(history::first_epoch(floor));
    }

    /// Begins a new history in all partitions, after the shard has lost an unknown number of entries.
    pub(super) fn begin_recovered_history(&mut self, floor: u64) {
        let floor = floor.min(OFFSET_MAX);
        for partition in self.partitions.values_mut() {
            partition.sparse.offset_floor = floor.max(partition.sparse.offset_floor.saturating_add(GAP_OFFSETS_MIN));
        }
        self.delayed.skip_tickets_below(floor);
        self.outbox.raise_first_epoch(history::first_epoch(floor));
        self.outbox.restart_targets();
        self.outputs.restart_sessions(self.outbox.first_epoch());
    }
}

impl Partition {
    /// Returns the offset that the next event gets.
    pub fn next_offset(&self) -> Offset {
        match self.sparse.offset_floor {
            0 => self.end,
            floor => Offset(floor.max(self.end.0.saturating_add(GAP_OFFSETS_MIN))),
        }
    }

    /// Returns the first retained offset that is not in a gap, or the end if there is none.
    pub fn first_offset(&self) -> Offset {
        let leading =
            self.sparse.gaps.first().filter(|gap| gap.start <= self.start.0 && gap.end <= self.visible_end().0);
        leading.map_or(self.start, |gap| Offset(gap.end))
    }

    /// Returns the gaps in order, including the one that the next event will leave.
    pub fn gaps(&self) -> Vec<OffsetGap> {
        self.sparse.gaps.iter().copied().chain(self.next_gap()).collect()
    }

    fn next_gap(&self) -> Option<OffsetGap> {
        (self.sparse.offset_floor > 0).then(|| OffsetGap { start: self.end.0, end: self.next_offset().0 })
    }

    /// Whether the loss of the last event was accepted, or a mirror had no event for the last offset.
    pub(super) fn ends_with_loss(&self) -> bool {
        self.sparse.lost.last().is_some_and(|lost| lost.end == self.end.0)
            || self.end > Offset(0) && self.sparse.holes_below == self.end
    }

    /// Moves the end to the next event's offset. Returns whether offsets without events precede it.
    pub(super) fn skip_to_floor(&mut self) -> bool {
        let Some(gap) = self.next_gap() else { return self.ends_with_loss() };
        self.sparse.offset_floor = 0;
        self.end = Offset(gap.end);
        self.add_gap(gap);
        true
    }

    /// Records a gap. Groups have nothing to process in it, so it does not count as lag.
    pub(super) fn add_gap(&mut self, gap: OffsetGap) {
        if self.sparse.gaps.len() == GAPS_MAX {
            self.sparse.gaps.remove(0);
        }
        self.sparse.gaps.push(gap);
        self.groups.values_mut().for_each(|group| group.pass((gap.start, gap.end - 1), JobState::Ended));
    }
}

/// Returns the cursor of a group that starts at `offset`.
pub(super) fn cursor_at(offset: u64, gaps: &[OffsetGap]) -> Cursor {
    let mut cursor = Cursor::at(offset);
    gaps.iter().for_each(|gap| cursor.ack(gap.start, gap.end - 1));
    cursor
}
