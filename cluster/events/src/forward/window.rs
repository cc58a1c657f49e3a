//! The batches of one publish stream for one partition: what is sent, sent again and answered.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weft_batch::{Header, Producer};
use weft_cluster_base::errors::{error, outcome_unknown};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::Owner;
use weft_proto::v1::{Error, ErrorCode, Receipt, Retry};

use super::{BACKOFF, Batch, Effect, IN_FLIGHT_MAX, Input, Redirect};

/// How long a batch waits for this node's link to an owner that lives. Then its publisher is told to go elsewhere; a link
/// that has just broken comes back sooner, and an owner that has died is known to be dead by then.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(5);

/// The batches that one publish stream has for one partition and that have no answer yet.
#[derive(Debug)]
pub struct Window<T> {
    slots: VecDeque<Slot<T>>,
    next_number: u64,
    attempts: u64,
    under_way: usize,
    retry_at: Option<Instant>,
    /// Pauses since a batch was stored, or the owner has moved.
    pauses: u32,
    /// A node that a refusal named, while the view does not know better.
    redirect: Option<Redirect>,
    /// The owner that the view showed when a batch was sent last, and the node that it was sent to.
    believed: Option<Owner>,
    tried: Option<NodeId>,
    /// A batch was answered with an error after which the client may send again, and none was stored since.
    broken: bool,
}

#[derive(Debug)]
struct Slot<T> {
    batch: Batch<T>,
    /// Counts the batches of its window.
    number: u64,
    /// Those that its producer gave it: it is stored at most once however often it is sent.
    numbers: Option<Numbers>,
    state: State,
    /// When it was sent for the first time.
    sent_at: Option<Instant>,
    /// An attempt's outcome is not known.
    maybe_stored: bool,
    /// Nothing before it was under way when it was sent last: a gap is a gap.
    first: bool,
    /// The batch before it was answered with an error, or never came here. A gap is this one's answer then, too.
    orphaned: bool,
    refused: Option<Error>,
}

/// A producer's session, the sequence of a batch, and that of the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Numbers {
    session: (u64, u32),
    first: u64,
    next: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    /// To a node, while the view showed an owner.
    Sent {
        attempt: u64,
        to: Option<NodeId>,
        believed: Option<Owner>,
    },
}

impl<T> Default for Window<T> {
    fn default() -> Self {
        Window {
            slots: VecDeque::new(),
            next_number: 0,
            attempts: 0,
            under_way: 0,
            retry_at: None,
            pauses: 0,
            redirect: None,
            believed: None,
            tried: None,
            broken: false,
        }
    }
}

impl<T> Window<T> {
    /// Takes in what has happened and says what is to be done.
    pub fn handle(&mut self, now: Instant, input: Input<T>, effects: &mut Vec<Effect<T>>) {
        match input {
            Input::Publish(batch) => self.publish(batch),
            Input::View(owner) => self.moved(now, owner),
            Input::Ended { attempt, outcome, roll } => self.ended(now, attempt, outcome, roll, effects),
            Input::Tick => {
                self.expire(now, effects);
                while let Some(send) = self.send(now) {
                    effects.push(send);
                }
            }
        }
        assert!(self.under_way <= self.slots.len(), "only what has no answer is under way");
    }

    /// When `Input::Tick` is due, at the latest.
    pub fn next_deadline(&self) -> Option<Instant> {
        let waiting = self.slots.iter().filter(|slot| slot.state == State::Waiting);
        let expiry = waiting.map(|slot| slot.batch.deadline).min();
        let retry = self.retry_at.filter(|_| self.under_way == 0);
        retry.into_iter().chain(expiry).min()
    }

    /// Notes the node that an attempt went to, if there was one, and the owner that the view showed.
    pub fn sent(&mut self, attempt: u64, node: Option<NodeId>, believed: Option<Owner>) {
        (self.tried, self.believed) = (node, believed);
        if let Some(slot) = self.slots.iter_mut().find(|slot| slot.is(attempt)) {
            slot.state = State::Sent { attempt, to: node, believed };
        }
    }

    /// The tag of the batch that an attempt is for.
    pub fn tag_mut(&mut self, attempt: u64) -> Option<&mut T> {
        self.slots.iter_mut().find(|slot| slot.is(attempt)).map(|slot| &mut slot.batch.tag)
    }

    /// Batches without an answer.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether every batch has its answer.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn publish(&mut self, batch: Batch<T>) {
        let numbers = batch.span.map(Numbers::spanning).or_else(|| Numbers::of(&batch.packed));
        let last = self.slots.back().and_then(|slot| slot.numbers);
        self.slots.push_back(Slot {
            numbers,
            batch,
            number: self.next_number,
            state: State::Waiting,
            sent_at: None,
            maybe_stored: false,
            first: false,
            orphaned: last.zip(numbers).is_some_and(|(last, it)| it.leaves_gap_after(last)),
            refused: None,
        });
        self.next_number += 1;
    }

    /// The next batch that may be sent now.
    fn send(&mut self, now: Instant) -> Option<Effect<T>> {
        if self.retry_at.is_some_and(|at| self.under_way > 0 || at > now) || self.under_way >= IN_FLIGHT_MAX {
            return None;
        }
        self.retry_at = None;
        let index = self.slots.iter().position(|slot| slot.state == State::Waiting)?;
        if self.slots[index].number - self.slots[0].number >= IN_FLIGHT_MAX as u64 {
            return None;
        }
        let attempt = self.attempts;
        self.attempts += 1;
        self.under_way += 1;
        assert!(self.under_way <= IN_FLIGHT_MAX, "an owner remembers no more of a producer's batches");
        let slot = &mut self.slots[index];
        slot.state = State::Sent { attempt, to: None, believed: None };
        slot.first = index == 0;
        slot.sent_at.get_or_insert(now);
        let Batch { packed, ack, deadline, .. } = &slot.batch;
        Some(Effect::Send { attempt, packed: packed.clone(), ack: *ack, deadline: *deadline, redirect: self.redirect })
    }

    /// An attempt that was given up is ignored.
    fn ended(
        &mut self,
        now: Instant,
        attempt: u64,
        outcome: Result<Receipt, Error>,
        roll: f64,
        effects: &mut Vec<Effect<T>>,
    ) {
        let Some(index) = self.slots.iter().position(|slot| slot.is(attempt)) else { return };
        assert!(self.under_way > 0, "what was sent is under way until it ends");
        self.under_way -= 1;
        let error = match outcome {
            Ok(receipt) => {
                (self.pauses, self.broken) = (0, false);
                return effects.push(Effect::Answer(self.remove(index).batch.tag, Ok(receipt)));
            }
            Err(error) => error,
        };
        let slot = &mut self.slots[index];
        slot.state = State::Waiting;
        slot.maybe_stored |= error.retry() == Retry::IfIdempotent;
        let cut_off = error.code() == ErrorCode::NotReady
            && slot.sent_at.is_some_and(|at| now.duration_since(at) >= CUT_OFF_TIMEOUT);
        if slot.repeats(&error) && now < slot.batch.deadline && !cut_off {
            let believed = self.believed;
            self.redirect = (error.owner != 0).then_some(Redirect { believed, to: NodeId(error.owner) });
            slot.refused = Some(error);
            // One pause for all that fail together.
            if self.retry_at.is_none() {
                self.retry_at = Some(now + BACKOFF.pause(self.pauses, roll));
                self.pauses = self.pauses.saturating_add(1);
            }
            return;
        }
        self.fail(index, error, effects);
    }

    /// If the owner is another now, what went elsewhere and may be sent twice is given up, and sent again.
    fn moved(&mut self, now: Instant, owner: Owner) {
        // Views change for many reasons, and may show for a while an owner that has sent the batches on to another.
        let is_news = |believed: Option<Owner>| believed != Some(owner);
        for slot in &mut self.slots {
            if let State::Sent { to: Some(to), believed, .. } = slot.state
                && is_news(believed)
                && to != owner.node
                && slot.numbers.is_some()
            {
                assert!(self.under_way > 0, "what was sent is under way until it is given up");
                (slot.state, slot.maybe_stored) = (State::Waiting, true);
                self.under_way -= 1;
                self.retry_at = Some(now);
            }
        }
        if self.retry_at.is_some() && is_news(self.believed) && self.tried != Some(owner.node) {
            (self.retry_at, self.pauses) = (Some(now), 0);
        }
    }

    /// Answers batches that wait to be sent again and whose time is over, with their last error.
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
        assert!(slot.state == State::Waiting, "a batch that is under way has no last word yet");
        let is_gap = error.code() == ErrorCode::SequenceGap;
        if slot.maybe_stored && (is_gap || error.retry() == Retry::Same) {
            // Of an earlier attempt this one says nothing, nor does a gap: what is missing may be under way, too.
            error = outcome_unknown(&error.message);
        } else if is_gap && self.broken {
            // The gap is there because an earlier batch failed: after that one it may be sent again.
            error.retry = Retry::Same.into();
        }
        self.broken |= error.retry() != Retry::Never;
        effects.push(Effect::Answer(slot.batch.tag, Err(error)));
        self.orphan(index, slot.numbers, effects);
    }

    /// A batch was answered with an error. The one behind it need not be tried in vain until all before it are gone: its
    /// publisher has to send it again, after that batch or under its numbers.
    fn orphan(&mut self, index: usize, before: Option<Numbers>, effects: &mut Vec<Effect<T>>) {
        let follows = |slot: &&mut Slot<T>| before.zip(slot.numbers).is_some_and(|(before, it)| it.follows(before));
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

impl Numbers {
    fn of(packed: &[u8]) -> Option<Numbers> {
        let header = Header::read(packed).ok()?;
        Some(Numbers::spanning((header.producer?, header.count)))
    }

    fn spanning((Producer { id, epoch, first_sequence: first }, count): (Producer, u32)) -> Numbers {
        Numbers { session: (id, epoch), first, next: first.saturating_add(count.into()) }
    }

    fn follows(self, before: Numbers) -> bool {
        self.session == before.session && self.first == before.next
    }

    /// Whether a batch between the two is missing.
    fn leaves_gap_after(self, before: Numbers) -> bool {
        self.session == before.session && self.first > before.next
    }
}

impl<T> Slot<T> {
    fn is(&self, attempt: u64) -> bool {
        matches!(self.state, State::Sent { attempt: sent, .. } if sent == attempt)
    }

    /// Whether this batch is to be sent again after `error`.
    fn repeats(&self, error: &Error) -> bool {
        match error.code() {
            ErrorCode::NotOwner | ErrorCode::NoOwner | ErrorCode::NotReady => true,
            ErrorCode::OutcomeUnknown | ErrorCode::Deadline => self.numbers.is_some(),
            // One before it is on its way again.
            ErrorCode::SequenceGap => !self.first && !self.orphaned,
            _ => false,
        }
    }
}
