//! The replicated state of a shard's transactional IDs.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{TransactionCommand, TransactionError, TransactionRecord, TransactionResult};
use weft_proto::v1::KafkaTransactionState;

use super::limits::{IDLE_RETENTION_MS, SHARD_RECORDS_BYTES_MAX};
use super::{record, result_with};

/// A namespace and a transactional ID.
type RecordKey = (String, String);

/// The result of a command, and its effect on other IDs.
#[derive(Clone, Debug)]
pub struct CoordinatorOutcome {
    /// The response to the command's sender.
    pub result: TransactionResult,
    /// The number of idle IDs that were evicted before they expired, because the shard is full.
    pub evicted_ids: u64,
}

/// The transaction coordinator of one shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TransactionStore {
    records: BTreeMap<RecordKey, TransactionRecord>,
    /// The IDs whose transaction is not complete.
    active: BTreeSet<RecordKey>,
    /// All other IDs, by the log time of their last use.
    idle: BTreeSet<(i64, RecordKey)>,
    bytes: usize,
}

impl TransactionStore {
    /// Returns the number of transactional IDs.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether there are no transactional IDs.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the record of a transactional ID.
    pub fn get(&self, namespace: &str, id: &str) -> Option<&TransactionRecord> {
        self.records.get(&(namespace.to_owned(), id.to_owned()))
    }

    /// Returns all records, ordered by namespace and ID.
    pub fn records(&self) -> impl Iterator<Item = &TransactionRecord> {
        self.records.values()
    }

    /// Returns the records whose transaction is not complete, without scanning the others.
    pub fn active(&self) -> impl Iterator<Item = &TransactionRecord> {
        self.active.iter().filter_map(|key| self.records.get(key))
    }

    /// Applies a command for the coordinator at log time `now`.
    pub fn apply(&mut self, now: Millis, command: &TransactionCommand) -> CoordinatorOutcome {
        let key = (command.namespace.clone(), command.id.clone());
        let mut evicted_ids = 0;
        let Some(mut record) = self.take(&key) else {
            let result = self.create(now, key, command, &mut evicted_ids);
            return CoordinatorOutcome { result, evicted_ids };
        };

        let error = self.change(now, &mut record, command, &mut evicted_ids).err().unwrap_or_default();
        if error == TransactionError::None {
            record.updated_ms = now.0;
        }
        let result = match error {
            TransactionError::None | TransactionError::Incomplete => reported(error, &mut record),
            _ => result_with(error),
        };
        self.insert(key, record);
        CoordinatorOutcome { result, evicted_ids }
    }

    /// Returns the records that a planned switch carries to the standby, each with its last transaction complete.
    ///
    /// An undecided transaction cannot continue there, so its ID is omitted.
    pub fn export(&self) -> impl Iterator<Item = TransactionRecord> {
        let decided = self.records().filter(|record| record.state() != KafkaTransactionState::Ongoing);
        decided.cloned().map(|mut record| {
            let number = record.number;
            record::complete(&mut record, number);
            record
        })
    }

    /// Stores the records that another cluster has exported. Returns the number of IDs that were evicted, or did not fit.
    pub fn import(&mut self, now: Millis, records: &[TransactionRecord]) -> u64 {
        let mut evicted_ids = 0;
        for record in records.iter().filter(|record| !record::is_active(record)) {
            let key = (record.namespace.clone(), record.id.clone());
            if self.records.get(&key).is_some_and(|own| !record::is_superseded_by(own, record)) {
                continue;
            }
            self.take(&key);
            match self.reserve(now, record::bytes(record), &mut evicted_ids) {
                Ok(()) => {
                    self.insert(key, TransactionRecord { updated_ms: record.updated_ms.min(now.0), ..record.clone() })
                }
                Err(_) => evicted_ids += 1,
            }
        }
        evicted_ids
    }

    /// Restores the records that [`TransactionStore::records`] returned.
    pub fn from_records(records: Vec<TransactionRecord>) -> TransactionStore {
        let mut store = TransactionStore::default();
        for record in records {
            let key = (record.namespace.clone(), record.id.clone());
            store.take(&key);
            store.insert(key, record);
        }
        store
    }

    fn create(
        &mut self,
        now: Millis,
        key: RecordKey,
        command: &TransactionCommand,
        evicted_ids: &mut u64,
    ) -> TransactionResult {
        let Some(Command::Init(init)) = &command.command else { return result_with(TransactionError::UnknownProducer) };
        let mut record = TransactionRecord { updated_ms: now.0, ..record::first(command, init.timeout_ms) };
        if let Err(error) = self.reserve(now, record::bytes(&record), evicted_ids) {
            return result_with(error);
        }
        let result = reported(TransactionError::None, &mut record);
        self.insert(key, record);
        result
    }

    /// Changes a record that is not in the store meanwhile, so that it cannot be evicted.
    fn change(
        &mut self,
        now: Millis,
        record: &mut TransactionRecord,
        command: &TransactionCommand,
        evicted_ids: &mut u64,
    ) -> Result<(), TransactionError> {
        let is_bound = !record.principal.is_empty() && !command.principal.is_empty();
        if is_bound && record.principal != command.principal {
            return Err(TransactionError::OtherPrincipal);
        }
        match &command.command {
            Some(Command::Init(init)) => record::init(record, command, init.timeout_ms)?,
            Some(Command::Add(add)) => {
                let (new, bytes) = record::check_add(record, command, &add.participants)?;
                self.reserve(now, record::bytes(record) + bytes, evicted_ids)?;
                record::add(record, new, now);
            }
            Some(Command::End(end)) => record::end(record, command, *end)?,
            Some(Command::Abort(abort)) => record::abort(record, command, abort.releases_id)?,
            Some(Command::Complete(_)) => record::complete(record, command.number),
            _ => return Err(TransactionError::InvalidState),
        }
        Ok(())
    }

    /// Evicts the idle IDs that have expired, and further ones, oldest first, until `bytes` are free. Counts the further ones.
    fn reserve(&mut self, now: Millis, bytes: usize, evicted_ids: &mut u64) -> Result<(), TransactionError> {
        while let Some((used_ms, key)) = self.idle.first() {
            let has_expired = now.0.saturating_sub(*used_ms) >= IDLE_RETENTION_MS;
            if !has_expired && self.bytes + bytes <= SHARD_RECORDS_BYTES_MAX {
                break;
            }
            *evicted_ids += u64::from(!has_expired);
            let key = key.clone();
            self.take(&key);
        }
        if self.bytes + bytes > SHARD_RECORDS_BYTES_MAX { Err(TransactionError::Full) } else { Ok(()) }
    }

    fn take(&mut self, key: &RecordKey) -> Option<TransactionRecord> {
        let (key, record) = self.records.remove_entry(key)?;
        self.bytes -= record::bytes(&record);
        if !self.active.remove(&key) {
            self.idle.remove(&(record.updated_ms, key));
        }
        Some(record)
    }

    fn insert(&mut self, key: RecordKey, record: TransactionRecord) {
        self.bytes += record::bytes(&record);
        match record::is_active(&record) {
            true => self.active.insert(key.clone()),
            false => self.idle.insert((record.updated_ms, key.clone())),
        };
        self.records.insert(key, record);
    }
}

/// Returns a result with a copy of the record. The participants of an undecided transaction are omitted, because no sender needs them.
fn reported(error: TransactionError, record: &mut TransactionRecord) -> TransactionResult {
    let omitted = record::decision(record).is_none().then(|| std::mem::take(&mut record.participants));
    let result = TransactionResult { record: Some(record.clone()), ..result_with(error) };
    if let Some(participants) = omitted {
        record.participants = participants;
    }
    result
}
