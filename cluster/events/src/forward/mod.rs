//! Forwarding of publishes: which batches are on their way to the owner of their partition, what is sent again, and in
//! which order.
//!
//! One [`Window`] is for the batches that one publish stream has for one partition. Batches are sent in order, a bounded
//! number at a time. When one has to be sent again, nothing more is sent until all that are under way have answered; then,
//! after a pause, all that have no answer go again, in order.
//!
//! **What may be sent twice.** A batch with a producer's sequence is stored at most once however often it is sent, as long
//! as its shard remembers it. Any other is sent again only after an answer that says that it was not stored.

mod window;

use std::time::Instant;

use bytes::Bytes;
use weft_batch::Producer;
use weft_proto::v1::{Ack, Error, Receipt};

pub use window::Window;

use crate::shard::PRODUCER_BATCHES_KEPT;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::Owner;
use weft_common::Backoff;

/// Batches from the first without an answer to the last that is sent, those answered in between included. Shards remember
/// as many per producer, so one that is sent again is known.
pub const IN_FLIGHT_MAX: usize = PRODUCER_BATCHES_KEPT;

/// Between two tries to reach an owner, of publishes and of deliveries: 20 ms at first and 100 ms at most, each with up to a
/// quarter more or less.
pub const BACKOFF: Backoff = Backoff {
    first: std::time::Duration::from_millis(25),
    factor: 2,
    max: std::time::Duration::from_millis(125),
    jitter: 0.4,
};

/// A packed batch of events. `T` is what its publisher knows it by.
#[derive(Clone, Debug)]
pub struct Batch<T> {
    /// As it is stored.
    pub packed: Bytes,
    /// The producer and the number of sequence numbers, if the batch skips events. Otherwise the header of `packed` has them.
    pub span: Option<(Producer, u32)>,
    /// What its publisher waits for.
    pub ack: Ack,
    /// It is tried until then.
    pub deadline: Instant,
    /// Given back with its answer.
    pub tag: T,
}

/// What has happened. Only `Tick` has batches sent, so that what happens together is looked at together.
#[derive(Clone, Debug)]
pub enum Input<T> {
    /// A batch is to be published, after all those before it. How many are taken is up to whoever brings them.
    Publish(Batch<T>),
    /// The view has changed, and this is the owner that it shows.
    View(Owner),
    /// An attempt has ended. Each ends once.
    Ended {
        /// As in `Effect::Send`.
        attempt: u64,
        /// The receipt, or why there is none.
        outcome: Result<Receipt, Error>,
        /// A random number from 0 to 1, for the pause before the next try.
        roll: f64,
    },
    /// Time has passed, or what has happened at this moment has all been told.
    Tick,
}

/// What is to be done.
#[derive(Clone, Debug)]
pub enum Effect<T> {
    /// Send a batch, after those of the effects before it; then say by [`Window::sent`] where it went.
    Send {
        /// Counts the sends of this window.
        attempt: u64,
        /// As it was given.
        packed: Bytes,
        /// As it was given.
        ack: Ack,
        /// As it was given: the attempt ends then, or before.
        deadline: Instant,
        /// Whom to send it to instead of the owner that the view shows.
        redirect: Option<Redirect>,
    },
    /// A batch has its answer. Each batch gets one.
    Answer(T, Result<Receipt, Error>),
}

/// Whom to ask instead of the owner that the view shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// What the view showed when the refusal came. If it shows another owner now, that one is right.
    pub believed: Option<Owner>,
    /// The owner that the refusal named.
    pub to: NodeId,
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
