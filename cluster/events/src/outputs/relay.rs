//! Decides which queued outputs a shard leader publishes, and when it retries them. Destinations do not wait for each other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_cluster_base::ids::PartitionId;
use weft_proto::internal::v1::OutputProgress;
use weft_proto::v1::ErrorCode;

use crate::forward::IN_FLIGHT_MAX;
use crate::shard::OutputQueues;

/// How long a destination is left alone after a publish has failed.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// One publish of a queued batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputAttempt {
    pub destination: PartitionId,
    /// The producer epoch under which the batch is published.
    pub epoch: u32,
    pub first_sequence: u64,
    /// The number of events.
    pub count: u32,
    id: u64,
    /// All earlier batches were known to be stored when this one was sent, so they cannot be the cause of a gap.
    is_oldest: bool,
}

/// The publishing state of one shard's outputs, for one leader epoch.
#[derive(Debug, Default)]
pub struct OutputRelay {
    destinations: BTreeMap<PartitionId, DestinationState>,
    /// Progress that is not yet proposed.
    progress: BTreeMap<PartitionId, OutputProgress>,
    /// The batches from this ID on wait for a [cut](crate::cut).
    pub held_from: Option<u64>,
}

#[derive(Debug, Default)]
struct DestinationState {
    /// The batches with a lower ID are stored. The queue holds them until that is committed.
    stored_below: u64,
    /// The lowest ID that has not been sent since the last failure.
    next_id: u64,
    in_flight: usize,
    /// Set after a failure. Nothing is sent until then, and until all attempts have ended.
    retry_at: Option<Instant>,
}

impl OutputRelay {
    /// Returns the batches to publish now, in order. `is_known` tells whether this node can look up a partition's leader.
    pub fn next_batches(
        &mut self,
        now: Instant,
        queues: &OutputQueues,
        is_known: impl Fn(PartitionId) -> bool,
    ) -> Vec<(OutputAttempt, Bytes)> {
        let mut batches = Vec::new();
        for state in self.destinations.values_mut() {
            if state.in_flight == 0 && state.retry_at.take_if(|at| *at <= now).is_some() {
                state.next_id = state.stored_below;
            }
        }
        for (destination, queue) in queues.waiting() {
            let state = self.destinations.entry(destination).or_default();
            if state.retry_at.is_some() || state.in_flight == IN_FLIGHT_MAX || !is_known(destination) {
                continue;
            }
            // A newer epoch would fence the batches that a later leader may still have to send again.
            let epoch = queue.front().map(|batch| batch.epoch);
            let unsent = queue.range(queue.partition_point(|batch| batch.id < state.next_id)..);
            let unsent = unsent.take_while(|batch| self.held_from.is_none_or(|held| batch.id < held));
            for batch in unsent.take_while(|batch| Some(batch.epoch) == epoch).take(IN_FLIGHT_MAX - state.in_flight) {
                let attempt = OutputAttempt {
                    destination,
                    epoch: batch.epoch,
                    first_sequence: batch.first_sequence,
                    count: batch.count,
                    id: batch.id,
                    is_oldest: state.in_flight == 0,
                };
                batches.push((attempt, batch.packed.clone()));
                state.in_flight += 1;
                state.next_id = batch.id + 1;
            }
        }
        batches
    }

    /// Records the end of an attempt. Returns whether the batch is stored.
    pub fn finished(&mut self, now: Instant, attempt: OutputAttempt, outcome: Result<(), ErrorCode>) -> bool {
        let state = self.destinations.entry(attempt.destination).or_default();
        state.in_flight -= 1;
        match outcome {
            // FAILED_PRECONDITION: it was stored earlier, and the partition no longer has its receipt.
            Ok(()) | Err(ErrorCode::FailedPrecondition) => {
                // A partition stores no batch before its predecessors.
                state.stored_below = state.stored_below.max(attempt.id + 1);
                self.progress_of(attempt.destination);
                true
            }
            Err(code) => {
                state.retry_at = Some(now + RETRY_AFTER);
                if attempt.is_oldest && matches!(code, ErrorCode::SequenceGap | ErrorCode::ProducerFenced) {
                    self.progress_of(attempt.destination).lost_epoch = Some(attempt.epoch);
                }
                false
            }
        }
    }

    /// Discards the outputs for a partition whose topic was deleted.
    pub fn deleted(&mut self, destination: PartitionId) {
        self.progress_of(destination).is_deleted = true;
    }

    /// Returns the progress to commit. If that fails, replace the relay with a new one.
    pub fn take_progress(&mut self) -> Vec<OutputProgress> {
        std::mem::take(&mut self.progress).into_values().collect()
    }

    /// Returns the time of the next retry.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.destinations.values().filter(|state| state.in_flight == 0).filter_map(|state| state.retry_at).min()
    }

    fn progress_of(&mut self, destination: PartitionId) -> &mut OutputProgress {
        let progress = self.progress.entry(destination).or_default();
        progress.topic = destination.topic.0;
        progress.partition = destination.index;
        progress.stored_below = self.destinations.get(&destination).map_or(0, |state| state.stored_below);
        progress
    }
}
