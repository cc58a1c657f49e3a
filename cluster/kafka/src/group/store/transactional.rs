//! The part that a group plays in transactions. `crate::transaction::PendingOffsets` holds the offsets until the decision.

use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::{KafkaGroupError, KafkaOffsetRecord, StageOffsets, TransactionCommand};

use super::{GroupKey, GroupStore, OFFSETS_BYTES_MAX, ShardLimits, StoredGroup};
use crate::group::membership::clear_unused_id;
use crate::group::offsets::is_within_limits;

impl GroupStore {
    /// Prepares offsets for their proposal, so that a consumer outside any membership can commit them.
    pub fn prepare_stage(&self, namespace: &str, stage: &mut StageOffsets) {
        clear_unused_id(self.membership(&key(namespace, &stage.group)), &mut stage.member);
    }

    /// Whether one of the offsets was committed in a later epoch than that of the stamp.
    pub(crate) fn has_later_epoch(&self, namespace: &str, stage: &StageOffsets) -> bool {
        let group = self.groups.get(&key(namespace, &stage.group));
        group.is_some_and(|group| group.offsets.check_epoch(&stage.offsets, stage.stamp.unwrap_or_default()).is_err())
    }

    /// Checks the member and the limits for a transaction's offsets, and postpones the group's expiry.
    ///
    /// Unlike an ordinary commit, this one may name no member even if the group has some, because older producers cannot.
    pub(crate) fn admit_pending(
        &mut self,
        now: Millis,
        command: &TransactionCommand,
        stage: &StageOffsets,
    ) -> Result<(), KafkaGroupError> {
        let key = key(&command.namespace, &stage.group);
        let absent = StoredGroup::default();
        let group = self.groups.get(&key).unwrap_or(&absent);
        if let Some(member) =
            stage.member.as_ref().filter(|member| member.generation >= 0 || !member.member_id.is_empty())
        {
            match group.membership.check_commit(member) {
                // The member has not learned its new assignment yet, so it still owns what it has processed.
                Ok(()) | Err(KafkaGroupError::RebalanceInProgress) => {}
                // Producers do not know the error of the consumer protocol.
                Err(KafkaGroupError::StaleMemberEpoch) => return Err(KafkaGroupError::IllegalGeneration),
                Err(error) => return Err(error),
            }
        }
        let limits = ShardLimits::new(true);
        let growth = group.offsets.growth(&stage.offsets);
        let overflows =
            group.offsets.bytes() + growth > OFFSETS_BYTES_MAX || self.offsets_bytes + growth > limits.offsets_bytes;
        if !is_within_limits(&stage.offsets) || !self.has_capacity_for(&key, 0, limits) || (growth > 0 && overflows) {
            return Err(KafkaGroupError::InvalidCommitOffsetSize);
        }
        self.change(key, |group| {
            group.remember(command.principal.clone());
            group.active = now;
        });
        Ok(())
    }

    /// Stores the offsets of a committed transaction. This cannot fail, so it may exceed the limits by the size of the pending offsets.
    pub(crate) fn commit_pending(
        &mut self,
        now: Millis,
        namespace: &str,
        group: &str,
        offsets: Vec<KafkaOffsetRecord>,
        marks_group: bool,
    ) {
        self.change(key(namespace, group), |group| {
            for record in offsets {
                group.offsets.commit(record.offset.unwrap_or_default(), record.stamp.unwrap_or_default());
            }
            group.commits_in_transactions |= marks_group;
            group.active = now;
        });
    }
}

fn key(namespace: &str, group: &str) -> GroupKey {
    GroupKey { namespace: namespace.to_owned(), group: group.to_owned() }
}
