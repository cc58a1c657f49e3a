//! A shard leader's part in a consistent cut.
//!
//! Shards affect each other only through outputs, dead letters and Kafka transactions. One node takes all leaders through four steps,
//! and begins each step when all have finished the previous one:
//!
//! 1. **Hold.** Record the cursors. Hold back the outputs and dead letters of later acks, and new commit decisions. Wait until the
//!    earlier ones have reached their destinations.
//! 2. Record the offsets of Kafka groups. They include those of all committed transactions.
//! 3. Record the ends of partitions. They include everything that a client published before a recorded ack or offset.
//! 4. **Release**, and confirm that the same leader has held throughout.
//!
//! Nothing is replicated. If a leader changes or a hold times out, the cut fails and is taken again.

mod export;
mod pages;
mod retention_holds;

use std::collections::{BTreeSet, VecDeque};

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Epoch;
use weft_cluster_kafka::transaction::decision;
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{OutboxRecord, TransactionCommand};
use weft_proto::v1::{CutPage, Error, ErrorCode};

pub use export::partition_export;
pub use retention_holds::RetentionHolds;

use crate::shard::State;
use pages::CutPages;

/// The longest hold, in milliseconds.
pub const HOLD_MS_MAX: u32 = 10_000;
/// The number of complete cuts that a leader keeps for their readers.
const CUTS_KEPT: usize = 4;
/// A hold of this many milliseconds or less waits for dead letters that are not routed yet. A longer one follows a failed attempt, so
/// it does not depend on an outbox that may be long or blocked.
const FULL_DRAIN_HOLD_MS_MAX: u32 = 1_000;

/// The cuts of one replica.
#[derive(Debug, Default)]
pub struct ShardCuts {
    /// Two cuts cannot overlap, because each would wait for what the other holds back.
    hold: Option<CutHold>,
    complete: VecDeque<(u64, CutPages)>,
}

/// A cut that is being taken.
#[derive(Debug)]
pub struct CutHold {
    id: u64,
    epoch: Epoch,
    /// The outputs below this ID are part of the cut.
    outputs_below: u64,
    /// The outbox records that are part of the cut.
    dead_letters: BTreeSet<u64>,
    pages: CutPages,
}

impl ShardCuts {
    /// Begins a hold and records the cursors. The caller must [`abandon`](Self::abandon) it after `hold_ms`.
    ///
    /// # Errors
    /// `NOT_READY` during another hold.
    pub fn begin(&mut self, id: u64, epoch: Epoch, hold_ms: u32, state: &State) -> Result<(), Error> {
        if self.hold.is_some() {
            return Err(error(ErrorCode::NotReady, "another cut is being taken"));
        }
        // A routed record may already be stored at its destination.
        let (awaited, unsent): (Vec<_>, Vec<_>) =
            state.outbox().records().partition(|record| record.place.is_some() || hold_ms <= FULL_DRAIN_HOLD_MS_MAX);
        let mut pages = CutPages::default();
        pages.add_cursors(state, &unsent);
        let dead_letters = awaited.iter().map(|record| record.id).collect();
        self.hold = Some(CutHold { id, epoch, outputs_below: state.outputs().next_id(), dead_letters, pages });
        Ok(())
    }

    /// Returns a hold that has lasted without interruption.
    ///
    /// # Errors
    /// `NOT_READY` if it has timed out, or began in another epoch.
    pub fn hold(&mut self, id: u64, epoch: Epoch) -> Result<&mut CutHold, Error> {
        self.hold.as_mut().filter(|hold| (hold.id, hold.epoch) == (id, epoch)).ok_or_else(|| {
            error(
                ErrorCode::NotReady,
                "its leader changed, or its outputs, dead letters or transactions were not stored in time",
            )
        })
    }

    /// Ends a hold, and keeps the cut for [`page`](Self::page).
    ///
    /// # Errors
    /// As for [`hold`](Self::hold).
    pub fn complete(&mut self, id: u64, epoch: Epoch) -> Result<(), Error> {
        let pages = std::mem::take(&mut self.hold(id, epoch)?.pages);
        self.hold = None;
        self.complete.truncate(CUTS_KEPT - 1);
        self.complete.push_front((id, pages));
        Ok(())
    }

    /// Ends a hold, unless it has already ended.
    pub fn abandon(&mut self, id: u64) {
        self.hold.take_if(|hold| hold.id == id);
    }

    /// Frees a complete cut.
    pub fn forget(&mut self, id: u64) {
        self.complete.retain(|(kept, _)| *kept != id);
    }

    /// Returns a page of a complete cut.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub fn page(&self, id: u64, number: u32) -> Result<CutPage, Error> {
        let page = self.complete.iter().find(|(kept, _)| *kept == id).and_then(|(_, pages)| pages.get(number));
        page.ok_or_else(|| error(ErrorCode::NotFound, "its leader does not have this page of the cut"))
    }

    /// Returns the ID from which outputs must not be published.
    pub fn outputs_held_from(&self) -> Option<u64> {
        self.hold.as_ref().map(|hold| hold.outputs_below)
    }

    /// Whether a dead letter must not be published.
    pub fn holds_dead_letter(&self, record: &OutboxRecord) -> bool {
        self.hold.as_ref().is_some_and(|hold| !hold.dead_letters.contains(&record.id))
    }

    /// Whether a command must not be proposed.
    pub fn holds_transaction(&self, command: &TransactionCommand) -> bool {
        self.hold.is_some() && matches!(command.command, Some(Command::End(end)) if end.commit)
    }
}

impl CutHold {
    /// Whether other shards have applied all effects that are part of the cut.
    pub fn is_drained(&self, state: &State) -> bool {
        let outputs = state.outputs();
        outputs.waiting().all(|(destination, _)| outputs.stored_below(destination) >= self.outputs_below)
            && !state.outbox().records().any(|record| self.dead_letters.contains(&record.id))
            && !state.transaction_coordinator().active().any(|record| decision(record) == Some(true))
    }

    /// Performs step 2.
    pub fn record_kafka_offsets(&mut self, state: &State) {
        self.pages.add_kafka_offsets(state);
    }

    /// Performs step 3.
    pub fn record_partitions(&mut self, state: &State) {
        self.pages.add_partitions(state);
    }
}
