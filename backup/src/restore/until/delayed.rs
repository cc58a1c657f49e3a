//! Omits the delayed events whose deliveries are among the events from a later backup, so that none is stored twice.
//!
//! A due time before the requested time is no proof of a delivery, because the shard may have been unavailable. A delivered event
//! keeps its record's bytes, so those identify it.

use std::collections::{BTreeMap, BTreeSet};

use weft_batch::{Batch, BatchError};

use super::partition::SavedPartition;
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::format::object::{Object, sha256};
use crate::source::export::numbered;

/// The due time and the number of delayed events, by the hash of their record.
type DueEvents = BTreeMap<String, BTreeSet<(i64, u64)>>;

impl SavedPartition<'_> {
    /// Records which of a partition's delayed events are delivered in the objects `added`, from offset `from` on.
    pub(super) async fn mark_delivered(
        self,
        partition: &mut Partition,
        added: &[Object],
        from: u64,
        until_ms: i64,
    ) -> Result<(), Error> {
        let mut due = self.due_events(partition, until_ms).await?;
        for object in added {
            if due.is_empty() {
                break;
            }
            // The shard stores due events without a producer.
            let is_candidate = |batch: &&Batch| batch.header().base_offset >= from && batch.header().producer.is_none();
            for batch in self.events(object).await?.iter().filter(is_candidate) {
                for (_, record) in batch.records().map_err(|error| self.corrupt(&error))? {
                    partition.delivered.extend(take_earliest(&mut due, &sha256(&record), batch.header().log_time_ms));
                }
            }
        }
        Ok(())
    }

    async fn due_events(self, partition: &Partition, until_ms: i64) -> Result<DueEvents, Error> {
        let mut due = DueEvents::new();
        for object in &partition.delayed {
            for batch in self.delayed(object).await?.iter().filter(|batch| batch.header().log_time_ms <= until_ms) {
                for (index, record) in batch.records().map_err(|error| self.corrupt(&error))? {
                    let number = batch.header().base_offset + u64::from(index);
                    if !partition.delivered.contains(&number) {
                        due.entry(sha256(&record)).or_default().insert((batch.header().log_time_ms, number));
                    }
                }
            }
        }
        Ok(due)
    }

    fn corrupt(self, error: &BatchError) -> Error {
        Error::Damaged(format!("{}, partition {}: {error}", self.directory, self.index))
    }
}

/// Removes the earliest event with this hash if it was due at `stored_ms`, and returns its number.
fn take_earliest(due: &mut DueEvents, hash: &str, stored_ms: i64) -> Option<u64> {
    let events = due.get_mut(hash)?;
    if events.first()?.0 > stored_ms {
        return None;
    }
    let (_, number) = events.pop_first()?;
    if events.is_empty() {
        due.remove(hash);
    }
    Some(number)
}

/// Removes the `delivered` events from batches of delayed events, and numbers the others from `count`, which it advances.
pub(crate) fn without_delivered(
    batches: Vec<Batch>,
    delivered: &BTreeSet<u64>,
    count: &mut u64,
) -> Result<Vec<Batch>, BatchError> {
    if delivered.is_empty() {
        return Ok(batches);
    }
    let mut waiting = Vec::new();
    for batch in batches {
        let is_waiting = |index: &u32| !delivered.contains(&(batch.header().base_offset + u64::from(*index)));
        let events: Vec<_> = (0..batch.count()).filter(is_waiting).map(|index| index..index + 1).collect();
        let is_whole = events.len() == batch.count() as usize;
        for packed in if is_whole { vec![batch.bytes().clone()] } else { batch.parts(&events)? } {
            let part = numbered(packed, *count)?;
            *count = part.header().end_offset();
            waiting.push(part);
        }
    }
    Ok(waiting)
}
