//! Appends: verifies each batch, then assigns its offsets.

use std::borrow::Cow;

use bytes::Bytes;
use weft_batch::{Batch, BatchError, Producer, Stamp};
use weft_cluster_base::ids::{Epoch, GroupId, LogPosition, Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::{Append, ConditionVerdict, Sequencing, Skipped};
use weft_proto::v1::{DuplicateEvent, ErrorCode, WriteMode};

use super::delayed::TicketEnd;
use super::duplicates::remaining_ids;
use super::outbox::is_shard;
use super::outputs::is_output_producer;
use super::producers::KeptBatch;
use super::seen::FirstAppend;
use super::skipped::{SkippedEvents, detached};
use super::{AppendResult, EventId, Outcome, Refusal, State, StoredBatch};
use crate::key_index::CONDITION_FAILED_MESSAGE;

/// A committed entry contains a corrupt batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("append {index} of the entry, for {partition}, is damaged: {error}")]
pub struct ApplyError {
    /// The index of the append in the entry.
    pub index: usize,
    pub partition: PartitionId,
    pub error: BatchError,
}

/// An append whose batch has been verified.
pub(super) struct CheckedAppend {
    partition: PartitionId,
    /// The events to store; `None` if all are skipped.
    batch: Option<Batch>,
    skipped: Option<Box<Skipped>>,
    /// The leader's evaluation of a conditional publish.
    verdict: Option<ConditionVerdict>,
    /// Published with ACCEPTED.
    accepted: bool,
    /// If published with HANDLED, the groups to wait for. Empty means all groups.
    awaited: Option<Vec<GroupId>>,
    /// Whether the ID is deduplicated even if the batch is delayed. Never set below feature level 3.
    dedup_delayed: bool,
    /// Whether a delayed event can be found, and replace others, by ID. Never set below feature level 6.
    indexes_delayed: bool,
    /// Always `Strict` below feature level 3.
    sequencing: Sequencing,
    /// The IDs to deduplicate. `None` below feature level 7.
    ids: Option<Vec<EventId>>,
    /// The events whose originals are in other partitions.
    elsewhere: Vec<DuplicateEvent>,
}

impl CheckedAppend {
    /// Returns the producer, if there is one, and the number of sequence numbers that the append uses.
    fn span(&self) -> Option<(Producer, u32)> {
        if let Some(skipped) = &self.skipped {
            return Some((skipped.producer(), skipped.span));
        }
        let header = self.batch.as_ref()?.header();
        Some((header.producer?, header.count))
    }

    fn is_transactional(&self) -> bool {
        matches!(self.sequencing, Sequencing::Transactional | Sequencing::TransactionalOldest)
    }

    /// Returns the IDs that a partition with a window deduplicates.
    fn deduplicated_ids(&self, batch: &Batch, is_delayed: bool) -> Cow<'_, [EventId]> {
        if let Some(ids) = &self.ids {
            return ids.into();
        }
        // Dead letters are copies with the ID of their original, so they are not deduplicated.
        let is_dead_letter = |producer: Producer| is_shard(producer) && !is_output_producer(producer.id);
        if batch.header().producer.is_some_and(is_dead_letter)
            || self.is_transactional()
            || (is_delayed && !self.dedup_delayed)
        {
            return Cow::default();
        }
        let with_flag = |id: EventId| EventId { replaces: id.replaces && self.indexes_delayed, ..id };
        EventId::read_single(batch).into_iter().map(with_flag).collect()
    }
}

pub(super) fn check_all(appends: Vec<Append>, indexes_delayed: bool) -> Result<Vec<CheckedAppend>, ApplyError> {
    let read = |(index, append): (usize, Append)| {
        let partition = PartitionId { topic: TopicId(append.topic), index: append.partition };
        let sequencing = append.sequencing();
        let skipped = append.skipped.as_ref().map(detached);
        let batch = (skipped.is_none() || !append.packed.is_empty()).then(|| read(append.packed)).transpose();
        let batch = batch.map_err(|error| ApplyError { index, partition, error })?;
        if skipped.as_ref().is_some_and(|skipped| !skipped.describes(batch.as_ref().map(Batch::header))) {
            return Err(ApplyError { index, partition, error: BatchError::Range("skipped") });
        }
        let count = batch.as_ref().map_or(0, Batch::count);
        let invalid_ids = ApplyError { index, partition, error: BatchError::Range("ids") };
        let ids = append.ids.as_ref().map(|ids| EventId::from_proto(ids, count).ok_or(invalid_ids)).transpose()?;
        let awaited = append.awaited.map(|awaited| awaited.groups.into_iter().map(GroupId).collect());
        Ok(CheckedAppend {
            partition,
            batch,
            skipped,
            verdict: append.verdict,
            accepted: append.accepted,
            awaited,
            dedup_delayed: append.dedup_delayed,
            indexes_delayed,
            sequencing,
            ids,
            elsewhere: append.ids.map(|ids| ids.elsewhere).unwrap_or_default(),
        })
    };

    // Collecting into a `Result` would hide the length from the allocation.
    let mut checked = Vec::with_capacity(appends.len());
    for append in appends.into_iter().enumerate() {
        checked.push(read(append)?);
    }
    Ok(checked)
}

pub(super) fn read(packed: Bytes) -> Result<Batch, BatchError> {
    let batch = Batch::parse(packed)?;
    batch.check_body()?;
    Ok(batch)
}

impl State {
    /// Checks whether a batch can be stored, without regard to its sequence numbers.
    ///
    /// # Errors
    /// `UNKNOWN_PARTITION`, `TOO_LARGE`, or `FAILED_PRECONDITION` if the partition has no offsets left.
    pub(super) fn admit(&self, id: PartitionId, batch: &Batch) -> Result<(), Refusal> {
        let partition = self.partitions.get(&id).ok_or_else(|| Refusal::unknown_partition(id))?;
        let bytes = batch.record_bytes_max();
        let max = partition.event_bytes_max();
        if !batch.fits(max) {
            let message = format!("an event of {bytes} bytes, the topic allows {max}");
            return Err(Refusal::over(ErrorCode::TooLarge, "event_bytes_max", u64::from(max), message));
        }
        if partition.next_offset().0.checked_add(u64::from(batch.count())).is_none_or(|end| end == u64::MAX) {
            return Err(Refusal::new(ErrorCode::FailedPrecondition, format!("partition {id} has no offsets left")));
        }
        Ok(())
    }

    /// Applies an append, and adds its result to `out`.
    pub(super) fn append(&mut self, at: LogPosition, append: &CheckedAppend, out: &mut Outcome) {
        let (result, duplicates) =
            self.try_append(at, append).unwrap_or_else(|refusal| (AppendResult::Refused(refusal), Vec::new()));
        if !duplicates.is_empty() {
            out.duplicates.insert(out.appends.len(), duplicates);
        }
        out.appends.push(result);
    }

    /// Returns the result for a batch without its duplicates, and those.
    fn try_append(
        &mut self,
        at: LogPosition,
        append: &CheckedAppend,
    ) -> Result<(AppendResult, Vec<DuplicateEvent>), Refusal> {
        let id = append.partition;
        let partition = self.partitions.get(&id).ok_or_else(|| Refusal::unknown_partition(id))?;
        let epoch = Epoch(at.term);
        let is_transactional = append.is_transactional();
        let originals_from = match is_transactional || partition.transactions.is_some() {
            true => partition.check_transaction(append.span().map(|(producer, _)| producer), is_transactional)?,
            false => Offset(0),
        };
        if let Some((producer, span)) = append.span()
            && let Some(original) = partition.producers.find(producer, span, append.accepted, append.sequencing)?
        {
            // The earlier transaction may be aborted, so its receipt must not acknowledge a batch of this one.
            if original.base_offset < originals_from {
                let message = format!("sequence {} belongs to an earlier transaction", producer.first_sequence);
                return Err(Refusal::new(ErrorCode::FailedPrecondition, message));
            }
            return Ok(self.resent(append, original));
        }
        if partition.is_mirrored() {
            return Err(Refusal::new(
                ErrorCode::NotReady,
                format!("partition {id} is read-only until its mirror is promoted"),
            ));
        }
        // Outputs and dead letters belong to earlier acks, and an accepted batch has its receipt.
        if self.write_mode.mode != 0 && !append.span().is_some_and(|(producer, _)| is_shard(producer)) {
            let continues = append.accepted || append.verdict.is_some() && self.accepts_as_lock(append.batch.as_ref());
            self.reject_from(if continues { WriteMode::Sealed } else { WriteMode::ReadOnly })?;
        }
        let Some(batch) = &append.batch else {
            let skipped = append.skipped.clone().expect("an append without a batch skips its events");
            return Ok((self.skip_all(id, epoch, skipped), Vec::new()));
        };
        self.admit(id, batch)?;

        // Before a batch is stored, the log time in its header is the time at which it is due.
        let is_delayed = batch.header().log_time_ms > self.log_time.0;
        let ids = match partition.dedup_window_ms {
            0 => Cow::default(),
            _ => append.deduplicated_ids(batch, is_delayed),
        };
        let repeated = self.duplicate_indexes(id, &ids, &append.elsewhere);
        if repeated.is_empty() {
            return Ok((self.append_new(at, append, batch, &ids, &[])?, Vec::new()));
        }
        // The session of a single event records the original's position, so a resend gets it even after the window.
        if batch.count() == 1
            && append.elsewhere.is_empty()
            && let Some(first) = self.seen.get(id, &ids[0])
        {
            return Ok((self.store_nothing(append, first, 1, &[]), Vec::new()));
        }

        let damaged = |error| Refusal::new(ErrorCode::InvalidArgument, format!("the batch is damaged: {error}"));
        let result = match batch.without(&repeated).map_err(damaged)? {
            Some(rest) => self.append_new(at, append, &rest, &remaining_ids(&ids, &repeated), &repeated)?,
            None => {
                let end = FirstAppend { offset: partition.end(), epoch, ticket: None, at: self.log_time };
                self.store_nothing(append, end, 0, &repeated)
            }
        };
        Ok((result, self.originals(id, &repeated, &ids, &append.elsewhere)))
    }

    /// Returns the original result of a batch that its producer has sent again.
    fn resent(&self, append: &CheckedAppend, original: &KeptBatch) -> (AppendResult, Vec<DuplicateEvent>) {
        let valid_count = original.skipped.as_ref().map_or(original.count, |skipped| skipped.stored_count());
        let result = AppendResult::Duplicate {
            partition: append.partition,
            base_offset: original.base_offset,
            count: valid_count.saturating_sub(original.duplicates.len() as u32),
            epoch: original.epoch,
            ticket: original.ticket,
            skipped: original.skipped.clone(),
        };
        // If other events are skipped this time, the indexes of the IDs refer to other events.
        let (ids, elsewhere) = match &append.ids {
            Some(ids) if append.skipped == original.skipped => (&ids[..], &append.elsewhere[..]),
            _ => Default::default(),
        };
        (result, self.originals(append.partition, &original.duplicates, ids, elsewhere))
    }

    /// Stores or delays a batch whose `ids` are new. `removed` has the indexes of the duplicates that were taken out of it.
    fn append_new(
        &mut self,
        at: LogPosition,
        append: &CheckedAppend,
        batch: &Batch,
        ids: &[EventId],
        removed: &[u32],
    ) -> Result<AppendResult, Refusal> {
        let id = append.partition;
        let epoch = Epoch(at.term);
        let log_time = self.log_time;
        if let Some(verdict) = append.verdict {
            if verdict.log_index != at.index {
                let message = "the shard changed while the condition was evaluated";
                return Err(Refusal::new(ErrorCode::NotReady, message.into()));
            }
            if !verdict.holds {
                let failed = || Refusal::new(ErrorCode::ConditionFailed, CONDITION_FAILED_MESSAGE.into());
                let (producer, span) = append.span().ok_or_else(failed)?;
                let skipped = Skipped { condition_failed: true, ..Skipped::new(producer, span, 0..span) };
                return Ok(self.skip_all(id, epoch, Box::new(skipped)));
            }
        }
        if !ids.is_empty() {
            self.seen.check_capacity(id)?;
        }
        if batch.header().log_time_ms > log_time.0 {
            return self.delay(at, append, batch, ids, removed);
        }

        let awaited = append.awaited.as_ref().map(|groups| self.awaited_groups(id, groups)).transpose()?;
        if let Some(groups) = &awaited {
            self.awaited.ensure_capacity(log_time, batch.count(), groups.len())?;
        }
        let first = FirstAppend { offset: self.partition_mut(id).next_offset(), epoch, ticket: None, at: log_time };
        self.use_sequences(append, first, removed);
        let stored = self.store(at, id, batch).expect("`admit` accepted the batch");
        if append.is_transactional()
            && let Some(producer) = batch.header().producer
        {
            self.partition_mut(id).add_to_transaction(producer.id, stored.base_offset);
        }
        for event in ids {
            let offset = Offset(stored.base_offset.0 + u64::from(event.index));
            self.seen.remember(id, event.seen_key(), FirstAppend { offset, ..first });
            if event.replaces {
                self.delayed.end_by_id(id, event.key, TicketEnd::Delivered(offset));
            }
        }
        if let Some(groups) = awaited {
            self.awaited.add(id, stored.base_offset.0, stored.count, &groups, log_time);
        }
        Ok(AppendResult::Stored(stored))
    }

    /// Advances a producer's session past a batch of duplicates, whose receipt covers `count` events at `position`.
    fn store_nothing(
        &mut self,
        append: &CheckedAppend,
        position: FirstAppend,
        count: u32,
        removed: &[u32],
    ) -> AppendResult {
        self.use_sequences(append, position, removed);
        AppendResult::Duplicate {
            partition: append.partition,
            base_offset: position.offset,
            count,
            epoch: position.epoch,
            ticket: position.ticket,
            skipped: append.skipped.clone(),
        }
    }

    /// Advances a producer's session past a batch that stores nothing.
    fn skip_all(&mut self, id: PartitionId, epoch: Epoch, skipped: Box<Skipped>) -> AppendResult {
        let log_time = self.log_time;
        let partition = self.partition_mut(id);
        let kept = KeptBatch {
            first_sequence: skipped.first_sequence,
            count: skipped.span,
            base_offset: partition.end(),
            epoch,
            ticket: None,
            skipped: Some(skipped.clone()),
            duplicates: Box::default(),
        };
        let evicted_active = partition.producers.stored(skipped.producer(), kept, log_time);
        self.evicted_active_producer |= evicted_active;
        AppendResult::Skipped { partition: id, epoch, skipped }
    }

    /// Advances the session of an append's producer, if it has one, and records the outcome for resends.
    fn use_sequences(&mut self, append: &CheckedAppend, position: FirstAppend, duplicates: &[u32]) {
        let Some((producer, count)) = append.span() else { return };
        let kept = KeptBatch {
            first_sequence: producer.first_sequence,
            count,
            base_offset: position.offset,
            epoch: position.epoch,
            ticket: position.ticket,
            skipped: append.skipped.clone(),
            duplicates: duplicates.into(),
        };
        let log_time = self.log_time;
        let evicted_active = self.partition_mut(append.partition).producers.stored(producer, kept, log_time);
        self.evicted_active_producer |= evicted_active;
    }

    /// Assigns a batch the next offsets of a partition. Returns `None` if the partition is unknown or has no offsets
    /// left.
    pub(super) fn store(&mut self, at: LogPosition, id: PartitionId, batch: &Batch) -> Option<StoredBatch> {
        let log_time = self.log_time;
        let count = batch.count();
        let partition = self.partitions.get_mut(&id)?;
        let base_offset = partition.next_offset();
        base_offset.0.checked_add(u64::from(count)).filter(|end| *end < u64::MAX)?;
        let bytes = u64::from(batch.header().len);
        let retention = *partition.retention();
        let follows_aborts = partition.transactions.as_mut().is_some_and(|it| it.take_segment_break());
        let begins_segment = partition.filling.add(&retention, log_time, bytes) || follows_aborts;
        let was_limited = partition.is_subject_to_retention();
        let follows_gap = partition.skip_to_floor();
        partition.extend(count);
        assert_eq!(partition.end().0, base_offset.0 + u64::from(count), "offsets are dense");
        if partition.is_subject_to_retention() && !was_limited {
            self.update_retention_index(id);
        }
        Some(StoredBatch { begins_segment, follows_gap, ..stored(at, id, base_offset, log_time, batch) })
    }

    /// Holds a batch until it is due. For its producer, and for its `ids`, it counts as stored.
    fn delay(
        &mut self,
        at: LogPosition,
        append: &CheckedAppend,
        batch: &Batch,
        ids: &[EventId],
        removed: &[u32],
    ) -> Result<AppendResult, Refusal> {
        let id = append.partition;
        self.delayed.check(batch.count())?;
        let (ticket, bucket) = self.delayed.add(id, batch, Millis(batch.header().log_time_ms));
        let log_time = self.log_time;
        let offset = self.partition_mut(id).end();
        let first = FirstAppend { offset, epoch: Epoch(at.term), ticket: Some(ticket), at: log_time };
        self.use_sequences(append, first, removed);
        for event in ids {
            self.seen.remember(
                id,
                event.seen_key(),
                FirstAppend { ticket: Some(ticket + u64::from(event.index)), ..first },
            );
        }
        if append.indexes_delayed {
            self.index_delayed(id, ids, ticket);
        }
        let stored = stored(at, bucket, Offset(ticket), log_time, batch);
        Ok(AppendResult::Delayed { partition: id, ticket, stored })
    }

    /// Lets the events of a new delayed batch be found by ID. Those that ask for it replace the others with their ID.
    pub(super) fn index_delayed(&mut self, id: PartitionId, ids: &[EventId], first_ticket: u64) {
        for event in ids {
            let ticket = first_ticket + u64::from(event.index);
            if event.replaces {
                self.delayed.end_by_id(id, event.key, TicketEnd::Replaced(ticket));
            }
            self.delayed.index(id, event.key, ticket);
        }
    }

    /// Returns the groups to wait for: those in `named`, or all groups if it is empty.
    fn awaited_groups(&self, id: PartitionId, named: &[GroupId]) -> Result<Vec<GroupId>, Refusal> {
        let partition = self.partitions.get(&id).ok_or_else(|| Refusal::unknown_partition(id))?;
        if let Some(gone) = named.iter().find(|group| partition.group(**group).is_none()) {
            let message = format!("group {gone}, which is to be waited for, is not on this partition (yet)");
            return Err(Refusal::new(ErrorCode::NotReady, message));
        }
        let all = || partition.groups().map(|(group, _)| group).collect();
        Ok(if named.is_empty() { all() } else { named.to_vec() })
    }

    pub(super) fn partition_mut(&mut self, id: PartitionId) -> &mut super::Partition {
        self.partitions.get_mut(&id).expect("looked up before")
    }
}

pub(super) fn stored(
    at: LogPosition,
    id: PartitionId,
    base_offset: Offset,
    log_time: Millis,
    batch: &Batch,
) -> StoredBatch {
    let header = batch.stamp(stamp(id, at, base_offset, log_time));
    let count = batch.count();
    let epoch = Epoch(at.term);
    let body = batch.body();
    StoredBatch { partition: id, base_offset, count, epoch, begins_segment: false, follows_gap: false, header, body }
}

fn stamp(id: PartitionId, at: LogPosition, base_offset: Offset, log_time: Millis) -> Stamp {
    Stamp {
        topic: id.topic.0,
        partition: id.index,
        base_offset: base_offset.0,
        term: at.term,
        raft_index: at.index,
        log_time_ms: log_time.0,
    }
}
