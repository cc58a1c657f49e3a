//! Consumer group dispatch on the shard leader (the owner): which consumer gets which event, and when an event is
//! redelivered.
//!
//! One [`Dispatcher`] serves one group on all partitions of its topic in one shard, for one epoch. It holds offsets and
//! key hashes in a bounded window per partition, never the events. It is not replicated: a new leader rebuilds it from
//! the cursors and failure counts in [`crate::shard::State`]. The code that drives it (the driver) supplies committed
//! events on [`Effect::WantMore`], sends the deliveries, and proposes the results to the shard's log.
//!
//! # Protocol
//!
//! An event is `Waiting` behind an earlier event of its key, then `Ready`, `InFlight`, `Acked` and finally `Committed`.
//! A failure returns it to `Ready`, directly or through `Backoff`.
//!
//! **Acks.** An ack is accepted only from the consumer that has the event in flight. The driver proposes it, confirms
//! it to the consumer once it is committed, and reports [`Input::Committed`]. The driver must keep proposing every
//! accepted ack, and every parked, skipped or expired event, in the order of the effects, until it is committed or the
//! epoch ends.
//!
//! **Key order.** The next event of a key may be delivered as soon as the ack of the previous one is *received*. This
//! is safe because an ack that is lost with its leader was never confirmed, and the new epoch redelivers its event
//! before the later events of that key (P4, P5). If the ack has outputs, [`KeyHolds`] delays the next event until they are stored (P12).
//!
//! **Fencing.** Each delivery carries the epoch and a dispatch number, which a seek increases. An ack from another
//! epoch or from before a seek changes nothing: it succeeds for offsets whose ack is already committed, and is rejected
//! for the others. Such a nack or deadline extension is ignored.
//!
//! **Claims.** A consumer with a [`Holder`] can keep its deliveries beyond its stream and beyond the epoch. Before a planned transfer,
//! the driver suspends delivery and commits [`Dispatcher::handover`], which the next dispatcher inherits. Such an event is *reserved*:
//! it stays in flight and blocks its key until its holder claims it, or a timeout passes. A claimed delivery keeps its epoch and
//! dispatch number, under which it can be acked, nacked and extended.
//!
//! **Balancing.** Each event goes to the consumer with the fewest unsettled events, round-robin among equals. A key
//! stays with the consumer that acked its previous event unless another has fewer unsettled events. A consumer needs
//! both event credit and byte credit. Events that no consumer can take stay on disk.
//!
//! **Limits.** A group with a rate or concurrency limit delivers only on [`Input::Permit`], which the driver obtains from the
//! group's coordinator (see [`crate::permits`]).
//!
//! **Fairness.** In a fair group, each value of a header is a lane, and the lanes of a partition take turns. A scout reads past a
//! full window, and adds the events of the lanes that have few.
//!
//! **Failures.** A nack, a missed ack deadline and a lost consumer each count as a failure. The counts are replicated,
//! so the next leader continues them. After `max_deliveries` failures the event is parked (dead-lettered), which acts
//! as an ack for its key and for the cursor.
//!
//! **Suspects.** A lost consumer or a missed deadline does not show which event is to blame. An event that is lost in this way
//! twice, or with one attempt left, becomes a suspect. Suspects go to one consumer, whose session passes them on one at a time. A further
//! loss counts, and backs off or parks the event, only if the session has reported that the client had no other event, from any shard.
//! This applies to consumers that send [`Input::Isolate`].
//!
//! **Operators.** [`Dispatcher::retry_now`] and [`Dispatcher::park_pending`] act on events without a consumer, also on those that have
//! failed earlier and are not in the window yet.
//!
//! **Expiry and compaction.** An event's time to live is checked just before delivery, so nothing expires while no
//! consumer has credit. Offsets that compaction has emptied are acked when the group reaches them.
//!
//! **Slow keys.** When the window is full, the unfinished events at its front are set aside, up to
//! [`ASIDE_EVENTS_MAX`], so that a slow key does not block the others.

mod consumers;
mod dispatcher;
mod epochs;
mod holds;
mod isolation;
mod queues;
mod ranges;
mod reservations;
mod timers;
mod window;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::Epoch;
use weft_proto::internal::v1 as wire;

pub use dispatcher::{Cancellation, Dispatcher};
pub use epochs::ClientEpochs;
pub use holds::KeyHolds;
pub use ranges::{append_range, survives};
pub use weft_cluster_registry::group_config::{ASIDE_EVENTS_MAX, Config, LOOKAHEAD_EVENTS_MAX};

use crate::shard::Cursor;

/// Maximum unused credit of one consumer, in events. Credit beyond it is discarded.
pub const CREDIT_MAX: u64 = 1_000_000;

/// The longest delay that a nack's frame can express: 49 days.
pub const NACK_DELAY_MAX: Duration = Duration::from_millis(u32::MAX as u64);

/// Maximum number of acked events per partition that await redelivery.
///
/// Replicas also reject a command that requests more, so the value must be the same in all versions.
pub const REDELIVERED_MAX: usize = 10_000;

/// The first offset under which dead-letter copies are delivered. No partition reaches it, and JavaScript represents it exactly.
pub const REDRIVE_OFFSETS_FROM: u64 = 1 << 52;

/// How long deliveries are reserved after a planned change of leader, or after their consumer's node has stopped.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long deliveries are reserved after their stream broke. It delays redelivery if the consumer has crashed.
pub const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of deliveries per group and partition that a leader hands over. The next leader repeats any others.
pub const HANDOVER_EVENTS_MAX: usize = 20_000;

/// Identifies a consumer across its streams and across leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// A random ID.
    pub id: u64,
    /// Greater for each new stream of the client.
    pub stream: u32,
    /// Its clients settle deliveries by token, so any other such consumer may claim them once it has left.
    pub uses_tokens: bool,
}

impl Holder {
    /// Whether this is the same stream as `other`, or a later one of the same consumer.
    fn succeeds(self, other: Holder) -> bool {
        self.id == other.id && self.stream >= other.stream
    }
}

impl From<wire::DeliveryHolder> for Holder {
    fn from(wire::DeliveryHolder { id, stream, uses_tokens }: wire::DeliveryHolder) -> Holder {
        Holder { id, stream, uses_tokens }
    }
}

impl From<Holder> for wire::DeliveryHolder {
    fn from(Holder { id, stream, uses_tokens }: Holder) -> wire::DeliveryHolder {
        wire::DeliveryHolder { id, stream, uses_tokens }
    }
}

/// A delivery that one leader hands over to the next, as its consumer received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldDelivery {
    pub holder: Holder,
    pub epoch: Epoch,
    pub dispatch: u32,
    pub attempt: u32,
}

impl HeldDelivery {
    /// Returns the offset and the delivery.
    pub fn from_proto(held: &wire::HeldDelivery) -> (u64, HeldDelivery) {
        let wire::HeldDelivery { offset, holder, epoch, dispatch, attempt } = *held;
        (offset, HeldDelivery { holder: holder.unwrap_or_default().into(), epoch: Epoch(epoch), dispatch, attempt })
    }

    /// Reverses [`HeldDelivery::from_proto`].
    pub fn to_proto((offset, held): (&u64, &HeldDelivery)) -> wire::HeldDelivery {
        let HeldDelivery { holder, epoch, dispatch, attempt } = *held;
        wire::HeldDelivery { offset: *offset, holder: Some(holder.into()), epoch: epoch.0, dispatch, attempt }
    }
}

/// How a consumer leaves if its deliveries may still be claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Departure {
    /// Its stream broke. Deliveries that it does not claim within [`DISCONNECT_TIMEOUT`] count as failed.
    Disconnected,
    /// Its node is stopping. Deliveries that it does not claim within [`CLAIM_TIMEOUT`] are repeated, without a failure.
    Moving,
    /// Clients have the tokens of these deliveries, which stay reserved until their ack deadline, and are then repeated without a
    /// failure. The others are released.
    Lent(Vec<OffsetRange>),
}

/// The failed deliveries of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failures {
    pub count: u32,
    /// The earliest time of the next delivery.
    pub due: Instant,
}

/// Identifies one delivery stream of a consumer. The driver never reuses an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(pub u64);

/// Offsets first..=last of a partition, delivered under `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OffsetRange {
    /// Index of the partition in its topic.
    pub partition: u32,
    /// The epoch in which the events were delivered.
    pub epoch: Epoch,
    /// The dispatch number under which they were delivered. 0 means unspecified, and counts as current.
    pub dispatch: u32,
    pub first: u64,
    /// Inclusive.
    pub last: u64,
}

/// Packs an epoch and a dispatch number into one number, for tokens. Nodes that predate dispatch numbers read it as an
/// epoch.
pub fn join_dispatch(epoch: u64, dispatch: u32) -> u64 {
    epoch | (u64::from(dispatch) << 32)
}

/// Reverses [`join_dispatch`]. Assumes that a shard's epoch fits in 32 bits.
pub fn split_dispatch(joined: u64) -> (u64, u32) {
    (joined & u64::from(u32::MAX), (joined >> 32) as u32)
}

/// An input to [`Dispatcher::handle`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Starts serving a partition from committed state, and discards any earlier window for it.
    Open {
        partition: u32,
        /// Deliveries with a lower dispatch number are stale.
        dispatch: u32,
        cursor: Cursor,
        /// The unacked events that have failed, by offset.
        failed: BTreeMap<u64, Failures>,
    },
    /// Reserves the previous leader's deliveries. Must directly follow the partition's `Open`. The dispatcher then requests their events
    /// even without credit, and the driver must supply them before it passes on a claim.
    Inherit {
        partition: u32,
        /// By offset.
        deliveries: BTreeMap<u64, HeldDelivery>,
        /// When this epoch began.
        since: Instant,
    },
    /// Stops delivering during a leadership transfer, or resumes after it has failed.
    Suspend(bool),
    /// The group's settings changed. Events in flight keep their deadlines, and the window limits do not change.
    Configure(Config),
    /// Redelivers an acked event, without regard to key order.
    Redeliver {
        partition: u32,
        offset: u64,
        /// The byte credit that the event uses.
        bytes: u32,
        /// Its failures since the redelivery was requested, and when it is due.
        failures: Failures,
    },
    /// Retention has deleted the events before `start`, so they are not delivered.
    Trim {
        partition: u32,
        /// The first retained offset.
        start: u64,
    },
    /// Stops serving a partition, and forgets its events in flight.
    Close { partition: u32 },
    /// An assigned event could not be sent because it has been deleted. It counts as acked, and the consumer's credit
    /// is refunded.
    Missing { partition: u32, offset: u64 },
    /// Committed events, in response to `WantMore`. Events before the requested offset are ignored. Events beyond the
    /// window are ignored and requested again later. The whole input is ignored if `base` is past the requested offset.
    Events {
        partition: u32,
        /// The offset of the first event, or the start of the gap before it.
        base: u64,
        events: Vec<EventSummary>,
    },
    /// A consumer joins. If its ID is in use, the earlier stream is treated as lost.
    Join {
        consumer: ConsumerId,
        /// Initial credit, in events.
        credit: u64,
        /// Initial credit, in bytes. The last event may overdraw it.
        byte_credit: i64,
    },
    /// A consumer that has just joined isolates suspects and reports `Sole`. For other consumers, every failure is attributed to its event.
    Isolate {
        consumer: ConsumerId,
        /// The same on all shards. The consumer with the lowest one runs the suspects.
        rank: u64,
    },
    /// A consumer that has just joined serves clients that may settle their deliveries through any other such consumer.
    Share { consumer: ConsumerId },
    /// An event in flight is, or no longer is, the only one that the consumer's client has.
    Sole {
        consumer: ConsumerId,
        /// The event.
        range: OffsetRange,
        /// Whether a crash or a missed deadline is attributed to the event.
        is_sole: bool,
    },
    /// A consumer leaves. Its events in flight become available to others immediately.
    Leave {
        consumer: ConsumerId,
        /// Whether it disconnected without notice, in which case its events in flight count as failed. A graceful leave
        /// is not a failure.
        lost: bool,
    },
    /// A consumer leaves, and its events in flight are reserved. Without a holder, this is a graceful `Leave`.
    Depart { consumer: ConsumerId, departure: Departure },
    /// Grants a consumer credit for more events. Each delivery costs one, and acks do not restore it.
    Credit { consumer: ConsumerId, events: u64 },
    /// Grants a consumer credit for more bytes.
    ByteCredit { consumer: ConsumerId, bytes: u64 },
    /// A consumer acks events. Produces exactly one `Effect::Ack` with the same token.
    Ack {
        consumer: ConsumerId,
        /// Chosen by the driver.
        token: u64,
        ranges: Vec<OffsetRange>,
    },
    /// A consumer nacks events. Offsets that are not in flight for it are ignored.
    Nack { consumer: ConsumerId, ranges: Vec<OffsetRange>, verdict: Verdict },
    /// Restarts the ack deadline of events that are in flight for the consumer.
    Extend { consumer: ConsumerId, ranges: Vec<OffsetRange> },
    /// Acks of this group and epoch are committed.
    Committed {
        partition: u32,
        /// Inclusive (first, last) offsets.
        ranges: Vec<(u64, u64)>,
    },
    /// Allows a group with limits to deliver this many events now. Unused permits are void.
    Permit(u64),
    /// Processes expired deadlines and backoffs.
    Tick,
}

/// The properties of an event that dispatch needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventSummary {
    /// The number of deleted offsets directly before this event.
    pub gap_before: u64,
    /// The key hash from the event's envelope, or 0 if it has no key.
    pub key_hash: u64,
    /// In a fair group, the hash of the value of its header. Otherwise 0.
    pub lane: u64,
    /// The byte credit that the event uses.
    pub bytes: u32,
    /// When its time to live ends.
    pub expires: Option<Instant>,
    /// Whether the group's filter excludes it.
    pub skipped: bool,
}

/// How a consumer wants nacked events to be treated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Redeliver after the delay. A zero delay means the group's backoff, with the same jitter for all events of the
    /// nack. The string is a human-readable reason, and may be empty.
    Retry(Duration, String),
    /// Dead-letter the events, with a human-readable reason.
    Park(String),
    /// The consumer has not processed the events. They are available again immediately, and count as neither a failure
    /// nor an attempt.
    Release,
    /// Redeliver after the delay, and count neither a failure nor an attempt.
    Postpone(Duration),
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read these events and send them to the consumer, in this order. If they cannot be sent, report `Input::Leave`.
    Deliver { consumer: ConsumerId, deliveries: Vec<Delivery> },
    /// The response to `Input::Ack`. Propose `propose`, and once it is committed (immediately, if it is empty) respond
    /// to the consumer with `refused`.
    Ack {
        /// The token of the input.
        token: u64,
        /// Sorted and disjoint. Omits acks that are already committed.
        propose: Vec<ProposedRange>,
        /// The rejected acks.
        refused: Vec<RefusedRange>,
    },
    /// Propose acks for events that the group's filter excludes.
    Skip {
        /// Sorted and disjoint.
        propose: Vec<ProposedRange>,
    },
    /// Propose acks for offsets whose events have been deleted.
    SkipDeleted {
        /// Sorted and disjoint.
        propose: Vec<ProposedRange>,
    },
    /// Propose an event's failure count with the next acks, so that the next leader continues it.
    Failed { partition: u32, offset: u64, failures: Failures, reason: String },
    /// Propose that an event is parked.
    Park {
        partition: u32,
        offset: u64,
        /// The number of failed deliveries.
        failures: u32,
        /// A human-readable reason.
        reason: String,
    },
    /// Propose that an event is skipped because its time to live ended before it could be delivered.
    Expire { partition: u32, offset: u64 },
    /// Supply `Input::Events` from this offset, as soon as there are any. Emitted once, until events arrive. In a fair
    /// group, a later request for the partition replaces it.
    WantMore {
        partition: u32,
        /// The first offset that the dispatcher does not know.
        from: u64,
    },
}

/// One event for a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivery {
    pub partition: u32,
    pub offset: u64,
    /// The number of this delivery, from 1. Released deliveries do not count, and from earlier epochs only failures do.
    pub attempt: u32,
}

/// Accepted acks of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposedRange {
    pub partition: u32,
    pub first: u64,
    /// Inclusive.
    pub last: u64,
}

/// Rejected acks of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedRange {
    pub range: OffsetRange,
    pub reason: RefusalReason,
}

/// Why an ack is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// The event was delivered in another epoch (STALE_EPOCH).
    StaleEpoch,
    /// The event is not in flight for this consumer: its deadline passed, a seek moved the group, or it was never
    /// delivered (FAILED_PRECONDITION).
    NotInFlight,
    /// The partition is not served here (NOT_OWNER).
    UnknownPartition,
}

#[cfg(test)]
mod backlogs;
#[cfg(test)]
mod handovers;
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

/// Returns one-byte events with these key hashes.
#[cfg(test)]
fn summaries(key_hashes: &[u64]) -> Vec<EventSummary> {
    let outline = |key_hash: &u64| EventSummary {
        gap_before: 0,
        key_hash: *key_hash,
        lane: 0,
        bytes: 1,
        expires: None,
        skipped: false,
    };
    key_hashes.iter().map(outline).collect()
}
