//! A session's state across all partitions and producers: routing, retries and results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weft_batch::{BatchError, Limits, hashing};
use weft_common::Backoff;
use weft_common::rng::SeededRng;
use weft_proto::v1::publish_answer::Result as Answered;
use weft_proto::v1::{Ack, Event, EventBatch, PublishAnswer, PublishBatch, Receipt, RejectedEvent, Topic};

use super::Settings;
use super::account::{Account, AccountId, Origin};
use super::partition_queue::{Batch, Identity, Outcome, PartitionQueue, Reply};
use crate::error::{Error, ErrorCode, Retry};

/// The delay before a rejected batch is resent.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(10), Duration::from_millis(100));
/// Caps a node's `retry_after_ms`, because the cause can end sooner, for example if a quota is raised.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);

/// Batches with their final results. Their futures are resolved after the lock is released.
pub(crate) type Finished = Vec<(Batch, Result<Receipt, Error>)>;

pub(crate) struct ProducerState {
    queues: Vec<PartitionQueue>,
    /// The limits and the identity with which a partition's queue starts.
    limits: Limits,
    identity: Identity,
    /// The partitions that have buffered or queued events.
    active: BTreeSet<usize>,
    /// The partition of each request in flight, by request ID.
    in_flight: BTreeMap<u64, usize>,
    next_request: u64,
    /// The partition that receives keyless events until its batch is full.
    keyless: usize,
    partitioner: crate::Partitioner,
    deduplicates: bool,
    /// The producers that have not been dropped.
    accounts: BTreeMap<AccountId, Account>,
    /// The producer that joined last.
    last_account: AccountId,
    /// The number of producers that are not closed.
    open_accounts: usize,
    /// The latest error that caused a retry, until the next receipt.
    waits_for: Option<Error>,
    /// Set if the connected node could not reach a shard leader, so another node should be tried.
    failover_reason: Option<Error>,
    /// Whether the producer copies batches from another log. Their sequence numbers record the copy's progress, so no
    /// batch may shift into the numbers of a failed one: a resumed copy would skip some events and duplicate others.
    copies: bool,
    /// Why the session has ended.
    pub(crate) ended: Option<Error>,
    rng: SeededRng,
    settings: Settings,
}

impl ProducerState {
    /// Creates the state with one producer, which has the default [`AccountId`].
    pub(crate) fn new(
        topic: &Topic,
        identity: Identity,
        keyless: u64,
        rng: SeededRng,
        settings: Settings,
    ) -> ProducerState {
        let event_bytes = topic.event_bytes_max as usize;
        let deduplicates = topic.dedup_window_ms > 0;
        let ids_alone = deduplicates && !settings.batches_ids;
        let batch_bytes = settings.batch_bytes;
        let compression = settings.compression;
        let limits = Limits { batch_bytes, event_bytes, ids_alone, compression, ..Limits::default() };
        let mut state = ProducerState {
            queues: Vec::new(),
            limits,
            identity,
            keyless: usize::try_from(keyless % u64::from(topic.partitions)).expect("below the number of partitions"),
            partitioner: topic.partitioner(),
            deduplicates,
            active: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            next_request: 1,
            accounts: BTreeMap::from([(AccountId::default(), Account::default())]),
            last_account: AccountId::default(),
            open_accounts: 1,
            waits_for: None,
            failover_reason: None,
            copies: false,
            ended: None,
            rng,
            settings,
        };
        state.grow(topic.partitions);
        state
    }

    /// Returns the highest partition count that the topic is known to have.
    pub(crate) fn partitions(&self) -> u32 {
        u32::try_from(self.queues.len()).expect("made from a u32")
    }

    /// Adds the partitions that the topic has gained. Buffered events keep theirs, because they may be stored there.
    pub(crate) fn grow(&mut self, partitions: u32) {
        for index in self.partitions()..partitions {
            let queue = PartitionQueue::new(index, self.limits, self.identity, Instant::now());
            self.queues.push(if self.settings.ack == Ack::Accepted { queue.with_gaps() } else { queue });
        }
    }

    /// Adds a producer, unless the session is about to end or belongs to a copy.
    pub(crate) fn join(&mut self) -> Option<AccountId> {
        if self.ended.is_some() || self.is_closing() || self.copies {
            return None;
        }
        self.last_account.0 += 1;
        self.open_accounts += 1;
        self.accounts.insert(self.last_account, Account::default());
        Some(self.last_account)
    }

    /// Returns whether the session has only ever had one producer. If so, no other can join it from now on.
    pub(crate) fn reserve_for_copy(&mut self) -> bool {
        self.copies = self.last_account == AccountId::default();
        self.copies
    }

    pub(crate) fn account(&mut self, id: AccountId) -> &mut Account {
        self.accounts.get_mut(&id).expect("an account exists until its producer is dropped")
    }

    /// Stops accepting a producer's events.
    pub(crate) fn close(&mut self, id: AccountId) {
        if !std::mem::replace(&mut self.account(id).is_closed, true) {
            self.open_accounts -= 1;
        }
    }

    /// Forgets a dropped producer. Its buffered events are still sent.
    pub(crate) fn leave(&mut self, id: AccountId) {
        self.close(id);
        self.accounts.remove(&id);
    }

    /// Returns whether all producers are closed.
    pub(crate) fn is_closing(&self) -> bool {
        self.open_accounts == 0
    }

    /// Returns whether a producer's in-flight bytes are below their limit.
    pub(crate) fn has_capacity(&mut self, id: AccountId) -> bool {
        self.account(id).bytes < self.settings.in_flight_bytes_max
    }

    /// Returns why the session has ended, if it has. The producer's next flush then reports that too.
    pub(crate) fn termination(&mut self, id: AccountId) -> Option<Error> {
        let error = self.ended.clone()?;
        self.account(id).first_error.get_or_insert_with(|| error.clone());
        Some(error)
    }

    /// Returns the origin of a producer's next event, or why it accepts none.
    pub(crate) fn check_open(&mut self, id: AccountId) -> Result<Origin, Error> {
        if let Some(error) = self.termination(id) {
            return Err(error);
        }
        let account = self.account(id);
        if account.is_closed { Err(Error::Closed) } else { Ok(Origin { account: id, generation: account.generation }) }
    }

    /// Packs an event into its partition. Returns whether to wake the sender task.
    pub(crate) fn push(
        &mut self,
        id: AccountId,
        event: &Event,
        reply: Option<Reply>,
        now_ms: i64,
    ) -> Result<bool, Error> {
        let origin = self.check_open(id)?;
        let required = hashing::required_partition(event, self.partitioner, self.partitions(), self.deduplicates);
        let index = required.map_or(self.keyless, |partition| partition as usize);
        let pushed = self.queues[index].push(event, reply, now_ms, origin).map_err(|error| unpackable(&error))?;
        if required.is_none() && pushed.sealed {
            self.keyless = (index + 1) % self.queues.len();
        }
        self.account(id).add(1, pushed.bytes);
        if pushed.wake {
            self.active.insert(index);
        }
        Ok(pushed.wake)
    }

    /// Queues a batch from another log, starting at `first_sequence`. Requires [`ProducerState::reserve_for_copy`].
    pub(crate) fn copy(
        &mut self,
        id: AccountId,
        partition: u32,
        first_sequence: u64,
        batch: &weft_batch::Batch,
    ) -> Result<(), Error> {
        let origin = self.check_open(id)?;
        let index = partition as usize;
        let queue = self.queues.get_mut(index);
        let queue = queue.ok_or_else(|| Error::invalid(format!("the topic has no partition {partition}")))?;
        let bytes = queue.copy(batch, first_sequence, origin, Instant::now()).ok_or_else(|| {
            Error::invalid(format!("{first_sequence} is not the next sequence number of partition {partition}"))
        })?;
        self.copies = true;
        self.account(id).add(batch.count(), bytes);
        self.active.insert(index);
        Ok(())
    }

    /// Seals the open batches that hold a producer's events, and starts its next flush generation. Returns the one that ended.
    pub(crate) fn begin_flush(&mut self, id: AccountId) -> u64 {
        let now = Instant::now();
        for index in &self.active {
            if self.queues[*index].is_gathering_for(id) {
                self.queues[*index].seal(now);
            }
        }
        let account = self.account(id);
        account.generation += 1;
        account.generation - 1
    }

    /// Returns whether no event is buffered, queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_empty()
    }

    /// Returns the error that is currently causing retries.
    pub(crate) fn waits_for(&self) -> Option<Error> {
        self.waits_for.clone()
    }

    /// The batches that are due now.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<PublishBatch> {
        let mut batches = Vec::new();
        let active: Vec<usize> = self.active.iter().copied().collect();
        for index in active {
            let queue = &mut self.queues[index];
            let partition = queue.partition;
            while let Some(packed) = queue.next(self.next_request, now, self.settings.linger) {
                self.in_flight.insert(self.next_request, index);
                batches.push(PublishBatch { request_id: self.next_request, partition, packed, is_copy: self.copies });
                self.next_request += 1;
            }
        }
        batches
    }

    /// Returns the next linger, backoff or expiry deadline. Batches that are blocked by the send window have only the
    /// last.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let timeout = self.settings.timeout;
        let queues = || self.active.iter().map(|index| &self.queues[*index]);
        let send = queues().filter_map(|queue| queue.deadline(self.settings.linger)).min();
        let expire = queues().filter_map(PartitionQueue::oldest).min().map(|sealed| sealed + timeout);
        send.into_iter().chain(expire).min()
    }

    /// When the oldest unanswered request was sent.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.active.iter().filter_map(|index| self.queues[*index].waiting_since()).min()
    }

    /// Handles the response to one batch.
    pub(crate) fn handle_answer(&mut self, answer: PublishAnswer, finished: &mut Finished) {
        let Some(index) = self.in_flight.remove(&answer.request_id) else { return };
        let queue = &mut self.queues[index];
        let mut rest = Duration::ZERO;
        let error = match answer.result {
            Some(Answered::Receipt(receipt)) => {
                self.waits_for = None;
                if let Some(batch) = queue.stored(answer.request_id) {
                    self.finish(index, batch, Ok(receipt), finished);
                }
                return;
            }
            Some(Answered::Error(mut error)) => {
                // Partitions are never removed, so the node has yet to learn of this one.
                if error.code() == ErrorCode::UnknownPartition {
                    error.set_retry(weft_proto::v1::Retry::Same);
                }
                rest = Duration::from_millis(error.retry_after_ms.into()).min(RETRY_AFTER_MAX);
                Error::from(error)
            }
            None => Error::unknown("the node sent an empty response"),
        };
        let pause = BACKOFF.pause(queue.tries(), self.rng.roll()).max(rest);
        match queue.refused(answer.request_id, &error, Instant::now(), pause) {
            (Outcome::Fatal, _) => {
                // A deleted topic has no events, whatever became of the other batches in flight.
                if error.code() == ErrorCode::UnknownTopic {
                    self.lost(&error);
                }
                self.end(error, finished);
            }
            (Outcome::Done, Some(batch)) => self.fail(index, batch, error, finished),
            // Half a batch would be stored.
            (Outcome::Split, _) if self.copies => self.end(error, finished),
            (Outcome::Split, _) => {}
            (Outcome::Done | Outcome::Retry, _) => {
                tracing::debug!(%error, partition = index, "retrying a batch");
                if is_leader_unreachable(&error) {
                    self.failover_reason = Some(error.clone());
                }
                self.waits_for = Some(error);
            }
        }
    }

    /// Takes the reason to fail over to another node, if there is one.
    pub(crate) fn take_failover_reason(&mut self) -> Option<Error> {
        self.failover_reason.take()
    }

    /// Handles the end of the stream with `error`. All unacknowledged batches will be resent.
    pub(crate) fn lost(&mut self, error: &Error) {
        self.in_flight.clear();
        for index in &self.active {
            if proves_not_stored(error) {
                self.queues[*index].withdraw_requests();
            }
            self.queues[*index].lost();
        }
    }

    /// Fails all events with `error` after the stream was lost. The producer stays usable, unless it copies.
    pub(crate) fn fail_pending(&mut self, error: &Error, finished: &mut Finished) {
        let now = Instant::now();
        for index in self.active.clone() {
            self.queues[index].seal(now);
            while let Some((batch, _)) = self.queues[index].expire(now) {
                let error = error_of(&batch, error);
                self.fail(index, batch, error, finished);
            }
        }
    }

    /// Fails the batches that have exceeded the producer's timeout.
    pub(crate) fn expire(&mut self, now: Instant, last: Option<&Error>, finished: &mut Finished) {
        let Some(limit) = now.checked_sub(self.settings.timeout) else { return };
        let active: Vec<usize> = self.active.iter().copied().collect();
        for index in active {
            while let Some((batch, unknown)) = self.queues[index].expire(limit) {
                let why = self.waits_for.as_ref().or(last);
                let message = why.map_or_else(|| "no response".into(), Error::to_string);
                let message = format!("gave up after {:?}: {message}", self.settings.timeout);
                let error = match why {
                    _ if unknown => Error::unknown(message),
                    // Keep the node's error code, so that a full disk is not reported as a lost connection.
                    Some(Error::Refused { code, retry, owner, .. }) => Error::Refused {
                        code: *code,
                        message: message.into(),
                        retry: *retry,
                        owner: *owner,
                        lost: None,
                    },
                    _ => Error::Unreachable(message.into()),
                };
                self.fail(index, batch, error, finished);
            }
        }
    }

    /// Fails a batch permanently. This terminates a copying producer.
    fn fail(&mut self, index: usize, batch: Batch, error: Error, finished: &mut Finished) {
        self.finish(index, batch, Err(error.clone()), finished);
        if self.copies {
            self.end(error, finished);
        }
    }

    /// Finds a batch that must be resent as separate events.
    pub(crate) fn needing_unpacking(&mut self) -> Option<(Identity, EventBatch)> {
        // A copy must not skip events, and waiting for groups would stall the other partitions.
        let may_unpack = !self.copies && self.settings.ack != Ack::Handled;
        for index in &self.active {
            let queue = &mut self.queues[*index];
            if queue.needs_unpacking() {
                match queue.unpacked().filter(|_| may_unpack) {
                    None => drop(queue.end_unpacking(false, Instant::now())),
                    unpacked => return unpacked,
                }
            }
        }
        None
    }

    /// Handles the result of an unpacked resend: a receipt and the skipped events, or `None` after a final error.
    pub(crate) fn end_unpacking(
        &mut self,
        partition: u32,
        stored: Option<(Receipt, Vec<RejectedEvent>)>,
        finished: &mut Finished,
    ) {
        let index = partition as usize;
        let batch = self.queues[index].end_unpacking(stored.is_some(), Instant::now());
        let Some((mut batch, (receipt, rejected))) = batch.zip(stored) else { return };
        for rejected in rejected.into_iter().rev() {
            if let Some(event) = batch.remove_event(rejected.index) {
                self.finish(index, event, Err(rejected.error.unwrap_or_default().into()), finished);
            }
        }
        self.finish(index, batch, Ok(receipt), finished);
    }

    /// Finds a partition that needs a new identity.
    pub(crate) fn needing_identity(&self) -> Option<usize> {
        self.active.iter().copied().find(|index| self.queues[*index].needs_identity())
    }

    /// Switches a partition to a new identity. Batches that may be stored under the old one fail with an unknown
    /// outcome.
    pub(crate) fn renumber(&mut self, index: usize, identity: Identity, finished: &mut Finished) {
        for batch in self.queues[index].renumber(identity) {
            let error = Error::unknown("it may be stored, and its producer's sequence cannot continue");
            self.finish(index, batch, Err(error), finished);
        }
        self.retire(index);
    }

    /// Ends the session: batches that are certainly not stored fail with `error`, and the others with an unknown outcome.
    pub(crate) fn end(&mut self, error: Error, finished: &mut Finished) {
        self.in_flight.clear();
        let now = Instant::now();
        for index in std::mem::take(&mut self.active) {
            let batches = self.queues[index].drain(now);
            for batch in batches {
                let error = error_of(&batch, &error);
                self.count(&batch, Some(&error));
                finished.push((batch, Err(error)));
            }
        }
        // Deleting a topic is no failure of a producer whose events have all completed.
        if error.code() != ErrorCode::UnknownTopic {
            for account in self.accounts.values_mut() {
                account.first_error.get_or_insert_with(|| error.clone());
            }
        }
        self.ended = Some(error);
    }

    fn finish(&mut self, index: usize, batch: Batch, result: Result<Receipt, Error>, finished: &mut Finished) {
        self.count(&batch, result.as_ref().err());
        self.retire(index);
        finished.push((batch, result));
    }

    fn count(&mut self, batch: &Batch, error: Option<&Error>) {
        for share in &batch.shares {
            if let Some(account) = self.accounts.get_mut(&share.origin.account) {
                account.complete(share, error);
            }
        }
    }

    /// Deactivates an idle partition, unless it still needs an identity.
    fn retire(&mut self, index: usize) {
        if self.queues[index].is_idle() && !self.queues[index].needs_identity() {
            self.active.remove(&index);
        }
    }
}

/// Returns the error of a batch that is given up because of `cause`.
fn error_of(batch: &Batch, cause: &Error) -> Error {
    if batch.may_be_stored() { Error::unknown(format!("it may be stored: {cause}")) } else { cause.clone() }
}

/// Returns whether a stream that ends with `error` has stored none of its unanswered batches. A node answers the frames that it
/// has accepted before it rejects one.
fn proves_not_stored(error: &Error) -> bool {
    use ErrorCode::{InvalidArgument, PermissionDenied, Unauthenticated, UnknownGroup, UnknownTopic};
    let is_rejection =
        matches!(error.code(), Unauthenticated | PermissionDenied | UnknownTopic | UnknownGroup | InvalidArgument);
    is_rejection && error.retry() == Retry::Never
}

/// Returns whether the node failed to reach the shard leader, so that another node might succeed. Errors such as a full
/// disk or queue come from the leader, and are the same through any node.
fn is_leader_unreachable(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::NotReady | ErrorCode::NoOwner | ErrorCode::OutcomeUnknown | ErrorCode::Deadline)
}

/// Converts the error of an event that can never be packed.
fn unpackable(error: &BatchError) -> Error {
    match error {
        // A maximum of 0 means that a flag contradicts its field.
        BatchError::EventTooLarge { .. } | BatchError::Attribute { max: 1.., .. } => {
            Error::refused(ErrorCode::TooLarge, error.to_string())
        }
        _ => Error::invalid(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
