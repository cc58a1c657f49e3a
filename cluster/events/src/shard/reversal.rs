//! Turns a shard of a planned switch's source into one of a standby. Its events stay, and a promotion restores everything else.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{GroupId, PartitionId, TopicId};
use weft_proto::internal::v1::{DropGroup, RestoreState};
use weft_proto::v1::MirroredPartition;

use super::producers::Producers;
use super::{Outcome, State};

impl State {
    /// Lets a mirror continue each partition at its end, except those of the topics in `unmirrored`.
    ///
    /// This is part of the entry that unseals the shard, because a timer that fired in between would make the copy diverge.
    pub(super) fn become_standby(&mut self, unmirrored: &[u32], out: &mut Outcome) {
        let unmirrored = BTreeSet::from_iter(unmirrored.iter().copied().map(TopicId));
        let mut partitions = Vec::new();
        for (id, partition) in self.partitions() {
            if !unmirrored.contains(&id.topic) && !partition.is_mirrored() {
                partitions.push(id);
            }
        }

        let topics = BTreeSet::from_iter(partitions.iter().map(|id| id.topic));
        for topic in &topics {
            self.drop_work_of(*topic);
        }
        self.seen.forget_delayed(&topics);
        for id in partitions {
            self.continue_as_copy(id);
            out.transactional.push(id);
        }
        self.kafka_groups.reset(&unmirrored);
        self.transactions.forget_ids();
    }

    fn drop_work_of(&mut self, topic: TopicId) {
        let groups = self.partitions_of(topic).flat_map(|(_, partition)| partition.groups());
        for GroupId(group) in BTreeSet::from_iter(groups.map(|(id, _)| id)) {
            self.drop_group(&DropGroup { topic: topic.0, group });
        }
        self.outbox.drop_topic(topic);
        self.delayed.drop_topic(topic);
        self.schedules.drop_topic(topic);
        self.awaited.drop_topic(topic);
    }

    fn continue_as_copy(&mut self, id: PartitionId) {
        let partition = self.partition_mut(id);
        let end_offset = partition.end.0;
        partition.producers = Producers::default();
        partition.sparse.mirror = Some(MirroredPartition { visible_below: end_offset, ..MirroredPartition::default() });
        self.restored.insert(id, RestoreState { end_offset, ..RestoreState::default() });
        self.update_retention_index(id);
    }
}
