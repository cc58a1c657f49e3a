//! Sends, retries and completes the batches of one publish stream for one partition.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weft_batch::{Header, Producer};
use weft_cluster_base::errors::{error, outcome_unknown};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::Owner;
use weft_proto::v1::{Error, ErrorCode, Receipt, Retry};

use super::{BACKOFF, Batch, Effect, IN_FLIGHT_MAX, Input, Redirect};

/// How long a batch waits for this node's link to a live leader before it fails, so that its publisher tries another
/// node. A briefly broken link recovers sooner, and a dead leader is detected by then.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(5);

/// The batches of one publish stream for one partition that have no result yet.
#[derive(Debug)]
pub struct Window<T> {
    slots: VecDeque<Slot<T>>,
    next_number: u64,
    attempts: u64,
    in_flight: usize,
    retry_at: Option<Instant>,
    /// The number of backoffs since a batch was last stored or the leader changed.
    pauses: u32,
    /// The leader that the latest rejection named.
    redirect: Option<Redirect>,
    /// The leader that the view showed at the latest send. `tried` is the node that the batch was sent to.
    view_owner: Option<Owner>,
    tried: Option<NodeId>,
    /// Whether a batch has failed with an error that lets the client retry, and none has been stored since.
    broken: bool,
    is_cluster_retired: bool,
}

#[derive(Debug)]
struct Slot<T> {
    batch: Batch<T>,
    /// The batch's position in the order of publishing.
    number: u64,
    /// The producer's sequence numbers. With them, the batch is stored at most once however often it is sent.
    sequences: Option<SequenceRange>,
    state: State,
    /// When it was sent for the first time.
    sent_at: Option<Instant>,
    /// Whether the outcome of any attempt is unknown.
    maybe_stored: bool,
    /// Whether no earlier batch was pending at its latest send. If so, a `SEQUENCE_GAP` error is final.
    first: bool,
    /// Whether the preceding batch failed or never reached this window. If so, a `SEQUENCE_GAP` error is final.
    orphaned: bool,
    refused: Option<Error>,
}

/// A producer's session, a batch's first sequence number, and that of the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SequenceRange {
    session: (u64, u32),
    first: u64,
    next: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    /// In flight to the node `to`, while the view showed `view_owner` as leader.
    Sent {
        attempt: u64,
        to: Option<NodeId>,
        view_owner: Option<Owner>,
    },
}

impl<T> Default for Window<T> {
    fn default() -> Self {
        Window {
            slots: VecDeque::new(),
            next_number: 0,
            attempts: 0,
            in_flight: 0,
            retry_at: None,
            pauses: 0,
            redirect: None,
            view_owner: None,
            tried: None,
            broken: false,
            is_cluster_retired: false,
        }
    }
}

impl<T> Window<T> {
    /// Processes one input and appends the resulting actions to `effects`.
    pub fn handle(&mut self, now: Instant, input: Input<T>, effects: &mut Vec<Effect<T>>) {
        match input {
            Input::Publish(batch) => self.publish(batch),
            Input::View(owner) => self.owner_changed(now, owner),
            Input::Ended { attempt, outcome, roll } => self.ended(now, attempt, outcome, roll, effects),
            Input::Tick => {
                self.expire(now, effects);
                while let Some(send) = self.send(now) {
                    effects.push(send);
                }
            }
        }
        assert!(self.in_flight <= self.slots.len(), "every attempt in flight has a slot");
    }

    /// Returns the time by which `Input::Tick` is needed.
    pub fn next_deadline(&self) -> Option<Instant> {
        let waiting = self.slots.iter().filter(|slot| slot.state == State::Waiting);
        let expiry = waiting.map(|slot| slot.batch.deadline).min();
        let retry = self.retry_at.filter(|_| self.in_flight == 0);
        retry.into_iter().chain(expiry).min()
    }

    /// Records the node that an attempt was sent to, if any, and the leader that the view showed.
    pub fn sent(&mut self, attempt: u64, node: Option<NodeId>, view_owner: Option<Owner>) {
        (self.tried, self.view_owner) = (node, view_owner);
        if let Some(slot) = self.slots.iter_mut().find(|slot| slot.is(attempt)) {
            slot.state = State::Sent { attempt, to: node, view_owner };
        }
    }

    /// Sets whether another cluster has taken over. `NOT_READY` is then not retried, so that the publisher can move there.
    pub fn set_cluster_retired(&mut self, is_retired: bool) {
        self.is_cluster_retired = is_retired;
    }

    /// The tag of the batch that an attempt is for.
    pub fn tag_mut(&mut self, attempt: u64) -> Option<&mut T> {
        self.slots.iter_mut().find(|slot| slot.is(attempt)).map(|slot| &mut slot.batch.tag)
    }

    /// Returns the number of batches without a result.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn publish(&mut self, batch: Batch<T>) {
        let sequences = batch.span.map(SequenceRange::spanning).or_else(|| SequenceRange::of(&batch.packed));
        let last = self.slots.back().and_then(|slot| slot.sequences);
        self.slots.push_back(Slot {
            sequences,
            batch,
            number: self.next_number,
            state: State::Waiting,
            sent_at: None,
            maybe_stored: false,
            first: false,
            orphaned: last.zip(sequences).is_some_and(|(last, it)| it.leaves_gap_after(last)),
            refused: None,
        });
        self.next_number += 1;
    }

    /// The next batch that may be sent now.
    fn send(&mut self, now: Instant) -> Option<Effect<T>> {
        if self.retry_at.is_some_and(|at| self.in_flight > 0 || at > now) || self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        self.retry_at = None;
        let index = self.slots.iter().position(|slot| slot.state == State::Waiting)?;
        if self.slots[index].number - self.slots[0].number >= IN_FLIGHT_MAX as u64 {
            return None;
        }
        let attempt = self.attempts;
        self.attempts += 1;
        self.in_flight += 1;
        assert!(self.in_flight <= IN_FLIGHT_MAX, "an owner remembers no more of a producer's batches");
        let slot = &mut self.slots[index];
        slot.state = State::Sent { attempt, to: None, view_owner: None };
        slot.first = index == 0;
        slot.sent_at.get_or_insert(now);
        let Batch { packed, ack, deadline, .. } = &slot.batch;
        Some(Effect::Send { attempt, packed: packed.clone(), ack: *ack, deadline: *deadline, redirect: self.redirect })
    }

    /// Handles the end of an attempt. Ignores attempts that were abandoned after a leader change.
    fn ended(
        &mut self,
        now: Instant,
        attempt: u64,
        outcome: Result<Receipt, Error>,
        roll: f64,
        effects: &mut Vec<Effect<T>>,
    ) {
        let Some(index) = self.slots.iter().position(|slot| slot.is(attempt)) else { return };
        assert!(self.in_flight > 0, "a sent batch counts as in flight");
        self.in_flight -= 1;
        let error = match outcome {
            Ok(receipt) => {
                (self.pauses, self.broken) = (0, false);
                return effects.push(Effect::Respond(self.remove(index).batch.tag, Ok(receipt)));
            }
            Err(error) => error,
        };
        let slot = &mut self.slots[index];
        slot.state = State::Waiting;
        slot.maybe_stored |= error.retry() == Retry::IfIdempotent;
        let has_waited = slot.sent_at.is_some_and(|at| now.duration_since(at) >= CUT_OFF_TIMEOUT);
        let cut_off = error.code() == ErrorCode::NotReady && (has_waited || self.is_cluster_retired);
        if slot.should_retry(&error) && now < slot.batch.deadline && !cut_off {
            let view_owner = self.view_owner;
            self.redirect = (error.owner != 0).then_some(Redirect { view_owner, to: NodeId(error.owner) });
            slot.refused = Some(error);
            // Batches that fail together share one backoff.
            if self.retry_at.is_none() {
                self.retry_at = Some(now + BACKOFF.pause(self.pauses, roll));
                self.pauses = self.pauses.saturating_add(1);
            }
            return;
        }
        self.fail(index, error, effects);
    }

    /// If the leader has changed, abandons and retries the attempts that went to another node and have sequence
    /// numbers.
    fn owner_changed(&mut self, now: Instant, owner: Owner) {
        // Views change for many reasons, and may still show a leader that has redirected the batches to another node.
        let is_news = |view_owner: Option<Owner>| view_owner != Some(owner);
        for slot in &mut self.slots {
            if let State::Sent { to: Some(to), view_owner, .. } = slot.state
                && is_news(view_owner)
                && to != owner.node
                && slot.sequences.is_some()
            {
                assert!(self.in_flight > 0, "a sent batch counts as in flight");
                (slot.state, slot.maybe_stored) = (State::Waiting, true);
                self.in_flight -= 1;
                self.retry_at = Some(now);
            }
        }
        if self.retry_at.is_some() && is_news(self.view_owner) && self.tried != Some(owner.node) {
            (self.retry_at, self.pauses) = (Some(now), 0);
        }
    }

    /// Fails the waiting batches whose deadline has passed, with their last error if they have one.
    fn expire(&mut self, now: Instant, effects: &mut Vec<Effect<T>>) {
        let late = |slot: &Slot<T>| slot.state == State::Waiting && slot.batch.deadline <= now;
        while let Some(index) = self.slots.iter().position(late) {
            let message = "the deadline passed before the batch could be sent";
            let late = || Error { retry: Retry::Same.into(), ..error(ErrorCode::Deadline, message) };
            let error = self.slots[index].refused.take().unwrap_or_else(late);
            self.fail(index, error, effects);
        }
    }

    fn fail(&mut self, index: usize, mut error: Error, effects: &mut Vec<Effect<T>>) {
        let slot = self.remove(index);
        assert!(slot.state == State::Waiting, "a batch in flight cannot fail yet");
        let is_gap = error.code() == ErrorCode::SequenceGap;
        if slot.maybe_stored && (is_gap || error.retry() == Retry::Same) {
            // This error does not rule out that an earlier attempt was stored. Nor does a gap: the missing batches may
            // still be in flight too.
            error = outcome_unknown(&error.message);
        } else if is_gap && self.broken {
            // An earlier batch's failure caused the gap, so the client may retry this batch after that one.
            error.retry = Retry::Same.into();
        }
        self.broken |= error.retry() != Retry::Never;
        effects.push(Effect::Respond(slot.batch.tag, Err(error)));
        self.orphan(index, slot.sequences, effects);
    }

    /// Marks the successor of a failed batch, so that a gap error is not retried in vain. Its publisher must resend it,
    /// after the failed batch or under that batch's sequence numbers.
    fn orphan(&mut self, index: usize, before: Option<SequenceRange>, effects: &mut Vec<Effect<T>>) {
        let follows = |slot: &&mut Slot<T>| before.zip(slot.sequences).is_some_and(|(before, it)| it.follows(before));
        let Some(slot) = self.slots.get_mut(index).filter(follows) else { return };
        slot.orphaned = true;
        let is_gap = |error: &mut Error| error.code() == ErrorCode::SequenceGap;
        if slot.state == State::Waiting
            && let Some(gap) = slot.refused.take_if(is_gap)
        {
            self.fail(index, gap, effects);
        }
    }

    fn remove(&mut self, index: usize) -> Slot<T> {
        self.slots.remove(index).expect("the index was found in the same call")
    }
}

impl SequenceRange {
    fn of(packed: &[u8]) -> Option<SequenceRange> {
        let header = Header::read(packed).ok()?;
        Some(SequenceRange::spanning((header.producer?, header.count)))
    }

    fn spanning((Producer { id, epoch, first_sequence: first }, count): (Producer, u32)) -> SequenceRange {
        SequenceRange { session: (id, epoch), first, next: first.saturating_add(count.into()) }
    }

    fn follows(self, before: SequenceRange) -> bool {
        self.session == before.session && self.first == before.next
    }

    /// Whether a batch between the two is missing.
    fn leaves_gap_after(self, before: SequenceRange) -> bool {
        self.session == before.session && self.first > before.next
    }
}

impl<T> Slot<T> {
    fn is(&self, attempt: u64) -> bool {
        matches!(self.state, State::Sent { attempt: sent, .. } if sent == attempt)
    }

    /// Whether this batch is retried after `error`.
    fn should_retry(&self, error: &Error) -> bool {
        match error.code() {
            ErrorCode::NotOwner | ErrorCode::NoOwner | ErrorCode::NotReady => true,
            ErrorCode::OutcomeUnknown | ErrorCode::Deadline => self.sequences.is_some(),
            // An earlier batch is being retried, and will close the gap.
            ErrorCode::SequenceGap => !self.first && !self.orphaned,
            _ => false,
        }
    }
}
