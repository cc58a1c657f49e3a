//! Key ownership (P11): which instance owns each slot of an owned service, and how slots move.
//!
//! The registry assigns a slot to an instance and to one process of its home node, under a new epoch. That process admits calls
//! through its [`SlotGate`]. The registry leader's [`SlotPlanner`] decides when slots move. An assignment ends in one of two ways:
//!
//! - The home node releases it, once it has stopped admitting calls and those in flight have ended.
//! - The leader revokes it, and releases it [`LEASE`] plus [`LEASE_MARGIN`] after it saw the revocation committed.
//!
//! If a serial call may still be running although it has ended for Weft, the home node renews the assignment: it continues under a
//! higher epoch, and the calls of its other keys keep running.
//!
//! A lease is a linearizable read of the registry, and lasts [`LEASE`] from when the read began. A read that misses a revocation
//! began before that was committed, so its lease ends before the leader's wait does. Each node measures only durations, on its own
//! monotonic clock, and a new leader simply starts the wait again.

mod assignment;
mod call_chain;
mod drain;
mod gate;
mod held_slot;
mod key_queue;
mod planner;
mod report;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use call_chain::{CALL_CHAIN, enclosing_call, extend_chain};
pub use drain::handoff_time_max;
pub use gate::{Admission, CallEnd, CallGrant, CallId, GateEffect, SlotGate};
pub use planner::{PlannedChange, SlotPlanner};
pub use report::{OwnerSummary, SlotSummary, describe, slots_of, summarize, update};

/// The maximum number of calls that wait behind the running call of one key.
pub const KEY_QUEUE_MAX: usize = 1_024;

/// How long a home node admits calls after it began a read of the registry. All nodes must agree on it, so a change needs a feature
/// level.
pub const LEASE: Duration = Duration::from_secs(3);
/// How long after the end of a lease calls in flight are cancelled.
pub const LEASE_GRACE: Duration = Duration::from_millis(500);
/// How much longer than a lease the leader waits. It covers [`LEASE_GRACE`] and clock rates that differ by up to 14 %.
pub const LEASE_MARGIN: Duration = Duration::from_secs(1);
/// How long a serial slot starts no calls at its new home, so that the calls that were waiting for it arrive from all nodes and run
/// in their order.
pub const SETTLE_TIME: Duration = Duration::from_millis(150);

/// Returns the slot of a key's hash. `slots` must not be 0.
pub fn slot_of(key: u64, slots: u32) -> u32 {
    (key % u64::from(slots)) as u32
}
