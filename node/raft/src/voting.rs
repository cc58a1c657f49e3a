//! Tracks whether an election waits for this replica: it is syncing a vote, or its own requests for votes are unanswered.
//!
//! A new campaign cancels the current one, and makes every voter sync another vote. With a slow disk, those syncs would queue up
//! faster than they complete, and no campaign would succeed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A step that takes longer no longer delays the next campaign. Its disk may hang, or its peer may be unreachable.
const STEP_MAX: Duration = Duration::from_secs(1);

/// The steps of elections that are in progress at one replica. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct VotingSteps(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    count: usize,
    latest_start: Option<Instant>,
}

/// A step, which ends when this is dropped.
pub(super) struct VotingStep<'a>(&'a VotingSteps);

impl VotingSteps {
    pub(super) fn begin(&self) -> VotingStep<'_> {
        let mut state = self.0.lock();
        state.count += 1;
        state.latest_start = Some(Instant::now());
        VotingStep(self)
    }

    pub(super) fn is_in_progress(&self) -> bool {
        let state = self.0.lock();
        state.count > 0 && state.latest_start.is_some_and(|start| start.elapsed() < STEP_MAX)
    }
}

impl Drop for VotingStep<'_> {
    fn drop(&mut self) {
        self.0.0.lock().count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lasts_until_all_steps_end_or_the_latest_takes_too_long() {
        let steps = VotingSteps::default();
        let [first, second] = [steps.begin(), steps.begin()];
        drop(first);
        assert!(steps.is_in_progress());
        drop(second);
        assert!(!steps.is_in_progress());

        let _hung = steps.begin();
        tokio::time::advance(STEP_MAX).await;
        assert!(!steps.is_in_progress());
    }
}
