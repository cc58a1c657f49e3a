//! The producer's queue for one partition: packs events, assigns sequence numbers, and decides what to send and retry.
//! It does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_batch::{BatchError, HEADER_BYTES, Header, Limits, Packer, Producer, Stamp};
use weft_proto::v1::{Event, EventBatch, Receipt};

use super::EventReceipt;
use super::account::{AccountId, Origin, Share, split_shares};
use crate::error::{Error, ErrorCode, Retry};

/// The send window: the maximum span from a partition's oldest unacknowledged batch to its newest sent one, counting
/// those acknowledged in between. The shard remembers this many receipts per producer, so it recognizes every retry.
pub(crate) const BATCHES_AHEAD_MAX: u64 = 16;

/// The shard's header fields in a batch that has not been stored.
const UNSTORED: Stamp = Stamp { topic: 0, partition: 0, base_offset: 0, term: 0, raft_index: 0, log_time_ms: 0 };

pub(crate) type Reply = oneshot::Sender<Result<EventReceipt, Error>>;

/// The producer ID and epoch under which sequence numbers are assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) id: u64,
    pub(crate) epoch: u32,
}

/// A sealed batch without a final result.
pub(crate) struct Batch {
    /// The batch's position among all batches of its partition.
    number: u64,
    packed: Bytes,
    first_sequence: u64,
    count: u32,
    /// The origins of its events, in order.
    pub(crate) shares: Vec<Share>,
    /// The index and reply channel of each event that needs a receipt.
    replies: Vec<(u32, Reply)>,
    pub(crate) sealed: Instant,
    /// The ID and send time of the request in flight, if any.
    request: Option<(u64, Instant)>,
    /// It was the oldest unacknowledged batch when it was last sent.
    was_first: bool,
    /// An attempt had an unknown outcome, so the batch may be stored.
    unknown: bool,
    /// Its header has an outdated identity or sequence, and must be rewritten before the next send.
    renumber: bool,
}

impl Batch {
    /// Returns the number of events.
    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Returns whether an attempt had an unknown outcome, or has no response yet.
    pub(crate) fn may_be_stored(&self) -> bool {
        self.unknown || self.request.is_some()
    }

    fn has_several_producers(&self) -> bool {
        self.shares.windows(2).any(|pair| pair[0].origin.account != pair[1].origin.account)
    }

    /// Removes the event at `index`, and returns it as a batch that can only be completed.
    pub(crate) fn remove_event(&mut self, index: u32) -> Option<Batch> {
        if index >= self.count {
            return None;
        }
        let mut shares = split_shares(&mut self.shares, index);
        self.shares.extend(split_shares(&mut shares, 1));
        let replies = self.replies.extract_if(.., |(at, _)| *at == index).map(|(_, reply)| (0, reply)).collect();
        self.replies.iter_mut().filter(|(at, _)| *at > index).for_each(|(at, _)| *at -= 1);
        self.count -= 1;
        Some(Batch { packed: Bytes::new(), count: 1, shares, replies, ..*self })
    }

    /// Resolves each event's future with its receipt or with the error.
    pub(crate) fn complete(self, result: Result<Receipt, Error>) {
        if self.replies.is_empty() {
            return;
        }
        let result = result.map(Arc::new);
        for (index, reply) in self.replies {
            let receipt = result.as_ref().map(|batch| EventReceipt::new(batch, index)).map_err(Error::clone);
            // The caller may have dropped the future.
            let _ = reply.send(receipt);
        }
    }
}

/// The sending state of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Batches are sent as they become due.
    Flowing,
    /// A batch was rejected. Nothing is sent until all requests in flight have responses, so that later batches cannot
    /// overtake it. The instant is the end of the backoff that follows.
    Draining(Instant),
    /// No request is in flight. Sending restarts from the oldest batch at this time.
    BackingOff(Instant),
    /// The oldest batch has an invalid event, and an earlier attempt had an unknown outcome. It must be resent as separate events:
    /// the node then skips the invalid ones or returns the earlier receipt, and either way the sequence continues.
    Unpacking,
    /// The sequence cannot continue. A new producer identity is required.
    NeedsIdentity,
}

/// The effect of an error response on a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The batch has failed permanently, and was removed.
    Done,
    /// The batch stays queued.
    Retry,
    /// The batch was split in two, because some of its events may be acceptable.
    Split,
    /// The whole producer must terminate.
    Fatal,
}

/// The open batch and the sealed batches of one partition.
pub(crate) struct PartitionQueue {
    pub(crate) partition: u32,
    packer: Packer,
    replies: Vec<(u32, Reply)>,
    shares: Vec<Share>,
    opened: Instant,
    queue: VecDeque<Batch>,
    /// The number of batches at the front of `queue` that were sent since the last rewind.
    sent: usize,
    mode: Mode,
    tries: u32,
    identity: Identity,
    next_sequence: u64,
    next_number: u64,
    /// Whether the shard accepts sequence gaps. See `with_gaps`.
    gaps: bool,
}

impl PartitionQueue {
    pub(crate) fn new(partition: u32, limits: Limits, identity: Identity, now: Instant) -> PartitionQueue {
        PartitionQueue {
            partition,
            packer: Packer::new(limits),
            replies: Vec::new(),
            shares: Vec::new(),
            opened: now,
            queue: VecDeque::new(),
            sent: 0,
            mode: Mode::Flowing,
            tries: 0,
            identity,
            next_sequence: 0,
            next_number: 0,
            gaps: false,
        }
    }

    /// Configures the queue for `Ack::Accepted`. The shard then stores a batch even after a sequence gap, and never
    /// accepts the skipped numbers afterwards.
    pub(crate) fn with_gaps(self) -> PartitionQueue {
        PartitionQueue { gaps: true, ..self }
    }

    /// Packs an event, first sealing the open batch if it is full.
    pub(crate) fn push(
        &mut self,
        event: &Event,
        reply: Option<Reply>,
        now_ms: i64,
        origin: Origin,
    ) -> Result<Pushed, BatchError> {
        let mut sealed = false;
        let mut before = self.packer.len_bytes();
        let mut wake = self.packer.is_empty();
        match self.packer.push(event, now_ms) {
            Err(BatchError::Full) => {
                sealed = self.seal(Instant::now());
                wake = true;
                before = self.packer.len_bytes();
                self.packer.push(event, now_ms)?;
            }
            pushed => pushed?,
        }
        if self.packer.count() == 1 {
            self.opened = Instant::now();
        }
        if let Some(reply) = reply {
            let index = u32::try_from(self.packer.count() - 1).expect("a batch has at most BATCH_EVENTS_MAX events");
            self.replies.push((index, reply));
        }
        let bytes = self.packer.len_bytes() - before;
        match self.shares.last_mut().filter(|last| last.origin == origin) {
            Some(last) => {
                last.events += 1;
                last.bytes += bytes;
            }
            None => self.shares.push(Share { origin, events: 1, bytes }),
        }
        Ok(Pushed { bytes, wake, sealed })
    }

    /// Returns whether the open batch has an event of this producer.
    pub(crate) fn is_gathering_for(&self, account: AccountId) -> bool {
        self.shares.iter().any(|share| share.origin.account == account)
    }

    /// Seals the open batch and assigns its sequence numbers. Returns `false` if there is no open batch.
    pub(crate) fn seal(&mut self, now: Instant) -> bool {
        if self.packer.is_empty() {
            return false;
        }
        let Identity { id, epoch } = self.identity;
        let producer = Producer { id, epoch, first_sequence: self.next_sequence };
        let packed = self.packer.finish(None, Some(producer)).expect("it has events, and 2^64 numbers do not run out");
        let count = Header::read(&packed).expect("the packer has just written it").count;
        let shares = std::mem::take(&mut self.shares);
        let replies = std::mem::take(&mut self.replies);
        self.enqueue(packed, count, shares, replies, now);
        true
    }

    /// Queues a batch from another log, starting at `first_sequence`, and returns its size. Returns `None` if that is
    /// not the next sequence number.
    pub(crate) fn copy(
        &mut self,
        batch: &weft_batch::Batch,
        first_sequence: u64,
        origin: Origin,
        now: Instant,
    ) -> Option<usize> {
        // The first batch may start anywhere, because only the caller knows where an earlier copy stopped.
        if self.next_number == 0 {
            self.next_sequence = first_sequence;
        }
        // A copy's sequence numbers record its progress, so they must not be reassigned.
        self.gaps = false;
        if !self.packer.is_empty() || self.next_sequence != first_sequence {
            return None;
        }
        let Identity { id, epoch } = self.identity;
        let producer = Some(Producer { id, epoch, first_sequence });
        let packed = with_header(batch.bytes(), Header { producer, ..batch.header().stamped(UNSTORED) });
        let bytes = packed.len();
        let share = Share { origin, events: batch.count(), bytes };
        self.enqueue(packed, batch.count(), vec![share], Vec::new(), now);
        Some(bytes)
    }

    fn enqueue(&mut self, packed: Bytes, count: u32, shares: Vec<Share>, replies: Vec<(u32, Reply)>, now: Instant) {
        self.queue.push_back(Batch {
            number: self.next_number,
            packed,
            first_sequence: self.next_sequence,
            count,
            shares,
            replies,
            sealed: now,
            request: None,
            was_first: false,
            unknown: false,
            renumber: false,
        });
        self.next_sequence += u64::from(count);
        self.next_number += 1;
    }

    /// Returns the next batch that is due, and records it as sent with the ID `request`.
    ///
    /// While an earlier batch is unacknowledged, the open batch waits up to `linger` for more events. Otherwise it is
    /// sent immediately.
    pub(crate) fn next(&mut self, request: u64, now: Instant, linger: Duration) -> Option<Bytes> {
        if let Mode::BackingOff(until) = self.mode
            && now >= until
        {
            self.mode = Mode::Flowing;
        }
        if self.mode != Mode::Flowing || !self.is_window_open() {
            return None;
        }
        if self.sent == self.queue.len() {
            let due = self.queue.is_empty() || now >= self.opened + linger;
            if !due || !self.seal(now) {
                return None;
            }
        }
        let first = self.sent == 0;
        let batch = &mut self.queue[self.sent];
        if batch.renumber {
            batch.packed = renumbered(&batch.packed, self.identity, batch.first_sequence);
            batch.renumber = false;
        }
        batch.request = Some((request, now));
        batch.was_first = first;
        self.sent += 1;
        Some(batch.packed.clone())
    }

    /// Returns when the backoff or the linger time ends, so that `next` may have a batch.
    pub(crate) fn deadline(&self, linger: Duration) -> Option<Instant> {
        match self.mode {
            Mode::BackingOff(until) => Some(until),
            Mode::Flowing if self.is_window_open() && !self.packer.is_empty() => Some(self.opened + linger),
            _ => None,
        }
    }

    /// Returns whether the next batch is within the send window.
    fn is_window_open(&self) -> bool {
        let next = self.queue.get(self.sent).map_or(self.next_number, |batch| batch.number);
        self.queue.front().is_none_or(|first| next - first.number < BATCHES_AHEAD_MAX)
    }

    /// Returns whether no event is buffered or queued.
    pub(crate) fn is_idle(&self) -> bool {
        self.packer.is_empty() && self.queue.is_empty()
    }

    /// Handles a receipt: removes and returns the request's batch.
    pub(crate) fn stored(&mut self, request: u64) -> Option<Batch> {
        let position = self.index_of(request)?;
        self.sent -= 1;
        self.tries = 0;
        let batch = self.queue.remove(position);
        self.back_off_if_drained();
        batch
    }

    /// Handles an error response. With `Outcome::Done`, also returns the batch, which will not be stored.
    ///
    /// `pause` is the backoff before the unacknowledged batches are resent, if the error is retryable.
    pub(crate) fn refused(
        &mut self,
        request: u64,
        error: &Error,
        now: Instant,
        pause: Duration,
    ) -> (Outcome, Option<Batch>) {
        let Some(position) = self.index_of(request) else { return (Outcome::Retry, None) };
        let batch = &mut self.queue[position];
        batch.request = None;
        let gap = error.code() == ErrorCode::SequenceGap;
        let retry = error.retry();
        // A fenced producer or a deleted topic affects every partition.
        if matches!(error.code(), ErrorCode::ProducerFenced | ErrorCode::UnknownTopic) {
            return (Outcome::Fatal, None);
        }
        batch.unknown |= retry == Retry::IfIdempotent;
        let is_invalid =
            matches!(error.code(), ErrorCode::SchemaMismatch | ErrorCode::TooLarge | ErrorCode::InvalidArgument);
        if is_invalid && batch.unknown && self.mode != Mode::NeedsIdentity {
            if position == 0 {
                self.mode = Mode::Unpacking;
            }
            return self.retry_as_oldest(now);
        }
        if gap && batch.was_first || retry == Retry::Never && !gap && batch.unknown {
            // Either the shard has lost or forgotten the preceding sequence, or an earlier attempt may have stored this
            // batch. In both cases the next sequence number is unknown.
            self.mode = Mode::NeedsIdentity;
            return (Outcome::Retry, None);
        }
        let again = gap || retry != Retry::Never;
        self.mode = match self.mode {
            Mode::Flowing => Mode::Draining(if again { now + pause } else { now }),
            Mode::Draining(until) if again && !gap => Mode::Draining(until.max(now + pause)),
            // A gap error here only results from the earlier rejection, so it adds no backoff.
            mode => mode,
        };
        if again {
            self.tries = self.tries.saturating_add(u32::from(!gap));
            self.back_off_if_drained();
            return (Outcome::Retry, None);
        }
        // One producer's invalid event must not fail the events of another.
        let batch = &self.queue[position];
        let is_divisible =
            matches!(error.code(), ErrorCode::SchemaMismatch | ErrorCode::TooLarge) || batch.has_several_producers();
        if is_divisible && batch.count > 1 && self.split(position) {
            self.back_off_if_drained();
            return (Outcome::Split, None);
        }
        if position > 0 && !self.gaps {
            // Removing it can require a new identity, and the earlier batches would then fail with an unknown outcome.
            return self.retry_as_oldest(now);
        }
        let taken = self.take(position);
        self.back_off_if_drained();
        (Outcome::Done, taken)
    }

    /// Leaves a rejected batch in the queue, so that its rejection is handled once no batch precedes it.
    fn retry_as_oldest(&mut self, now: Instant) -> (Outcome, Option<Batch>) {
        if self.mode == Mode::Flowing {
            self.mode = Mode::Draining(now);
        }
        self.back_off_if_drained();
        (Outcome::Retry, None)
    }

    /// Returns whether the oldest batch must be resent unpacked, and no request is in flight.
    pub(crate) fn needs_unpacking(&self) -> bool {
        self.mode == Mode::Unpacking && self.waiting_since().is_none()
    }

    /// Returns the oldest batch as separate events, with its identity.
    pub(crate) fn unpacked(&self) -> Option<(Identity, EventBatch)> {
        let batch = self.queue.front()?;
        let parsed = weft_batch::Batch::parse(batch.packed.clone()).ok()?;
        let events = parsed.records().ok()?.map(|(_, record)| Event::decode(record).ok()).collect::<Option<_>>()?;
        let first_sequence = batch.first_sequence;
        let unpacked =
            EventBatch { request_id: 1, partition: self.partition, first_sequence, events, ..EventBatch::default() };
        Some((self.identity, unpacked))
    }

    /// Ends the unpacked resend. Returns the batch if it has a receipt. Otherwise the queue needs a new identity.
    pub(crate) fn end_unpacking(&mut self, has_receipt: bool, now: Instant) -> Option<Batch> {
        if !has_receipt {
            self.mode = Mode::NeedsIdentity;
            return None;
        }
        let batch = self.queue.pop_front();
        self.mode = Mode::Draining(now);
        self.back_off_if_drained();
        batch
    }

    /// Halves a batch that is certainly not stored, so that repeated splits isolate the invalid event. Events keep
    /// their sequence numbers. Returns `false` for a copied batch that cannot be decompressed.
    fn split(&mut self, position: usize) -> bool {
        let batch = &mut self.queue[position];
        let Ok(parsed) = weft_batch::Batch::parse(batch.packed.clone()).and_then(|batch| batch.plain()) else {
            return false;
        };
        let half = batch.count / 2;
        let [first, second] = [0..half, half..batch.count].map(|part| repacked(&parsed, part));
        let (before, mut after): (Vec<_>, Vec<_>) =
            std::mem::take(&mut batch.replies).into_iter().partition(|(index, _)| *index < half);
        after.iter_mut().for_each(|(index, _)| *index -= half);
        let later = Batch {
            number: batch.number + 1,
            packed: second,
            first_sequence: batch.first_sequence + u64::from(half),
            count: batch.count - half,
            shares: split_shares(&mut batch.shares, half),
            replies: after,
            sealed: batch.sealed,
            request: None,
            was_first: false,
            unknown: false,
            renumber: true,
        };
        (batch.packed, batch.replies, batch.count, batch.renumber) = (first, before, half, true);
        self.queue.range_mut(position + 1..).for_each(|batch| batch.number += 1);
        self.queue.insert(position + 1, later);
        self.next_number += 1;
        self.sent += 1;
        true
    }

    /// Removes a batch that is certainly not stored. Later batches shift down to reuse its sequence numbers, unless
    /// gaps are allowed.
    fn take(&mut self, position: usize) -> Option<Batch> {
        let batch = self.queue.remove(position)?;
        self.sent = self.sent.saturating_sub(usize::from(position < self.sent));
        if self.gaps {
            return Some(batch);
        }
        let count = u64::from(batch.count);
        for later in self.queue.range_mut(position..) {
            later.first_sequence -= count;
            later.renumber = true;
        }
        self.next_sequence -= count;
        Some(batch)
    }

    fn back_off_if_drained(&mut self) {
        let drained = self.queue.iter().take(self.sent).all(|batch| batch.request.is_none());
        if let Mode::Draining(until) = self.mode
            && drained
        {
            self.mode = Mode::BackingOff(until);
            if self.gaps {
                self.assign_fresh_sequences();
            }
            self.rewind();
        }
    }

    /// Assigns fresh sequence numbers to the batches that are certainly not stored, because later ones may have
    /// overtaken them.
    fn assign_fresh_sequences(&mut self) {
        for batch in self.queue.iter_mut().filter(|batch| !batch.unknown) {
            (batch.first_sequence, batch.renumber) = (self.next_sequence, true);
            self.next_sequence += u64::from(batch.count);
        }
    }

    /// Restarts sending from the oldest batch.
    ///
    /// A batch that was shifted down after an attempt with an unknown outcome can still arrive with its old sequence
    /// numbers, from a node that had stalled. If the gap before those numbers were filled by then, it would be stored
    /// twice. The gap is therefore left open, and the queue switches to a new identity.
    fn rewind(&mut self) {
        self.sent = 0;
        if let Some(first) = self.queue.iter().position(|batch| batch.unknown && batch.renumber) {
            self.queue.range_mut(first..).for_each(|batch| batch.unknown = false);
            self.mode = Mode::NeedsIdentity;
        }
    }

    /// Records that the node has stored none of the batches in flight. Call `lost` next.
    pub(crate) fn withdraw_requests(&mut self) {
        self.queue.iter_mut().for_each(|batch| batch.request = None);
    }

    /// Handles the loss of the stream: every batch in flight has an unknown outcome, and sending restarts from the
    /// oldest.
    pub(crate) fn lost(&mut self) {
        for batch in self.queue.iter_mut().take(self.sent) {
            batch.unknown |= batch.request.take().is_some();
        }
        if matches!(self.mode, Mode::Draining(_)) {
            self.mode = Mode::Flowing;
        }
        self.rewind();
    }

    /// Returns the number of retryable rejections since the last receipt.
    pub(crate) fn tries(&self) -> u32 {
        self.tries
    }

    /// Returns whether the queue needs a new identity and has no request in flight.
    pub(crate) fn needs_identity(&self) -> bool {
        self.mode == Mode::NeedsIdentity && self.queue.iter().take(self.sent).all(|batch| batch.request.is_none())
    }

    /// Switches to `identity` and renumbers the queue from 0. Removes and returns the batches that may be stored,
    /// because resending them under another identity could create duplicates.
    pub(crate) fn renumber(&mut self, identity: Identity) -> Vec<Batch> {
        self.identity = identity;
        let (unknown, known): (Vec<_>, Vec<_>) = self.queue.drain(..).partition(|batch| batch.unknown);
        self.queue.extend(known);
        let mut next = 0;
        for batch in &mut self.queue {
            batch.first_sequence = next;
            batch.renumber = true;
            next += u64::from(batch.count);
        }
        self.next_sequence = next;
        self.sent = 0;
        self.mode = Mode::Flowing;
        unknown
    }

    /// Removes the oldest batch if it was sealed by `limit`, and returns whether it may be stored. If so, the next
    /// sequence number is unknown and the queue needs a new identity.
    pub(crate) fn expire(&mut self, limit: Instant) -> Option<(Batch, bool)> {
        let head = self.queue.front()?;
        if head.sealed > limit {
            return None;
        }
        let unknown = head.may_be_stored();
        if !unknown {
            let taken = self.take(0);
            if self.sent == 0 {
                self.rewind();
            }
            return taken.map(|batch| (batch, false));
        }
        self.mode = Mode::NeedsIdentity;
        self.sent = self.sent.saturating_sub(1);
        self.queue.pop_front().map(|batch| (batch, true))
    }

    /// Returns when the oldest batch was sealed.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.queue.front().map(|batch| batch.sealed)
    }

    /// Returns when the oldest request in flight was sent.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.queue.iter().take(self.sent).filter_map(|batch| batch.request).map(|(_, at)| at).min()
    }

    /// Removes all batches, including the open one.
    pub(crate) fn drain(&mut self, now: Instant) -> Vec<Batch> {
        self.seal(now);
        self.sent = 0;
        self.queue.drain(..).collect()
    }

    fn index_of(&self, request: u64) -> Option<usize> {
        let is_it = |batch: &Batch| batch.request.is_some_and(|(id, _)| id == request);
        self.queue.iter().take(self.sent).position(is_it)
    }
}

/// The effect of packing one event.
pub(crate) struct Pushed {
    /// The bytes that the event added.
    pub(crate) bytes: usize,
    /// Whether to wake the sender task.
    pub(crate) wake: bool,
    /// Whether the previous batch was full and has been sealed.
    pub(crate) sealed: bool,
}

/// Packs a range of an uncompressed batch's events into a new batch, without sequence numbers.
fn repacked(batch: &weft_batch::Batch, part: std::ops::Range<u32>) -> Bytes {
    let mut packer = Packer::new(Limits { batch_bytes: batch.bytes().len(), ..Limits::default() });
    let records = batch.records().expect("they are not compressed");
    let events = batch.envelopes().zip(records).filter(|(_, (index, _))| part.contains(index));
    let min_time_ms = batch.header().min_time_ms;
    for (envelope, (_, record)) in events {
        let time_ms = min_time_ms + i64::from(envelope.time_delta_ms);
        packer.push_record(envelope, &record, time_ms).expect("they were in one batch already");
    }
    let packed = packer.finish(None, None).expect("each half has an event");
    let header = Header::read(&packed).expect("the packer wrote it");
    // Before a batch is stored, `log_time_ms` holds its delivery time.
    with_header(&packed, Header { log_time_ms: batch.header().log_time_ms, ..header })
}

/// Copies a batch with a different identity and sequence.
fn renumbered(packed: &Bytes, identity: Identity, first_sequence: u64) -> Bytes {
    let header = Header::read(packed).expect("the packer wrote it");
    let producer = Some(Producer { id: identity.id, epoch: identity.epoch, first_sequence });
    with_header(packed, Header { producer, ..header })
}

/// Copies a batch with a different header.
fn with_header(packed: &Bytes, header: Header) -> Bytes {
    let mut batch = BytesMut::with_capacity(packed.len());
    batch.put_slice(&header.write());
    batch.put_slice(&packed[HEADER_BYTES..]);
    batch.freeze()
}

#[cfg(test)]
mod tests;
