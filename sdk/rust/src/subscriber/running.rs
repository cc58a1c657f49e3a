//! The tasks of a consumer's running handlers, and their timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::{self, AbortHandle, JoinSet};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::delivery::{Delivery, Handle};

const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The longest that a handler outlasts its timeout.
pub(super) const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

struct RunningDelivery {
    key: Bytes,
    /// The partition and offset.
    position: (u32, u64),
    handle: Handle,
}

impl RunningDelivery {
    /// An event without a key is ordered only with respect to its own redeliveries.
    fn precedes(&self, delivery: &Delivery) -> bool {
        self.key == delivery.event.key
            && (!self.key.is_empty() || self.position == (delivery.partition, delivery.offset))
    }
}

struct RunningCall {
    began: Instant,
    deliveries: Vec<RunningDelivery>,
    task: AbortHandle,
    has_timed_out: bool,
}

pub(super) struct RunningHandlers {
    tasks: JoinSet<()>,
    calls: BTreeMap<task::Id, RunningCall>,
    /// Zero means no limit.
    timeout: Duration,
    checks: Interval,
}

impl RunningHandlers {
    pub(super) fn new(timeout: Duration) -> RunningHandlers {
        let mut checks = tokio::time::interval((timeout / 10).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX));
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        RunningHandlers { tasks: JoinSet::new(), calls: BTreeMap::new(), timeout, checks }
    }

    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn start<F>(&mut self, batch: Vec<Delivery>, call: impl FnOnce(Vec<Delivery>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let deliveries = batch.iter().map(|delivery| RunningDelivery {
            key: delivery.event.key.clone(),
            position: (delivery.partition, delivery.offset),
            handle: delivery.handle.clone(),
        });
        let deliveries = deliveries.collect();
        let task = self.tasks.spawn(call(batch));
        self.calls.insert(task.id(), RunningCall { began: Instant::now(), deliveries, task, has_timed_out: false });
    }

    /// Whether a handler of this event or its key was cancelled but has not stopped, which it does only at an await point.
    pub(super) fn is_cancelling(&self, delivery: &Delivery) -> bool {
        self.calls.values().any(|call| {
            call.deliveries.iter().any(|it| it.precedes(delivery) && (call.has_timed_out || it.handle.is_stale()))
        })
    }

    /// Waits for a handler to end, and returns its number of events and its duration. Returns `None` if none is running.
    pub(super) async fn join_next(&mut self) -> Option<(usize, Duration)> {
        loop {
            tokio::select! {
                biased;
                _ = self.checks.tick(), if !self.timeout.is_zero() => self.enforce_timeout(),
                joined = self.tasks.join_next_with_id() => {
                    let id = joined?.map_or_else(|error| error.id(), |(id, ())| id);
                    return self.calls.remove(&id).map(|call| (call.deliveries.len(), call.began.elapsed()));
                }
            }
        }
    }

    /// Cancels the handlers that have held a delivery for too long, and nacks their events.
    fn enforce_timeout(&mut self) {
        for call in self.calls.values_mut().filter(|call| !call.has_timed_out && call.began.elapsed() >= self.timeout) {
            let Some(first) = call.deliveries.iter().find(|it| !it.handle.is_settled()) else { continue };
            let reason = format!("the handler timed out after {:?}", self.timeout);
            let (partition, offset) = first.position;
            tracing::warn!(partition, offset, "{reason}");
            first.handle.record_processing(call.began, Some("timeout"));

            call.has_timed_out = true;
            call.task.abort();
            for delivery in &call.deliveries {
                delivery.handle.nack_because(Duration::ZERO, reason.as_str());
            }
        }
    }
}
