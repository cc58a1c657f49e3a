//! The offsets that open transactions have committed for a shard's groups.
//!
//! They are kept apart from the groups, so the expiry or eviction of a group cannot lose them. Like ordinary commits, they are ordered
//! by their stamps.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_proto::internal::v1::kafka_group_command::Command as GroupCommand;
use weft_proto::internal::v1::{
    CloseTransaction, KafkaGroupCommand, KafkaOffsetRecord, KafkaStamp, OpenTransaction, OpenTransactionState,
    PendingOffsetsState, StageOffsets, TransactionCommand, TransactionError, TransactionResult,
};

use super::limits::{ITEM_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, SHARD_PENDING_BYTES_MAX};
use super::{compare_with_open, opened, producer_id, result_with};
use crate::group::GroupStore;

/// A namespace, a group and a producer ID.
type PendingKey = (String, String, u64);

/// The open transactions of a shard's groups.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PendingOffsets {
    commits: BTreeMap<PendingKey, PendingCommit>,
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct PendingCommit {
    transaction: OpenTransactionState,
    /// Precedes the stamps of all of the transaction's offsets.
    stamp: KafkaStamp,
    offsets: BTreeMap<PartitionId, KafkaOffsetRecord>,
}

impl PendingOffsets {
    /// Returns whether no transaction is open.
    pub fn is_empty(&self) -> bool {
        self.commits.is_empty()
    }

    /// Returns each open transaction with its group.
    pub fn transactions(&self) -> impl Iterator<Item = (&str, &OpenTransactionState)> {
        self.commits.iter().map(|((_, group, _), commit)| (group.as_str(), &commit.transaction))
    }

    /// Returns the partitions for which a group has a pending offset.
    pub fn partitions(&self, namespace: &str, group: &str) -> BTreeSet<PartitionId> {
        let key = |producer| (namespace.to_owned(), group.to_owned(), producer);
        self.commits.range(key(0)..=key(u64::MAX)).flat_map(|(_, commit)| commit.offsets.keys().copied()).collect()
    }

    /// Applies an `open` command to one of its groups.
    ///
    /// # Errors
    /// `FULL` if the shard has too many pending offsets.
    pub fn open(
        &mut self,
        now: Millis,
        command: &TransactionCommand,
        open: &OpenTransaction,
        group: &str,
    ) -> Result<(), TransactionError> {
        let key = key_of(command, group);
        if compare_with_open(command, self.commits.get(&key).map(|commit| &commit.transaction)).is_le() {
            return Ok(());
        }
        self.take(&key);
        let transaction = opened(command, open.timeout_ms, now);
        let commit = PendingCommit { transaction, stamp: open.stamp.unwrap_or_default(), offsets: BTreeMap::new() };
        if self.bytes + commit_bytes(&key, &commit) > SHARD_PENDING_BYTES_MAX {
            return Err(TransactionError::Full);
        }
        self.insert(key, commit);
        Ok(())
    }

    /// Adds offsets to the producer's open transaction: all, or none.
    pub fn stage(
        &mut self,
        now: Millis,
        groups: &mut GroupStore,
        command: &TransactionCommand,
        stage: &StageOffsets,
    ) -> TransactionResult {
        let key = key_of(command, &stage.group);
        let is_own = |open: &OpenTransactionState| open.producer == command.producer && open.id == command.id;
        let Some(commit) = self.commits.get(&key).filter(|commit| is_own(&commit.transaction)) else {
            return result_with(TransactionError::Fenced);
        };
        let stamp = stage.stamp.unwrap_or_default();
        if order(stamp) < order(commit.stamp) || groups.has_later_epoch(&command.namespace, stage) {
            return result_with(TransactionError::Stale);
        }
        let mut commit = commit.clone();
        for offset in &stage.offsets {
            let record = KafkaOffsetRecord { offset: Some(offset.clone()), stamp: Some(stamp) };
            match commit.offsets.get(&partition_of(&record)).and_then(|current| current.stamp) {
                // A deposed leader may have issued the stamp, so this commit could be the newer one.
                Some(current) if current.epoch > stamp.epoch => return result_with(TransactionError::Stale),
                Some(current) if order(current) > order(stamp) => {}
                _ => drop(commit.offsets.insert(partition_of(&record), record)),
            }
        }
        let replaced_bytes = self.commits.get(&key).map_or(0, |replaced| commit_bytes(&key, replaced));
        if self.bytes - replaced_bytes + commit_bytes(&key, &commit) > SHARD_PENDING_BYTES_MAX {
            return result_with(TransactionError::Full);
        }
        if let Err(error) = groups.admit_pending(now, command, stage) {
            return TransactionResult { group_error: error.into(), ..TransactionResult::default() };
        }
        self.take(&key);
        self.insert(key, commit);
        TransactionResult::default()
    }

    /// Applies a `close` command to one of its groups.
    pub fn close(
        &mut self,
        now: Millis,
        groups: &mut GroupStore,
        command: &TransactionCommand,
        group: &str,
        close: &CloseTransaction,
    ) {
        let key = key_of(command, group);
        if self.commits.get(&key).is_some_and(|pending| pending.transaction.number == command.number)
            && let Some(pending) = self.take(&key)
            && close.commit
            && !pending.offsets.is_empty()
        {
            let offsets = pending.offsets.into_values().collect();
            groups.commit_pending(now, &command.namespace, group, offsets, close.marks_groups);
        }
    }

    /// Drops the offsets that a successful deletion of a group, or of some of its offsets, covers. Their transactions stay open.
    pub fn delete(&mut self, deletion: &KafkaGroupCommand) {
        let named: Option<BTreeSet<(u32, u32)>> = match &deletion.command {
            Some(GroupCommand::Delete(_)) => None,
            Some(GroupCommand::DeleteOffsets(delete)) => {
                Some(delete.offsets.iter().map(|offset| (offset.topic, offset.partition)).collect())
            }
            _ => return,
        };
        let stamp = order(deletion.stamp.unwrap_or_default());

        let key = |producer| (deletion.namespace.clone(), deletion.group.clone(), producer);
        for (key, commit) in self.commits.range_mut(key(0)..=key(u64::MAX)) {
            self.bytes -= commit_bytes(key, commit);
            commit.offsets.retain(|id, record| {
                let is_named = named.as_ref().is_none_or(|named| named.contains(&(id.topic.0, id.index)));
                !is_named || order(record.stamp.unwrap_or_default()) > stamp
            });
            self.bytes += commit_bytes(key, commit);
        }
    }

    /// Returns the state for a checkpoint or snapshot.
    pub fn to_proto(&self) -> Vec<PendingOffsetsState> {
        let state = |((_, group, _), commit): (&PendingKey, &PendingCommit)| PendingOffsetsState {
            transaction: Some(commit.transaction.clone()),
            group: group.clone(),
            stamp: Some(commit.stamp),
            offsets: commit.offsets.values().cloned().collect(),
        };
        self.commits.iter().map(state).collect()
    }

    /// Restores what `to_proto` returned.
    pub fn from_proto(states: Vec<PendingOffsetsState>) -> PendingOffsets {
        let mut pending = PendingOffsets::default();
        for state in states {
            let transaction = state.transaction.unwrap_or_default();
            let key = (transaction.namespace.clone(), state.group, transaction.producer.unwrap_or_default().id);
            let offsets = state.offsets.into_iter().map(|record| (partition_of(&record), record)).collect();
            pending.take(&key);
            pending.insert(key, PendingCommit { transaction, stamp: state.stamp.unwrap_or_default(), offsets });
        }
        pending
    }

    fn take(&mut self, key: &PendingKey) -> Option<PendingCommit> {
        self.commits.remove(key).inspect(|commit| self.bytes -= commit_bytes(key, commit))
    }

    fn insert(&mut self, key: PendingKey, commit: PendingCommit) {
        self.bytes += commit_bytes(&key, &commit);
        self.commits.insert(key, commit);
    }
}

fn key_of(command: &TransactionCommand, group: &str) -> PendingKey {
    (command.namespace.clone(), group.to_owned(), producer_id(command))
}

fn partition_of(record: &KafkaOffsetRecord) -> PartitionId {
    let (topic, index) = record.offset.as_ref().map_or((0, 0), |offset| (offset.topic, offset.partition));
    PartitionId { topic: TopicId(topic), index }
}

fn order(stamp: KafkaStamp) -> (u64, u64) {
    (stamp.epoch, stamp.sequence)
}

fn commit_bytes((namespace, group, _): &PendingKey, commit: &PendingCommit) -> usize {
    let offsets = commit.offsets.values().filter_map(|record| record.offset.as_ref());
    let offsets_bytes: usize = offsets.map(|offset| ITEM_OVERHEAD_BYTES + offset.metadata.len()).sum();
    RECORD_OVERHEAD_BYTES + namespace.len() + group.len() + commit.transaction.id.len() + offsets_bytes
}
