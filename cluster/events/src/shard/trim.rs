//! Applies the start offset, the compaction boundary and the accepted losses that the leader has proposed.

use weft_cluster_base::history;
use weft_cluster_base::ids::{GroupId, Offset, PartitionId, TopicId};
use weft_cluster_base::retention::compaction::tombstones_expired;
use weft_cluster_base::retention::{RetentionInput, Segment};
use weft_proto::internal::v1::TrimPartition;
use weft_proto::v1::OffsetGap;

use super::delayed::is_bucket;
use super::{Compaction, Outcome, Partition, State, TrimmedPartition, awaited};

impl State {
    /// Returns the input for deciding which segments of a partition to delete, or `None` if the partition is unknown.
    pub fn retention_input(&self, id: PartitionId, segments: Vec<Segment>) -> Option<RetentionInput> {
        let partition = self.partition(id)?;
        let start = partition.start();
        let acked_below = partition.acked_below();
        let undecided = Some(partition.stable_offset()).filter(|stable| *stable < partition.end());
        let needed = self.outbox().first_of(id).into_iter().chain(undecided).min();
        Some(RetentionInput { start, segments, acked_below, needed })
    }

    /// Returns the range that this replica must still compact, from `rewritten` to `below`, or `None` if it is empty.
    ///
    /// The range ends at the first event that is in the outbox, may soon be parked, or is awaited.
    pub fn to_rewrite(&self, id: PartitionId) -> Option<Compaction> {
        let partition = self.partition(id).filter(|partition| partition.retention().compacted())?;
        let compaction = *partition.compaction();
        let now = self.log_time;
        let needed = [self.outbox.first_of(id), partition.first_failing(now), self.awaited.first_of(id, now)];
        let below = needed.into_iter().flatten().fold(compaction.below, Offset::min);
        // Deleted events need no rewriting.
        let rewritten = compaction.rewritten.max(partition.start());
        (rewritten < below).then_some(Compaction { below, rewritten, ..compaction })
    }

    /// Records that this replica's segments are compacted up to `below`. This is local state, not a replicated command.
    pub fn rewritten(&mut self, id: PartitionId, below: Offset) {
        if let Some(partition) = self.partitions.get_mut(&id) {
            partition.sparse.compaction.rewritten = below;
        }
    }

    /// Applies a trim command. Ignores a start offset that has become invalid since it was proposed; the leader then
    /// decides again.
    pub(super) fn trim(&mut self, trim: &TrimPartition, out: &mut Outcome) {
        let id = PartitionId { topic: TopicId(trim.topic), index: trim.partition };
        if let Some(lost) = trim.lost {
            self.accept_loss(id, lost);
        }
        self.compact(id, Offset(trim.compacted_below));
        if let Some(partition) = self.partitions.get_mut(&id)
            && trim.keys_checked_below > partition.compaction().keys_checked_below.0
        {
            partition.sparse.compaction.keys_checked_below = Offset(trim.keys_checked_below);
        }
        let start = Offset(trim.start);
        let is_needed = self.outbox.first_of(id).is_some_and(|needed| needed < start);
        let Some(partition) = self.partitions.get_mut(&id) else { return };
        let is_allowed = !partition.is_mirrored() && (trim.is_requested || partition.allows_trim(start));
        if start <= partition.start() || start > partition.stable_offset() || is_needed || !is_allowed {
            return;
        }
        self.advance_start(id, start, out);
    }

    pub(super) fn advance_start(&mut self, id: PartitionId, start: Offset, out: &mut Outcome) {
        let partition = self.partition_mut(id);
        let events = history::count(partition.start().0..start.0, &partition.sparse.gaps);
        let missed = partition.trim(start);
        let groups: Vec<GroupId> = partition.groups().map(|(group, _)| group).collect();
        for group in groups {
            // Publishers that wait for a deleted event would otherwise wait until their timeout.
            self.awaited.settle(id, group, (0, start.0 - 1), self.log_time, |_| awaited::GroupOutcome::expired());
        }
        self.update_retention_index(id);
        out.trimmed.push(TrimmedPartition { partition: id, start, events, missed });
    }

    /// If the event at `offset` was trimmed or its loss was accepted, returns the next offset that may have one.
    pub fn deleted_end(&self, id: PartitionId, offset: u64) -> Option<u64> {
        let partition = self.partition(id)?;
        let lost = partition.sparse.lost.iter().find(|lost| (lost.start..lost.end).contains(&offset));
        Some(partition.start().0).filter(|start| offset < *start).or(lost.map(|lost| lost.end))
    }

    /// Whether the retained offsets `from..end` end with an accepted loss or a mirror's hole. A read that finds no batch in them can continue at `end`.
    pub fn ends_with_loss(&self, id: PartitionId, from: u64, end: u64) -> bool {
        let partition = self.partition(id).filter(|it| (it.start().0..end).contains(&from));
        partition.is_some_and(|it| end <= it.sparse.holes_below.0 || self.deleted_end(id, end - 1).is_some())
    }

    /// Whether the segments of a partition or delay log may end before the offset of its next batch.
    pub fn may_end_early(&self, id: PartitionId) -> bool {
        is_bucket(id) || self.partition(id).is_some_and(Partition::ends_with_loss)
    }

    /// Returns the offset below which all events of a partition or delay log are.
    pub fn stored_end(&self, id: PartitionId) -> Offset {
        self.partition(id).map_or_else(|| Offset(self.delayed.bucket_end(id)), Partition::end)
    }

    /// Records lost offsets, which readers then skip like compacted ones.
    fn accept_loss(&mut self, id: PartitionId, mut lost: OffsetGap) {
        let Some(partition) = self.partitions.get_mut(&id) else { return };
        if lost.end <= lost.start.max(partition.start().0) || lost.end > partition.end().0 {
            return;
        }
        let known = &mut partition.sparse.lost;
        let touching =
            known.partition_point(|it| it.end < lost.start)..known.partition_point(|it| it.start <= lost.end);
        for other in &known[touching.clone()] {
            lost = OffsetGap { start: lost.start.min(other.start), end: lost.end.max(other.end) };
        }
        known.splice(touching, [lost]);
    }

    fn compact(&mut self, id: PartitionId, below: Offset) {
        let now = self.log_time;
        let Some(partition) = self.partitions.get_mut(&id).filter(|partition| partition.retention().compacted()) else {
            return;
        };
        let retention = *partition.retention();
        let stable = partition.stable_offset();
        let known = &mut partition.sparse.compaction;
        if below <= known.below || below > stable {
            return;
        }
        known.below = below;
        // Tombstones are deleted later than the events they supersede, so that a reader who saw such an event still
        // reaches its tombstone.
        if tombstones_expired(&retention, now, known.cleared_since) {
            (known.tombstones_below, known.cleared_below, known.cleared_since) = (known.cleared_below, below, now);
        }
    }
}
