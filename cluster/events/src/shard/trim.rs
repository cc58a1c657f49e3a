//! A partition lets its oldest events go: its owner has decided from where on it is held, and how far it is compacted.

use weft_cluster_base::ids::{GroupId, Offset, PartitionId, TopicId};
use weft_cluster_base::retention::compaction::tombstones_may_go;
use weft_cluster_base::retention::{Held, Segment};
use weft_proto::internal::v1::TrimPartition;

use super::{Compaction, Outcome, State, Trimmed, awaited};

impl State {
    /// What is to be known of a partition to decide which of its segments go. `None`: it is not here.
    pub fn held(&self, id: PartitionId, segments: Vec<Segment>) -> Option<Held> {
        let partition = self.partition(id)?;
        let start = partition.start();
        let acked_below = partition.acked_below();
        Some(Held { start, segments, acked_below, needed: self.outbox().first_of(id) })
    }

    /// What the segments that go with this state still have to be rewritten for: from `rewritten` on, up to `below`. `None`: nothing.
    ///
    /// What is parked and not published yet, may be parked soon, or is waited for, stays until then, and all after it.
    pub fn to_rewrite(&self, id: PartitionId) -> Option<Compaction> {
        let partition = self.partition(id).filter(|partition| partition.retention().compacted())?;
        let compaction = *partition.compaction();
        let now = self.log_time;
        let needed = [self.outbox.first_of(id), partition.first_failing(now), self.awaited.first_of(id, now)];
        let below = needed.into_iter().flatten().fold(compaction.below, Offset::min);
        // What was trimmed needs no rewriting.
        let rewritten = compaction.rewritten.max(partition.start());
        (rewritten < below).then_some(Compaction { below, rewritten, ..compaction })
    }

    /// The segments that go with this state are rewritten up to an offset. No command: each replica says it of its own.
    pub fn rewritten(&mut self, id: PartitionId, below: Offset) {
        if let Some(partition) = self.partitions.get_mut(&id) {
            partition.compaction.rewritten = partition.compaction.rewritten.max(below);
        }
    }

    /// Without effect where the partition has changed since that was decided: the owner decides anew.
    pub(super) fn trim(&mut self, trim: &TrimPartition, out: &mut Outcome) {
        let id = PartitionId { topic: TopicId(trim.topic), index: trim.partition };
        self.compact(id, Offset(trim.compacted_below));
        let start = Offset(trim.start);
        let is_needed = self.outbox.first_of(id).is_some_and(|needed| needed < start);
        let Some(partition) = self.partitions.get_mut(&id) else { return };
        if start <= partition.start() || start > partition.end() || is_needed || !partition.lets_go(start) {
            return;
        }
        let events = start.0 - partition.start().0;
        let missed = partition.trim(start);
        let groups: Vec<GroupId> = partition.groups().map(|(group, _)| group).collect();
        for group in groups {
            // Who waits for a group to handle one of them waits in vain.
            self.awaited.settle(id, group, (0, start.0 - 1), self.log_time, |_| awaited::Outcome::expired());
        }
        self.note_limited(id);
        out.trimmed.push(Trimmed { partition: id, start, events, missed });
    }

    fn compact(&mut self, id: PartitionId, below: Offset) {
        let now = self.log_time;
        let Some(partition) = self.partitions.get_mut(&id).filter(|partition| partition.retention().compacted()) else {
            return;
        };
        let retention = *partition.retention();
        let known = &mut partition.compaction;
        if below <= known.below || below > partition.end {
            return;
        }
        known.below = below;
        // Not with what they take away: who has read that before it went comes to them later.
        if tombstones_may_go(&retention, now, known.cleared_since) {
            (known.tombstones_below, known.cleared_below, known.cleared_since) = (known.cleared_below, below, now);
        }
    }
}
