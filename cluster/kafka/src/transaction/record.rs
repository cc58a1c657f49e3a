//! The state transitions of one transactional ID.

use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::{
    EndTransaction, TransactionCommand, TransactionError, TransactionParticipant, TransactionRecord,
    TransactionalProducer,
};
use weft_proto::v1::KafkaTransactionState as State;

use super::limits::{EPOCH_MAX, ITEM_OVERHEAD_BYTES, PARTICIPANTS_MAX, RECORD_OVERHEAD_BYTES};

/// Whether the ID has a transaction that is not complete.
pub fn is_active(record: &TransactionRecord) -> bool {
    record.state() == State::Ongoing || decision(record).is_some()
}

/// If the transaction is decided but not complete, returns whether it is committed.
pub fn decision(record: &TransactionRecord) -> Option<bool> {
    match record.state() {
        State::PrepareCommit => Some(true),
        State::PrepareAbort => Some(false),
        _ => None,
    }
}

/// Whether the transaction is undecided and has timed out at log time `now`.
pub fn is_overdue(record: &TransactionRecord, now: Millis) -> bool {
    // A transaction begins in the future if log time was rewound since.
    record.state() == State::Ongoing && now.0.abs_diff(record.started_ms) >= u64::from(record.timeout_ms)
}

/// Whether another cluster's record of an ID replaces this cluster's. One with the same producer is a repeated import, which must not
/// undo what the producer has done here since.
pub(super) fn is_superseded_by(own: &TransactionRecord, other: &TransactionRecord) -> bool {
    let producer_id = |record: &TransactionRecord| record.producer.map(|producer| producer.id);
    !is_active(own) && producer_id(own) != producer_id(other) && own.updated_ms < other.updated_ms
}

/// Returns the size that counts against the shard's limit.
pub(super) fn bytes(record: &TransactionRecord) -> usize {
    let names = record.namespace.len() + record.id.len() + record.principal.len();
    RECORD_OVERHEAD_BYTES + names + record.participants.iter().map(participant_bytes).sum::<usize>()
}

fn participant_bytes(participant: &TransactionParticipant) -> usize {
    ITEM_OVERHEAD_BYTES + participant.group.len()
}

/// Returns the record of a new ID. Its epoch is 0, by which Flink recognizes an unused ID.
pub(super) fn first(command: &TransactionCommand, timeout_ms: u32) -> TransactionRecord {
    TransactionRecord {
        namespace: command.namespace.clone(),
        id: command.id.clone(),
        principal: command.principal.clone(),
        producer: Some(TransactionalProducer { id: command.spare_producer_id, epoch: 0 }),
        previous: command.producer,
        timeout_ms,
        state: State::Empty.into(),
        last_init: command.spare_producer_id,
        ..TransactionRecord::default()
    }
}

pub(super) fn init(
    record: &mut TransactionRecord,
    command: &TransactionCommand,
    timeout_ms: u32,
) -> Result<(), TransactionError> {
    let is_repeated = record.last_init == command.spare_producer_id || is_previous(record, command);
    if !is_repeated && command.producer.is_some() && command.producer != record.producer {
        return Err(TransactionError::Fenced);
    }
    check_complete(record)?;
    if is_repeated {
        return Ok(());
    }
    raise_epoch(record, command.spare_producer_id);
    record.previous = command.producer;
    record.principal.clone_from(&command.principal);
    record.timeout_ms = timeout_ms;
    record.last_init = command.spare_producer_id;
    record.set_state(if record.state() == State::Ongoing { State::PrepareAbort } else { State::Empty });
    check_complete(record)
}

/// Returns the participants that a transaction lacks, sorted, and their size.
pub(super) fn check_add(
    record: &TransactionRecord,
    command: &TransactionCommand,
    participants: &[TransactionParticipant],
) -> Result<(Vec<TransactionParticipant>, usize), TransactionError> {
    check_producer(record, command.producer)?;
    check_complete(record)?;
    let is_new = |new: &&TransactionParticipant| {
        record.participants.binary_search_by(|known| order(known).cmp(&order(new))).is_err()
    };
    let mut new: Vec<_> = participants.iter().filter(is_new).cloned().collect();
    new.sort_by(|one, other| order(one).cmp(&order(other)));
    new.dedup();
    if record.participants.len() + new.len() > PARTICIPANTS_MAX {
        return Err(TransactionError::TooLarge);
    }
    let bytes = new.iter().map(participant_bytes).sum();
    Ok((new, bytes))
}

/// Adds the participants that `check_add` has returned.
pub(super) fn add(record: &mut TransactionRecord, new: Vec<TransactionParticipant>, now: Millis) {
    if record.state() != State::Ongoing {
        record.set_state(State::Ongoing);
        record.number += 1;
        record.writer_id = record.producer.map_or(0, |producer| producer.id);
        record.started_ms = now.0;
    }
    record.participants.extend(new);
    record.participants.sort_by(|one, other| order(one).cmp(&order(other)));
}

pub(super) fn end(
    record: &mut TransactionRecord,
    command: &TransactionCommand,
    end: EndTransaction,
) -> Result<(), TransactionError> {
    let outcome = match record.state() {
        State::PrepareCommit | State::CompleteCommit => Some(true),
        State::PrepareAbort | State::CompleteAbort => Some(false),
        _ => None,
    };
    // Flink repeats a commit from another process, which may use an older version of the request.
    if is_previous(record, command) && (end.raises_epoch || end.commit) {
        return match outcome {
            Some(committed) if committed == end.commit => Ok(()),
            Some(true) => Err(TransactionError::InvalidState),
            _ => Err(TransactionError::Fenced),
        };
    }
    check_producer(record, command.producer)?;
    if command.number != 0 && command.number != record.number {
        return Err(TransactionError::InvalidState);
    }

    if record.state() == State::Ongoing {
        record.set_state(if end.commit { State::PrepareCommit } else { State::PrepareAbort });
    } else if end.raises_epoch {
        // The client cannot know whether its writes have begun a transaction. The new epoch rejects those that are still in flight.
        check_complete(record)?;
        if end.commit {
            return Err(TransactionError::InvalidState);
        }
        record.set_state(State::CompleteAbort);
    } else if outcome.unwrap_or(false) != end.commit {
        return Err(TransactionError::InvalidState);
    }
    if end.raises_epoch {
        raise_epoch(record, command.spare_producer_id);
    }
    Ok(())
}

pub(super) fn abort(
    record: &mut TransactionRecord,
    command: &TransactionCommand,
    releases_id: bool,
) -> Result<(), TransactionError> {
    if releases_id {
        record.principal.clear();
    }
    let is_meant = command.number == 0 || command.number == record.number;
    if is_meant && record.state() == State::Ongoing {
        record.set_state(State::PrepareAbort);
        raise_epoch(record, command.spare_producer_id);
    }
    let is_aborted = is_meant && matches!(record.state(), State::PrepareAbort | State::CompleteAbort);
    if is_aborted || releases_id { Ok(()) } else { Err(TransactionError::InvalidState) }
}

pub(super) fn complete(record: &mut TransactionRecord, number: u64) {
    if let Some(committed) = decision(record).filter(|_| record.number == number) {
        record.set_state(if committed { State::CompleteCommit } else { State::CompleteAbort });
        record.participants = Vec::new();
    }
}

fn raise_epoch(record: &mut TransactionRecord, spare_producer_id: u64) {
    record.previous = record.producer;
    record.producer = Some(match record.producer {
        Some(TransactionalProducer { id, epoch }) if epoch < EPOCH_MAX => {
            TransactionalProducer { id, epoch: epoch + 1 }
        }
        _ => TransactionalProducer { id: spare_producer_id, epoch: 0 },
    });
}

fn is_previous(record: &TransactionRecord, command: &TransactionCommand) -> bool {
    command.producer.is_some() && command.producer == record.previous
}

/// Checks that a producer is the current one of a transactional ID.
///
/// # Errors
/// `FENCED` for another epoch, and `UNKNOWN_PRODUCER` for another producer ID.
pub fn check_producer(
    record: &TransactionRecord,
    producer: Option<TransactionalProducer>,
) -> Result<(), TransactionError> {
    if producer == record.producer {
        return Ok(());
    }
    let id = producer.map_or(0, |producer| producer.id);
    let is_known = [record.producer, record.previous].into_iter().flatten().any(|producer| producer.id == id);
    Err(if is_known { TransactionError::Fenced } else { TransactionError::UnknownProducer })
}

fn check_complete(record: &TransactionRecord) -> Result<(), TransactionError> {
    if decision(record).is_some() { Err(TransactionError::Incomplete) } else { Ok(()) }
}

fn order(participant: &TransactionParticipant) -> (u32, u32, u32, &str) {
    (participant.shard, participant.topic, participant.partition, &participant.group)
}
