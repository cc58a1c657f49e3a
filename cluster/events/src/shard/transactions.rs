//! Routes the commands of Kafka transactions to the coordinator, the partitions and the groups. See
//! [`weft_cluster_kafka::transaction`] for the protocol.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{Epoch, PartitionId, TopicId};
use weft_cluster_kafka::transaction::{
    PendingOffsets, TransactionStore, compare_with_open, opened, producer_id, result_with,
};
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{
    CloseTransaction, KafkaGroupCommand, KafkaGroupError, OpenTransaction, OpenTransactionState, TransactionCommand,
    TransactionError, TransactionParticipant, TransactionResult, TransactionsState, kafka_group_command,
};
use weft_proto::v1::{KafkaTransactionState, WriteMode};

use super::partition_transactions::OPEN_TRANSACTIONS_MAX;
use super::{AbortedRanges, Outcome, Partition, Refusal, State};

/// The transaction state of a shard, apart from what each partition holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ShardTransactions {
    coordinator: TransactionStore,
    pending_offsets: PendingOffsets,
    /// The partitions that have an open transaction. Derived, to avoid scanning them all.
    open_partitions: BTreeSet<PartitionId>,
}

impl ShardTransactions {
    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        self.open_partitions.retain(|id| id.topic != topic);
    }

    /// Forgets the IDs, whose producers have moved to another cluster. An outdated record could confirm a commit that was lost.
    pub(super) fn forget_ids(&mut self) {
        self.coordinator = TransactionStore::default();
        self.pending_offsets = PendingOffsets::default();
    }

    pub(super) fn to_proto(&self) -> Option<TransactionsState> {
        (!self.coordinator.is_empty() || !self.pending_offsets.is_empty()).then(|| TransactionsState {
            records: self.coordinator.records().cloned().collect(),
            pending_offsets: self.pending_offsets.to_proto(),
        })
    }

    pub(super) fn from_proto<'a>(
        state: Option<TransactionsState>,
        partitions: impl Iterator<Item = (PartitionId, &'a Partition)>,
    ) -> ShardTransactions {
        let state = state.unwrap_or_default();
        ShardTransactions {
            coordinator: TransactionStore::from_records(state.records),
            pending_offsets: PendingOffsets::from_proto(state.pending_offsets),
            open_partitions: partitions.filter(|(_, partition)| has_open(partition)).map(|(id, _)| id).collect(),
        }
    }
}

impl State {
    /// Returns the transactional IDs that hash to this shard.
    pub fn transaction_coordinator(&self) -> &TransactionStore {
        &self.transactions.coordinator
    }

    /// Returns the offsets that open transactions have committed for this shard's Kafka groups.
    pub fn pending_offsets(&self) -> &PendingOffsets {
        &self.transactions.pending_offsets
    }

    /// Returns the transactions that are open in this shard's partitions and groups. The participants' `shard` is not set.
    pub fn open_transactions(&self) -> impl Iterator<Item = (TransactionParticipant, &OpenTransactionState)> {
        let partitions = self.transactions.open_partitions.iter().flat_map(|id| {
            let open = self.partition(*id).and_then(Partition::transactions).into_iter().flat_map(|it| it.open());
            open.map(move |open| {
                (TransactionParticipant { topic: id.topic.0, partition: id.index, ..Default::default() }, open)
            })
        });
        let groups = self.transactions.pending_offsets.transactions();
        partitions.chain(
            groups
                .map(|(group, open)| (TransactionParticipant { group: group.to_owned(), ..Default::default() }, open)),
        )
    }

    /// Whether the shard coordinates, or takes part in, a transaction that is not complete.
    pub fn has_active_transactions(&self) -> bool {
        self.transactions.coordinator.active().next().is_some() || self.open_transactions().next().is_some()
    }

    /// Records that this replica has deleted the batches of some aborted ranges. This is local state, not a replicated command.
    pub fn forget_aborted(&mut self, id: PartitionId, deleted: &AbortedRanges) {
        if let Some(transactions) = self.partitions.get_mut(&id).and_then(|partition| partition.transactions.as_mut()) {
            transactions.forget(deleted);
        }
    }

    /// Applies a command to a Kafka group, and a deletion also to its pending offsets.
    pub(super) fn apply_kafka_group(
        &mut self,
        term: Epoch,
        command: KafkaGroupCommand,
    ) -> Result<KafkaGroupError, Refusal> {
        if matches!(command.command, Some(kafka_group_command::Command::Commit(_))) {
            self.reject_from(WriteMode::Sealed)?;
        }
        let deletion = command.deletes_pending.then(|| command.clone());
        let result = self.kafka_groups.apply(term, self.log_time, command)?;
        if let Some(deletion) = deletion
            && result == KafkaGroupError::None
        {
            self.transactions.pending_offsets.delete(&deletion);
        }
        Ok(result)
    }

    pub(super) fn apply_transaction(&mut self, command: &TransactionCommand, out: &mut Outcome) -> TransactionResult {
        let now = self.log_time;
        match &command.command {
            Some(Command::Open(open)) => {
                result_with(self.open_participants(command, open, out).err().unwrap_or_default())
            }
            Some(Command::Stage(stage)) => {
                self.transactions.pending_offsets.stage(now, &mut self.kafka_groups, command, stage)
            }
            Some(Command::Close(close)) => {
                self.close_participants(command, close, out);
                TransactionResult::default()
            }
            Some(Command::Restore(restore)) if restore.reversed_index <= self.write_mode.reversed_index => {
                out.evicted_transactional_ids += self.transactions.coordinator.import(now, &restore.records);
                TransactionResult::default()
            }
            Some(Command::Restore(_)) => result_with(TransactionError::NotReady),
            _ if self.is_held_by_switch(command) => result_with(TransactionError::NotReady),
            _ => {
                let outcome = self.transactions.coordinator.apply(now, command);
                out.evicted_transactional_ids += outcome.evicted_ids;
                outcome.result
            }
        }
    }

    /// A switch lets open transactions end, and then carries the records to the standby, where their producers continue.
    fn is_held_by_switch(&self, command: &TransactionCommand) -> bool {
        let holds = self.write_mode.holds_transactions;
        match &command.command {
            Some(Command::Add(_)) if holds => {
                let record = self.transactions.coordinator.get(&command.namespace, &command.id);
                record.is_some_and(|record| record.state() != KafkaTransactionState::Ongoing)
            }
            Some(Command::Init(_)) => holds && self.is_sealed(),
            Some(Command::End(end)) => (holds || end.commit) && self.is_sealed(),
            _ => false,
        }
    }

    fn open_participants(
        &mut self,
        command: &TransactionCommand,
        open: &OpenTransaction,
        out: &mut Outcome,
    ) -> Result<(), TransactionError> {
        let now = self.log_time;
        for participant in &open.participants {
            if !participant.group.is_empty() {
                self.transactions.pending_offsets.open(now, command, open, &participant.group)?;
                continue;
            }
            let id = partition_of(participant);
            let Some(partition) = self.partitions.get_mut(&id) else {
                // The producer learns of a deleted topic when it writes.
                if self.dropped_topics.contains(&id.topic) {
                    continue;
                }
                return Err(TransactionError::NotReady);
            };
            if partition.is_mirrored() {
                return Err(TransactionError::NotReady);
            }
            let current = partition.transactions().and_then(|transactions| transactions.get(producer_id(command)));
            if compare_with_open(command, current).is_le() {
                continue;
            }
            if current.is_none() && partition.transactions().is_some_and(|it| it.open().len() >= OPEN_TRANSACTIONS_MAX)
            {
                return Err(TransactionError::Full);
            }
            partition.open_transaction(opened(command, open.timeout_ms, now));
            self.transactions.open_partitions.insert(id);
            out.transactional.push(id);
        }
        Ok(())
    }

    fn close_participants(&mut self, command: &TransactionCommand, close: &CloseTransaction, out: &mut Outcome) {
        let now = self.log_time;
        for participant in &close.participants {
            if !participant.group.is_empty() {
                let groups = &mut self.kafka_groups;
                self.transactions.pending_offsets.close(now, groups, command, &participant.group, close);
                continue;
            }
            let id = partition_of(participant);
            let Some(partition) = self.partitions.get_mut(&id) else { continue };
            let current = partition.transactions().and_then(|transactions| transactions.get(producer_id(command)));
            if current.is_some_and(|open| open.number == command.number) {
                partition.close_transaction(producer_id(command), close.commit);
                if !has_open(partition) {
                    self.transactions.open_partitions.remove(&id);
                }
                out.transactional.push(id);
            }
        }
    }
}

fn has_open(partition: &Partition) -> bool {
    partition.transactions().is_some_and(|transactions| transactions.open().len() > 0)
}

fn partition_of(participant: &TransactionParticipant) -> PartitionId {
    PartitionId { topic: TopicId(participant.topic), index: participant.partition }
}
