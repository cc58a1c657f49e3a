//! A cut that later rounds complete. Without it, overlapping transactions or a steady backlog would make every cut partial.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1::{MirrorBounds, MirrorTopicState};

use super::checkpoint_log::Extent;
use super::{Checkpoint, CopiedCut, Standby};
use crate::error::Error;
use crate::format::message::write;
use crate::restore::definitions::message;

pub(super) struct PendingCut {
    pub(super) checkpoint: Checkpoint,
    /// The partitions that are not yet copied up to the cut, by topic ID and index.
    remaining: BTreeMap<(u32, u32), MirrorBounds>,
    /// Readers have seen a later cut, so this one can no longer be promoted.
    pub(super) is_superseded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PendingState {
    Incomplete,
    Complete,
    /// The source has removed events of the cut, or one of its topics cannot be copied.
    Lost,
}

impl PendingCut {
    /// Returns `None` if copying alone cannot complete the cut.
    pub(super) async fn new(cut: &CopiedCut, standby: &Standby) -> Result<Option<PendingCut>, Error> {
        if cut.missing.values().any(|missing| missing.state < MirrorTopicState::Waiting) {
            return Ok(None);
        }
        let mut remaining = BTreeMap::new();
        for (id, topic) in &cut.checkpoint.topics {
            if !cut.missing.contains_key(&topic.saved.full_name()) {
                continue;
            }
            for (partition, index) in topic.partitions.iter().zip(0..) {
                let bounds: MirrorBounds = message(&partition.bounds)?;
                if standby.progress(*id, index).await?.end_offset < bounds.end_offset {
                    remaining.insert((*id, index), bounds);
                }
            }
        }
        Ok(Some(PendingCut { checkpoint: cut.checkpoint.clone(), remaining, is_superseded: false }))
    }

    /// Accounts for the events that the round of a later cut has copied.
    pub(super) async fn advance(&mut self, later: &CopiedCut, standby: &Standby) -> Result<PendingState, Error> {
        if later.missing.values().any(|missing| missing.state == MirrorTopicState::Failing) {
            return Ok(PendingState::Lost);
        }
        for ((id, index), mut bounds) in std::mem::take(&mut self.remaining) {
            let Some(topic) = later.checkpoint.topics.get(&id) else { return Ok(PendingState::Lost) };
            if later.state_of(&topic.saved.full_name()) == Some(MirrorTopicState::Retrying)
                || later.removed.get(&(id, index)).is_some_and(|removed| removed.overtakes(&bounds))
            {
                return Ok(PendingState::Lost);
            }

            let copied_below = standby.progress(id, index).await?.end_offset;
            if copied_below < bounds.end_offset {
                self.remaining.insert((id, index), bounds);
            } else if self.checkpoint.cluster.is_none() {
                // Kafka's batches are merged, so the cut's end can be within one. Its cuts stay valid with a later end.
                bounds.end_offset = copied_below;
                let topic = self.checkpoint.topics.get_mut(&id).expect("the partition is from this checkpoint");
                topic.partitions[index as usize].bounds = write(&bounds);
            }
        }
        Ok(if self.remaining.is_empty() { PendingState::Complete } else { PendingState::Incomplete })
    }

    /// Returns the parts that are already in the checkpoint log.
    pub(super) fn parts(&self) -> BTreeSet<Extent> {
        self.checkpoint.copied_parts().collect()
    }
}
