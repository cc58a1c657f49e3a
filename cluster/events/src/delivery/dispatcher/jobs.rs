//! Actions on single jobs: postponing, cancelling, and asking whether one runs.

use std::time::Instant;

use super::Dispatcher;
use crate::delivery::timers::EventPosition;
use crate::delivery::window::Phase;
use crate::delivery::{ConsumerId, Effect, Failures};

/// What a cancellation found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cancellation {
    /// The job had ended, although that may not be committed yet.
    TooLate,
    /// The job is never delivered. The driver must propose that, and then supply `Input::Tick`.
    Waiting,
    /// Like `Waiting`, but this consumer has the job.
    Running(ConsumerId),
}

impl Dispatcher {
    /// Returns the number of a job's delivery while it is in flight, or its end is not committed.
    pub fn running_attempt(&self, partition: u32, offset: u64) -> Option<u32> {
        let window = self.windows.get(&partition)?;
        match window.phase(offset)? {
            Phase::InFlight(..) | Phase::Acked => window.attempt(offset).filter(|attempt| *attempt > 0),
            _ => None,
        }
    }

    /// Ends a stored job, and releases the next one of its key.
    pub fn cancel(&mut self, partition: u32, offset: u64) -> Cancellation {
        let Some(window) = self.windows.get_mut(&partition) else { return Cancellation::TooLate };
        let outcome = match window.phase(offset) {
            Some(Phase::Acked | Phase::Committed) => return Cancellation::TooLate,
            None if offset < window.next_offset() || window.is_committed(offset) => return Cancellation::TooLate,
            None => {
                window.park_unread(offset);
                return Cancellation::Waiting;
            }
            Some(Phase::InFlight(consumer, _)) => {
                self.consumers.answered(consumer, 1);
                Cancellation::Running(consumer)
            }
            Some(Phase::Waiting | Phase::Ready | Phase::Backoff(_)) => Cancellation::Waiting,
        };
        let next = window.finish(offset, Phase::Acked);
        self.ready.extend(next.map(|next| ((partition, next), None)));
        outcome
    }

    /// Takes back a delivery until `due`. The effect keeps its failure count, and has no reason.
    pub(super) fn postpone(&mut self, due: Instant, place: EventPosition, effects: &mut Vec<Effect>) {
        let (partition, offset) = place;
        let window = self.window(partition);
        window.uncount_attempt(offset);
        window.set(offset, Phase::Backoff(due));
        let failures = Failures { count: window.failures(offset), due };
        self.timers.backoff(due, place);
        effects.push(Effect::Failed { partition, offset, failures, reason: String::new() });
    }
}
