//! Group dispatch at the owner: which consumer gets which event, and when again.
//!
//! One [`Dispatcher`] serves one group on all partitions of its topic in one shard, for one epoch. It holds no
//! events, only their offsets and key hashes, within a bounded window per partition; and it is made anew from the
//! cursors when an epoch begins. What had failed by then counts on.
//!
//! **When a lane moves on.** The next event of a key may be delivered once the ack of the one before is *received*;
//! the consumer hears that its ack is accepted only once it is *committed*. An ack that is lost with its owner was
//! never confirmed, and the new epoch gives its event out again, before the later ones of its key (P4, P5).
//!
//! **Who gets it.** Each event goes to the consumer with the fewest unsettled events, in turn among equals. A lane stays
//! with the consumer that had its last event as long as nobody has less to do. One whose bytes are used up is given
//! nothing until it has room again: what it cannot take waits on the disk, and goes to others first.
//!
//! **When it fails.** A nack, a missed deadline and a lost consumer are failures. They are noted in the shard's state, so that
//! the next owner counts on; and after as many as the group allows the event is parked: for its lane and its cursor that is
//! an ack.
//!
//! **When a consumer crashes.** A lost consumer or a missed deadline does not say which event is to blame. With `max_deliveries`, the
//! events in flight become suspects, which the consumer's session passes on one at a time. Such a failure parks an event only if the
//! session has reported that the client had no other event, from any shard.
//!
//! **When its time to live is over.** An event whose turn comes too late is skipped. While nobody consumes, nothing expires.
//!
//! **When compaction takes it.** Offsets without an event count as handled once the group comes to them.
//!
//! Who drives it must propose every accepted ack, and what is parked or expired, until it is committed or the epoch is over, in the order it
//! got them.

mod consumers;
mod dispatcher;
mod ranges;
mod timers;
mod window;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub use dispatcher::Dispatcher;
pub use weft_cluster_registry::group_config::{ASIDE_EVENTS_MAX, Config, LOOKAHEAD_EVENTS_MAX};

use crate::shard::Cursor;
use weft_cluster_base::ids::Epoch;

/// The most free credit of one consumer; more is not counted.
pub const CREDIT_MAX: u64 = 1_000_000;

/// The longest delay of a nack; a longer one counts as this.
pub const NACK_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Handled events of a partition that wait to be given out once more.
///
/// Replicas refuse more, too, so it stays as it is: those of two versions must agree.
pub const REDELIVERED_MAX: usize = 10_000;

/// The first offset under which dead-letter copies are delivered. No partition reaches it, and JavaScript represents it exactly.
pub const REDRIVE_OFFSETS_FROM: u64 = 1 << 52;

/// Deliveries of an event that have failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failures {
    /// So many.
    pub count: u32,
    /// It is given out again from then on.
    pub due: Instant,
}

/// One deliver stream of a consumer. Who drives it gives each stream an id of its own, never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(pub u64);

/// Offsets first..=last of a partition, delivered under `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OffsetRange {
    /// Index of the partition in its topic.
    pub partition: u32,
    /// The epoch that the consumer was given with them.
    pub epoch: Epoch,
    /// And the number of the dispatch; 0: it does not say.
    pub dispatch: u32,
    /// The first offset.
    pub first: u64,
    /// The last, included.
    pub last: u64,
}

/// An epoch and the number of a dispatch in it as one number, for tokens: nodes that know of no dispatches read it as an epoch.
pub fn join_dispatch(epoch: u64, dispatch: u32) -> u64 {
    epoch | (u64::from(dispatch) << 32)
}

/// The two of them. No shard has had so many elections that its epoch needs more bits.
pub fn split_dispatch(joined: u64) -> (u64, u32) {
    (joined & u64::from(u32::MAX), (joined >> 32) as u32)
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Input {
    /// A partition is served from now on. All that is given here is committed.
    Open {
        /// Its index.
        partition: u32,
        /// The number from which on deliveries count: what was given out under a lesser one is void.
        dispatch: u32,
        /// Where the group is.
        cursor: Cursor,
        /// Events that are not acked, and have failed.
        failed: BTreeMap<u64, Failures>,
    },
    /// The group's settings have changed. What is out keeps its deadline; how far is looked ahead stays.
    Configure(Config),
    /// An event that is acked is to be given out once more, whatever its key waits for.
    Redeliver {
        /// Its partition.
        partition: u32,
        /// Which.
        offset: u64,
        /// What it takes of a consumer's room.
        bytes: u32,
        /// How often it has failed since it was asked for, and when it may go.
        failures: Failures,
    },
    /// A partition begins later now: what is before is given to nobody any more.
    Trim {
        /// Its index.
        partition: u32,
        /// The first offset held.
        start: u64,
    },
    /// A partition is no longer served: what is in flight of it is forgotten.
    Close {
        /// Its index.
        partition: u32,
    },
    /// An event that was given out is not held any more, and was not sent: nobody is to wait for it.
    Missing {
        /// Its partition.
        partition: u32,
        /// Which.
        offset: u64,
    },
    /// Committed events are there to be delivered: the answer to `WantMore`. What lies before the wanted offset or
    /// past the window is ignored (and wanted again later); so is all if `base` is past the wanted offset.
    Events {
        /// The partition.
        partition: u32,
        /// Offset of the first, or of the first of those that are gone before it.
        base: u64,
        /// What is known of each.
        events: Vec<Outline>,
    },
    /// A consumer is there.
    Join {
        /// Its stream.
        consumer: ConsumerId,
        /// How many events it takes.
        credit: u64,
        /// And how many bytes of them; the last event may exceed it.
        room: i64,
    },
    /// A consumer that has just joined isolates suspects and reports `Sole`. For other consumers, every failure is attributed to its event.
    Isolate {
        /// Its stream.
        consumer: ConsumerId,
    },
    /// An event in flight is, or no longer is, the only one that the consumer's client has.
    Sole {
        /// Its stream.
        consumer: ConsumerId,
        /// The event.
        range: OffsetRange,
        /// Whether a crash or a missed deadline is attributed to the event.
        is_sole: bool,
    },
    /// A consumer is gone: what it had in flight is given to others at once.
    Leave {
        /// Its stream.
        consumer: ConsumerId,
        /// It did not say so: what it had in flight counts as failed. A leave in order is nobody's failure.
        lost: bool,
    },
    /// A consumer takes more events. Each delivery costs one; nothing but this gives any back.
    Credit {
        /// Its stream.
        consumer: ConsumerId,
        /// How many more.
        events: u64,
    },
    /// A consumer has taken so many bytes out of its way: as many more may follow.
    Room {
        /// Its stream.
        consumer: ConsumerId,
        /// How many more.
        bytes: u64,
    },
    /// A consumer has handled events. Answered by exactly one `Effect::Ack` with the same token.
    Ack {
        /// Its stream.
        consumer: ConsumerId,
        /// Chosen by who drives it.
        token: u64,
        /// What it has handled.
        ranges: Vec<OffsetRange>,
    },
    /// A consumer could not handle events. What is not in flight for it is ignored.
    Nack {
        /// Its stream.
        consumer: ConsumerId,
        /// Which.
        ranges: Vec<OffsetRange>,
        /// What is to become of them.
        verdict: Verdict,
    },
    /// Restarts the ack deadline of what is in flight for a consumer.
    Extend {
        /// Its stream.
        consumer: ConsumerId,
        /// Which.
        ranges: Vec<OffsetRange>,
    },
    /// Acks of this group and epoch are committed.
    Committed {
        /// The partition.
        partition: u32,
        /// (first, last) offsets.
        ranges: Vec<(u64, u64)>,
    },
    /// Time has passed.
    Tick,
}

/// An event, as far as it matters who gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outline {
    /// So many offsets right before it hold no event any more.
    pub gone: u64,
    /// That of its envelope; 0: no key.
    pub key_hash: u64,
    /// What it takes of a consumer's room.
    pub bytes: u32,
    /// From then on it is given to nobody any more.
    pub expires: Option<Instant>,
    /// The group's filter passes it over.
    pub skipped: bool,
}

/// What a consumer wants done with events that it could not handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Given out again after this; zero: the group's backoff with jitter, the same for all that have failed as often. Why, for a
    /// person; it may be empty.
    Again(Duration, String),
    /// Never given out again. Why, for a person.
    Park(String),
    /// It has not looked at them: whoever has credit gets them at once, and they count as neither a failure nor an attempt.
    Release,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read these events and send them to the consumer, in this order. If they cannot be sent, `Leave`.
    Deliver {
        /// Its stream.
        consumer: ConsumerId,
        /// What.
        deliveries: Vec<Delivery>,
    },
    /// The answer to `Input::Ack`: propose `propose`, and when that is committed (at once, if it is empty) answer
    /// the consumer, with `refused`.
    Ack {
        /// The input's.
        token: u64,
        /// Sorted, disjoint; those that are committed already are left out.
        propose: Vec<ProposedRange>,
        /// What is not acked, and why.
        refused: Vec<RefusedRange>,
    },
    /// Propose the acks of events that the group's filter passes over.
    Skip {
        /// In order, disjoint.
        propose: Vec<ProposedRange>,
    },
    /// Propose the acks of offsets that hold no event any more.
    Pass {
        /// In order, disjoint.
        propose: Vec<ProposedRange>,
    },
    /// Propose that an event has failed, with the next acks, so that the next owner knows it.
    Failed {
        /// Its partition.
        partition: u32,
        /// Which.
        offset: u64,
        /// How often, and when it goes out again.
        failures: Failures,
    },
    /// Propose that an event is parked.
    Park {
        /// Its partition.
        partition: u32,
        /// Which.
        offset: u64,
        /// How often it has failed.
        failures: u32,
        /// Why, for a person.
        reason: String,
    },
    /// Propose that an event is skipped: its time to live was over before it could be given out.
    Expire {
        /// Its partition.
        partition: u32,
        /// Which.
        offset: u64,
    },
    /// Feed `Input::Events` from this offset on, now or when there are any. Said once until they come.
    WantMore {
        /// The partition.
        partition: u32,
        /// The next offset that is not known here.
        from: u64,
    },
}

/// One event for a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivery {
    /// The partition.
    pub partition: u32,
    /// The event.
    pub offset: u64,
    /// Counts the deliveries of the event from 1, except those that were released. Of earlier epochs, only failures count.
    pub attempt: u32,
}

/// Accepted acks of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposedRange {
    /// The partition.
    pub partition: u32,
    /// The first offset.
    pub first: u64,
    /// The last, included.
    pub last: u64,
}

/// Acks that are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedRange {
    /// Which.
    pub range: OffsetRange,
    /// Why.
    pub reason: RefusedBecause,
}

/// Why an ack is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusedBecause {
    /// It was delivered under another epoch (STALE_EPOCH).
    StaleEpoch,
    /// It is not in flight for this consumer: the deadline passed, or it was never delivered (FAILED_PRECONDITION).
    NotInFlight,
    /// The partition is not served here (NOT_OWNER).
    UnknownPartition,
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod sharing;
#[cfg(test)]
mod suspects;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trimmed;

/// Events of these keys, of a byte each.
#[cfg(test)]
fn outlines(key_hashes: &[u64]) -> Vec<Outline> {
    let outline = |key_hash: &u64| Outline { gone: 0, key_hash: *key_hash, bytes: 1, expires: None, skipped: false };
    key_hashes.iter().map(outline).collect()
}
