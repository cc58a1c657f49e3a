//! Forwarding of publishes to the leader (the owner) of their partition: ordering, pipelining and retries.
//!
//! One [`Window`] holds the batches of one publish stream for one partition. It sends them in order, with at most
//! [`IN_FLIGHT_MAX`] in flight. When a batch must be retried, sending stops until every attempt in flight has ended.
//! After a backoff, all batches without a result are then sent again, in order.
//!
//! **Safe retries.** A batch with a producer's sequence numbers is stored at most once however often it is sent, as
//! long as its shard remembers it. Any other batch is retried only after an error which proves that it was not stored.

mod window;

use std::time::Instant;

use bytes::Bytes;
use weft_batch::Producer;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::Owner;
use weft_common::Backoff;
use weft_proto::v1::{Ack, Error, Receipt};

pub use window::Window;

use crate::shard::PRODUCER_BATCHES_KEPT;

/// Maximum span from the oldest batch without a result to the newest one sent, including completed batches in between.
/// A shard remembers this many batches per producer, so it recognizes any retry.
pub const IN_FLIGHT_MAX: usize = PRODUCER_BATCHES_KEPT;

/// The backoff between attempts to reach a leader, for publishes and deliveries: 20 ms at first and 100 ms at most,
/// each ±25%.
pub const BACKOFF: Backoff = Backoff {
    first: std::time::Duration::from_millis(25),
    factor: 2,
    max: std::time::Duration::from_millis(125),
    jitter: 0.4,
};

/// A packed batch of events. `T` identifies it to its publisher.
#[derive(Clone, Debug)]
pub struct Batch<T> {
    /// The batch in its stored format.
    pub packed: Bytes,
    /// The producer and the number of sequence numbers, if the batch skips events. Otherwise the header of `packed` has them.
    pub span: Option<(Producer, u32)>,
    /// The acknowledgement level that the publisher waits for.
    pub ack: Ack,
    /// Retries stop at this time.
    pub deadline: Instant,
    /// Returned with the batch's result.
    pub tag: T,
}

/// An input to [`Window::handle`]. Only `Tick` sends batches, so that simultaneous inputs are considered together.
#[derive(Clone, Debug)]
pub enum Input<T> {
    /// Queues a batch behind all earlier ones. The caller must limit the number of queued batches.
    Publish(Batch<T>),
    /// The cluster view changed, and shows this leader.
    View(Owner),
    /// An attempt has ended. Each ends once.
    Ended {
        /// As in `Effect::Send`.
        attempt: u64,
        /// The receipt or the error.
        outcome: Result<Receipt, Error>,
        /// A random number from 0 to 1, for the jitter of the backoff.
        roll: f64,
    },
    /// Sends and expires batches. Needed at [`Window::next_deadline`], and after each group of other inputs.
    Tick,
}

/// An action for the caller.
#[derive(Clone, Debug)]
pub enum Effect<T> {
    /// Send a batch, after those of earlier effects. Then report its destination with [`Window::sent`].
    Send {
        /// Identifies this attempt within the window.
        attempt: u64,
        packed: Bytes,
        ack: Ack,
        /// The batch's deadline. The attempt must end by then.
        deadline: Instant,
        /// A destination that overrides the leader in the view.
        redirect: Option<Redirect>,
    },
    /// The final result of a batch. Each batch gets exactly one.
    Respond(T, Result<Receipt, Error>),
}

/// A leader named by a rejection, which overrides the leader in the view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The leader that the view showed for the latest send before the rejection. If the view shows another one, ignore
    /// the redirect.
    pub view_owner: Option<Owner>,
    /// The leader that the rejection named.
    pub to: NodeId,
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
