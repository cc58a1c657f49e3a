//! Defers a task's work by one scheduler turn, so that it can be batched.

use std::pin::pin;
use std::task::{Context, Poll, ready};

/// After a wake-up, delays a task until the other ready tasks have run, so that the data they pass to it leaves in one
/// write.
#[derive(Debug, Default)]
pub struct YieldOnce {
    /// Whether the task has been idle since it last ran.
    slept: bool,
}

impl YieldOnce {
    /// Returns `Pending` once after each idle period, if `wants` is set. The task is then polled again automatically.
    pub fn poll(&mut self, cx: &mut Context<'_>, wants: bool) -> Poll<()> {
        if std::mem::take(&mut self.slept) && wants {
            // Polling `yield_now` once schedules another poll of the task.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        Poll::Ready(())
    }

    /// Records that the task is becoming idle.
    pub fn mark_idle(&mut self) {
        self.slept = true;
    }
}
