//! The producer's state across all partitions: routing, memory accounting, flushes and counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weft_batch::{BatchError, Limits, hashing};
use weft_common::Backoff;
use weft_common::rng::SeededRng;
use weft_proto::v1::publish_answer::Result as Answered;
use weft_proto::v1::{Ack, Event, PublishAnswer, PublishBatch, Receipt, Topic};

use super::partition_queue::{Batch, Identity, Outcome, PartitionQueue, Reply};
use super::{Published, Settings};
use crate::error::{Error, ErrorCode, Retry};

/// The delay before a rejected batch is resent.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(10), Duration::from_millis(100));
/// Caps a node's `retry_after_ms`, because the cause can end sooner, for example if a quota is raised.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);

/// Batches with their final results. Their futures are resolved after the lock is released.
pub(crate) type Finished = Vec<(Batch, Result<Receipt, Error>)>;

pub(crate) struct ProducerState {
    queues: Vec<PartitionQueue>,
    /// The partitions that have buffered or queued events.
    active: BTreeSet<usize>,
    /// The partition of each request in flight, by request ID.
    in_flight: BTreeMap<u64, usize>,
    next_request: u64,
    /// The partition that receives keyless events until its batch is full.
    keyless: usize,
    /// Whether the topic has a deduplication window.
    deduplicates: bool,
    partitioner: crate::Partitioner,
    /// Bytes of the events that have not completed.
    bytes: usize,
    /// The current flush generation, and the number of incomplete batches in each generation.
    generation: u64,
    unanswered: BTreeMap<u64, usize>,
    counts: Published,
    first_error: Option<Error>,
    /// The latest error that caused a retry, until the next receipt.
    waits_for: Option<Error>,
    /// Set if the connected node could not reach a shard leader, so another node should be tried.
    failover_reason: Option<Error>,
    /// Whether the producer copies batches from another log. Their sequence numbers record the copy's progress, so no
    /// batch may shift into the numbers of a failed one: a resumed copy would skip some events and duplicate others.
    copies: bool,
    /// No more events are accepted.
    pub(crate) closing: bool,
    /// Why the producer has ended.
    pub(crate) ended: Option<Error>,
    rng: SeededRng,
    settings: Settings,
}

impl ProducerState {
    pub(crate) fn new(
        topic: &Topic,
        identity: Identity,
        keyless: u64,
        rng: SeededRng,
        settings: Settings,
    ) -> ProducerState {
        let event_bytes = topic.event_bytes_max as usize;
        let ids_alone = topic.dedup_window_ms > 0;
        let batch_bytes = settings.batch_bytes;
        let compression = settings.compression;
        let limits = Limits { batch_bytes, event_bytes, ids_alone, compression, ..Limits::default() };
        let now = Instant::now();
        let queue = |index| match PartitionQueue::new(index, limits, identity, now) {
            queue if settings.ack == Ack::Accepted => queue.with_gaps(),
            queue => queue,
        };
        let queues: Vec<PartitionQueue> = (0..topic.partitions).map(queue).collect();
        ProducerState {
            keyless: usize::try_from(keyless % queues.len() as u64).expect("below the number of queues"),
            deduplicates: ids_alone,
            partitioner: topic.partitioner(),
            queues,
            active: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            next_request: 1,
            bytes: 0,
            generation: 0,
            unanswered: BTreeMap::new(),
            counts: Published::default(),
            first_error: None,
            waits_for: None,
            failover_reason: None,
            copies: false,
            closing: false,
            ended: None,
            rng,
            settings,
        }
    }

    /// Returns whether the in-flight bytes are below their limit.
    pub(crate) fn has_capacity(&self) -> bool {
        self.bytes < self.settings.in_flight_bytes_max
    }

    /// Packs an event into its partition. Returns whether to wake the sender task.
    pub(crate) fn push(&mut self, event: &Event, reply: Option<Reply>, now_ms: i64) -> Result<bool, Error> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }
        if self.closing {
            return Err(Error::Closed);
        }
        let partitions = u32::try_from(self.queues.len()).expect("made from a u32");
        let required = hashing::required_partition(event, self.partitioner, partitions, self.deduplicates);
        let index = required.map_or(self.keyless, |partition| partition as usize);
        let pushed =
            self.queues[index].push(event, reply, now_ms, self.generation).map_err(|error| unpackable(&error))?;
        self.note_sealed(usize::from(pushed.sealed));
        if required.is_none() && pushed.sealed {
            self.keyless = (index + 1) % self.queues.len();
        }
        self.bytes += pushed.bytes;
        if pushed.wake {
            self.active.insert(index);
        }
        Ok(pushed.wake)
    }

    /// Queues a batch from another log, starting at `first_sequence`.
    pub(crate) fn copy(&mut self, partition: u32, first_sequence: u64, batch: &weft_batch::Batch) -> Result<(), Error> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }
        if self.closing {
            return Err(Error::Closed);
        }
        let index = partition as usize;
        let queue = self.queues.get_mut(index);
        let queue = queue.ok_or_else(|| Error::invalid(format!("the topic has no partition {partition}")))?;
        let bytes = queue.copy(batch, first_sequence, self.generation, Instant::now()).ok_or_else(|| {
            Error::invalid(format!("{first_sequence} is not the next sequence number of partition {partition}"))
        })?;
        self.copies = true;
        self.note_sealed(1);
        self.bytes += bytes;
        self.active.insert(index);
        Ok(())
    }

    fn note_sealed(&mut self, batches: usize) {
        if batches > 0 {
            *self.unanswered.entry(self.generation).or_default() += batches;
        }
    }

    /// Seals all open batches and starts a new flush generation. Returns the generation that ended.
    pub(crate) fn seal_all(&mut self) -> u64 {
        let now = Instant::now();
        let mut sealed = 0;
        for index in &self.active {
            sealed += usize::from(self.queues[*index].seal(self.generation, now));
        }
        self.note_sealed(sealed);
        self.generation += 1;
        self.generation - 1
    }

    /// Returns whether every batch up to and including `generation` has completed.
    pub(crate) fn is_flushed(&self, generation: u64) -> bool {
        self.unanswered.first_key_value().is_none_or(|(first, _)| *first > generation)
    }

    /// Returns whether no event is buffered, queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_empty()
    }

    /// Returns the first error since the last call, or else the counts.
    pub(crate) fn report(&mut self) -> Result<Published, Error> {
        match self.first_error.take() {
            None => Ok(self.counts),
            Some(error) => Err(error),
        }
    }

    /// Returns the counts of completed events.
    pub(crate) fn counts(&self) -> Published {
        self.counts
    }

    /// Returns the error that is currently causing retries.
    pub(crate) fn waits_for(&self) -> Option<Error> {
        self.waits_for.clone()
    }

    /// The first error since the last report.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.first_error.clone()
    }

    /// The batches that are due now.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<PublishBatch> {
        let mut batches = Vec::new();
        let active: Vec<usize> = self.active.iter().copied().collect();
        for index in active {
            let queue = &mut self.queues[index];
            let partition = queue.partition;
            let mut sealed = 0;
            while let Some(next) = queue.next(self.next_request, now, self.settings.linger, self.generation) {
                sealed += usize::from(next.sealed);
                self.in_flight.insert(self.next_request, index);
                batches.push(PublishBatch { request_id: self.next_request, partition, packed: next.packed });
                self.next_request += 1;
            }
            self.note_sealed(sealed);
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
            Some(Answered::Error(error)) => {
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
            (Outcome::Split(_), _) if self.copies => self.end(error, finished),
            (Outcome::Split(generation), _) => *self.unanswered.entry(generation).or_default() += 1,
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
        self.seal_all();
        let now = Instant::now();
        for index in self.active.clone() {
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
                    Some(Error::Refused { code, retry, owner, .. }) => {
                        Error::Refused { code: *code, message: message.into(), retry: *retry, owner: *owner }
                    }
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

    /// Ends the producer: batches that are certainly not stored fail with `error`, and the others with an unknown outcome.
    pub(crate) fn end(&mut self, error: Error, finished: &mut Finished) {
        self.in_flight.clear();
        let now = Instant::now();
        for index in std::mem::take(&mut self.active) {
            let batches = self.queues[index].drain(self.generation, now);
            for batch in batches {
                let error = error_of(&batch, &error);
                self.count(&batch, Some(&error));
                finished.push((batch, Err(error)));
            }
        }
        self.unanswered.clear();
        self.bytes = 0;
        self.first_error.get_or_insert_with(|| error.clone());
        self.ended = Some(error);
    }

    fn finish(&mut self, index: usize, batch: Batch, result: Result<Receipt, Error>, finished: &mut Finished) {
        self.count(&batch, result.as_ref().err());
        self.bytes -= batch.bytes;
        if let Some(left) = self.unanswered.get_mut(&batch.generation) {
            *left -= 1;
            if *left == 0 {
                self.unanswered.remove(&batch.generation);
            }
        }
        self.retire(index);
        finished.push((batch, result));
    }

    fn count(&mut self, batch: &Batch, error: Option<&Error>) {
        let count = u64::from(batch.count());
        match error {
            None => self.counts.events += count,
            Some(error) => {
                let unknown = error.code() == ErrorCode::OutcomeUnknown;
                *if unknown { &mut self.counts.unknown } else { &mut self.counts.failed } += count;
                self.first_error.get_or_insert_with(|| error.clone());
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
mod tests {
    use weft_batch::Packer;
    use weft_proto::v1;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn producer(partitions: u32) -> ProducerState {
        let settings = Settings {
            name: "copy".into(),
            first_session: true,
            ack: v1::Ack::Committed,
            groups: Vec::new(),
            handled_timeout: Duration::ZERO,
            linger: Duration::ZERO,
            batch_bytes: 1 << 10,
            compression: v1::Compression::None,
            in_flight_bytes_max: 1 << 20,
            timeout: TIMEOUT,
        };
        let topic = Topic { partitions, event_bytes_max: 1 << 10, ..Topic::default() };
        ProducerState::new(&topic, Identity { id: 1, epoch: 1 }, 0, SeededRng::new(1), settings)
    }

    /// A producer with one event in flight on each of two partitions, and a third event that is not sent yet.
    fn sending() -> (ProducerState, Vec<PublishBatch>) {
        let mut state = producer(2);
        for partition in 0..2 {
            state.keyless = partition;
            state.push(&Event::default(), None, 1).expect("an empty event fits");
        }
        let sent = state.due(Instant::now());
        assert_eq!(sent.len(), 2);
        state.push(&Event::default(), None, 1).expect("an empty event fits");
        (state, sent)
    }

    fn error_codes(finished: &Finished) -> Vec<ErrorCode> {
        finished.iter().filter_map(|(_, result)| result.as_ref().err()).map(Error::code).collect()
    }

    /// A producer that copies three batches of two events each.
    fn copying() -> ProducerState {
        let mut state = producer(1);
        let mut packer = Packer::new(Limits::default());
        (0..2).for_each(|_| packer.push(&Event::default(), 1).expect("an empty event fits"));
        let packed = packer.finish(None, None).expect("it has events");
        let batch = weft_batch::Batch::parse(packed).expect("packed here");
        for first_sequence in [0, 2, 4] {
            state.copy(0, first_sequence, &batch).expect("it is the next");
        }
        state
    }

    #[test]
    fn fencing_leaves_other_batches_in_flight_unknown() {
        let (mut state, sent) = sending();
        let mut finished = Finished::new();
        let fenced = ErrorCode::ProducerFenced;
        let error = v1::Error { code: fenced.into(), retry: v1::Retry::Never.into(), ..v1::Error::default() };
        let result = Some(Answered::Error(error));
        let answer = PublishAnswer { request_id: sent[0].request_id, result, ..Default::default() };
        state.handle_answer(answer, &mut finished);
        assert_eq!(error_codes(&finished), [fenced, ErrorCode::OutcomeUnknown, fenced]);
        assert_eq!(state.counts(), Published { events: 0, failed: 2, unknown: 1 });
    }

    #[test]
    fn only_a_rejection_proves_that_batches_in_flight_are_not_stored() {
        for (cause, in_flight, unknown) in [
            (ErrorCode::TooLarge, ErrorCode::OutcomeUnknown, 2),
            (ErrorCode::Unauthenticated, ErrorCode::Unauthenticated, 0),
            (ErrorCode::UnknownTopic, ErrorCode::UnknownTopic, 0),
        ] {
            let (mut state, _) = sending();
            let mut finished = Finished::new();
            let error = Error::refused(cause, "the stream ended");
            state.lost(&error);
            state.end(error, &mut finished);
            assert_eq!(error_codes(&finished), [in_flight, in_flight, cause]);
            assert_eq!(state.counts(), Published { events: 0, failed: 3 - unknown, unknown }, "{cause:?}");
        }
    }

    #[test]
    fn a_denied_producer_reuses_the_sequence_numbers_of_its_failed_events() {
        let (mut state, _) = sending();
        let mut finished = Finished::new();
        let denied = Error::refused(ErrorCode::PermissionDenied, "no role allows it");
        state.lost(&denied);
        state.fail_pending(&denied, &mut finished);
        assert_eq!(error_codes(&finished), [ErrorCode::PermissionDenied; 3]);
        assert!(state.is_idle() && state.is_flushed(u64::MAX));

        state.push(&Event::default(), None, 1).expect("the producer is still open");
        let header = weft_batch::Header::read(&state.due(Instant::now())[0].packed).expect("the packer wrote it");
        assert_eq!(header.producer.map(|producer| producer.first_sequence), Some(0));
    }

    #[test]
    fn a_copy_ends_with_the_first_batch_that_is_refused() {
        for code in [ErrorCode::TooLarge, ErrorCode::SchemaMismatch] {
            let mut state = copying();
            let mut finished = Finished::new();
            let sent = state.due(Instant::now());
            assert_eq!(sent.len(), 3);
            let refused = v1::Error { code: code.into(), retry: v1::Retry::Never.into(), ..v1::Error::default() };
            let result = Some(Answered::Error(refused));
            state.handle_answer(
                PublishAnswer { request_id: sent[0].request_id, result, ..Default::default() },
                &mut finished,
            );
            assert_eq!(state.ended.as_ref().map(Error::code), Some(code), "nothing moves up into its numbers");
            assert!(state.is_idle() && state.due(Instant::now()).is_empty());
        }
    }

    #[test]
    fn overloaded_batch_waits_for_retry_after() {
        for (retry_after_ms, rest) in [(3_000, Duration::from_secs(3)), (90_000, RETRY_AFTER_MAX)] {
            let mut state = copying();
            let mut finished = Finished::new();
            let began = Instant::now();
            for PublishBatch { request_id, .. } in state.due(began) {
                let code = ErrorCode::Overloaded.into();
                let retry = v1::Retry::Same.into();
                let refusal = v1::Error { code, retry, retry_after_ms, ..v1::Error::default() };
                state.handle_answer(
                    PublishAnswer { request_id, result: Some(Answered::Error(refusal)), ..Default::default() },
                    &mut finished,
                );
            }
            assert!(state.due(began + rest - Duration::from_millis(1)).is_empty());
            assert_eq!((state.due(Instant::now() + rest).len(), finished.len()), (3, 0));
        }
    }

    #[test]
    fn a_copy_ends_with_the_first_batch_that_times_out() {
        let mut state = copying();
        let mut finished = Finished::new();
        state.expire(Instant::now() + TIMEOUT, None, &mut finished);
        assert!(state.ended.is_some() && state.is_idle());
        assert_eq!(finished.len(), 3, "each batch completes once");
    }
}
