//! Finds the delayed events that were waiting at the requested time: those of the earlier backup that were not delivered by then, and
//! those that were published in between.
//!
//! A due time before the requested time is no proof of a delivery, because the shard may have been unavailable. A delivered event
//! keeps its record's bytes, so those identify it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use weft_batch::{Batch, BatchError};
use weft_proto::v1::Event;

use super::partition::SavedPartition;
use crate::error::Error;
use crate::format::manifest::{Partition, SelectedEvents};
use crate::format::object::{Object, sha256};
use crate::restore::chunks::read_object;
use crate::source::export::numbered;
use crate::store::paths;

/// The due time and the number of delayed events, by the hash of their record.
type DueEvents = BTreeMap<String, BTreeSet<(i64, u64)>>;

/// Counts the differences between the restored delayed events and those of the later backup.
#[derive(Debug, Default)]
pub(super) struct OmittedChanges {
    /// The events whose time is after the requested one.
    pub(super) too_new: usize,
    /// The restored events that the later backup has neither as waiting nor as delivered.
    pub(super) cancelled: usize,
}

impl OmittedChanges {
    /// Returns sentences without their subject, which is the topic.
    pub(super) fn warnings(&self, backup: &str) -> Vec<String> {
        let OmittedChanges { too_new, cancelled } = *self;
        let mut warnings = Vec::new();
        if too_new > 0 {
            warnings
                .push(format!("lacks the delayed events of backup {backup} whose time is after --until ({too_new})"));
        }
        if cancelled > 0 {
            warnings.push(format!(
                "has delayed events that were cancelled or deleted before backup {backup} ({cancelled})"
            ));
        }
        warnings
    }
}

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

    /// Adds the delayed events of `later` whose time is at most `until_ms`, including those that it has as delivered after that time.
    /// A backup does not record when a delayed event was accepted.
    pub(super) async fn add_delayed(
        self,
        partition: &mut Partition,
        later: &Partition,
        until_ms: i64,
    ) -> Result<OmittedChanges, Error> {
        let mut known = self.due_events(partition, i64::MAX).await?;
        let restored_end = partition.restored_end();
        let delayed_directory = paths::delayed(self.directory);
        let delivered = later.objects.iter().filter(|object| object.end > restored_end);
        let delivered = delivered.map(|object| (self.directory, object, restored_end));
        let waiting = later.delayed.iter().map(|object| (delayed_directory.as_str(), object, 0));

        let mut too_new = 0;
        for (directory, object, from) in delivered.chain(waiting) {
            let mut numbers = BTreeSet::new();
            let mut batches = read_object(self.location, directory, self.index, object).await?;
            batches.retain(|batch| batch.header().base_offset >= from && batch.header().producer.is_none());
            for batch in batches {
                for (index, record) in batch.records().map_err(|error| self.corrupt(&error))? {
                    let event = Event::decode(record.clone()).unwrap_or_default();
                    if event.deliver_at_ms == 0 || take_earliest(&mut known, &sha256(&record), i64::MAX).is_some() {
                        continue;
                    }
                    if event.time_ms <= until_ms {
                        numbers.insert(batch.header().base_offset + u64::from(index));
                    } else {
                        too_new += 1;
                    }
                }
            }
            if !numbers.is_empty() {
                let directory = directory.to_owned();
                partition.later_delayed.push(SelectedEvents { directory, object: object.clone(), numbers });
            }
        }
        Ok(OmittedChanges { too_new, cancelled: known.values().map(BTreeSet::len).sum() })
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

/// Keeps the events whose numbers are selected, and numbers them from `count`, which it advances.
pub(crate) fn select(
    batches: Vec<Batch>,
    is_selected: impl Fn(u64) -> bool,
    count: &mut u64,
) -> Result<Vec<Batch>, BatchError> {
    let mut selected = Vec::new();
    for batch in batches {
        let indexes = (0..batch.count()).filter(|index| is_selected(batch.header().base_offset + u64::from(*index)));
        let events: Vec<_> = indexes.map(|index| index..index + 1).collect();
        let is_whole = events.len() == batch.count() as usize;
        for packed in if is_whole { vec![batch.bytes().clone()] } else { batch.parts(&events)? } {
            let part = numbered(packed, *count)?;
            *count = part.header().end_offset();
            selected.push(part);
        }
    }
    Ok(selected)
}
