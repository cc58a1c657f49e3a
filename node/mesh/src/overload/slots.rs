//! Limits a policy's concurrent and pending calls on this node. The limits can change while calls are in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;
use tokio::time::timeout;
use weft_host::capacity;
use weft_proto::v1::{ConcurrencyLimit, Error};
use weft_telemetry::GaugeGuard;

/// Hands out slots in the order of arrival.
#[derive(Default)]
pub(super) struct CallSlots(Mutex<SlotQueue>);

#[derive(Default)]
struct SlotQueue {
    /// The limit that the most recent call was subject to.
    concurrent_max: u32,
    in_flight: u32,
    /// The pending calls by ticket. A call that is no longer listed has a slot.
    pending: BTreeMap<u64, oneshot::Sender<()>>,
    next_ticket: u64,
}

/// A slot, or a place in the queue. Dropping it releases either.
pub(super) struct CallSlot {
    slots: Arc<CallSlots>,
    ticket: u64,
}

/// The reason why a call got no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoSlot {
    QueueFull,
    TimedOut,
}

impl CallSlots {
    /// Takes a slot, waiting for at most `wait_max`. `pending` counts the call while it waits.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        limit: ConcurrencyLimit,
        wait_max: Duration,
        pending: &Gauge,
    ) -> Result<CallSlot, NoSlot> {
        let (ticket, granted) = self.0.lock().enter(limit)?;
        let slot = CallSlot { slots: self.clone(), ticket };
        if let Some(granted) = granted {
            let _pending = GaugeGuard::new(pending);
            if timeout(wait_max, granted).await.is_err() {
                return Err(NoSlot::TimedOut);
            }
        }
        Ok(slot)
    }
}

impl SlotQueue {
    /// Returns the call's ticket and, if it must wait, the signal that it has a slot.
    fn enter(&mut self, limit: ConcurrencyLimit) -> Result<(u64, Option<oneshot::Receiver<()>>), NoSlot> {
        self.concurrent_max = limit.concurrent_max;
        self.grant();
        self.next_ticket += 1;
        if self.in_flight < self.concurrent_max {
            self.in_flight += 1;
            return Ok((self.next_ticket, None));
        }
        if self.pending.len() >= limit.pending_max as usize {
            return Err(NoSlot::QueueFull);
        }
        let (grant, granted) = oneshot::channel();
        self.pending.insert(self.next_ticket, grant);
        Ok((self.next_ticket, Some(granted)))
    }

    fn grant(&mut self) {
        while self.in_flight < self.concurrent_max
            && let Some((_, grant)) = self.pending.pop_first()
        {
            self.in_flight += 1;
            // A call that is being cancelled releases the slot when its `CallSlot` is dropped.
            let _ = grant.send(());
        }
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let mut queue = self.slots.0.lock();
        if queue.pending.remove(&self.ticket).is_none() {
            queue.in_flight -= 1;
            queue.grant();
        }
    }
}

impl NoSlot {
    /// Returns the client's error. `subject` names the calls that the limit covers.
    pub(super) fn into_error(self, subject: &str, limit: ConcurrencyLimit, wait_max: Duration) -> Error {
        let ConcurrencyLimit { concurrent_max, pending_max } = limit;
        let detail = match self {
            NoSlot::QueueFull if pending_max == 0 => String::new(),
            NoSlot::QueueFull => format!(", and of {pending_max} pending calls"),
            NoSlot::TimedOut => format!(", and no slot became free within {wait_max:?} (calls.room_timeout)"),
        };
        let message = format!(
            "{subject} is at its limit of {concurrent_max} concurrent calls per node{detail}; retry later or raise the \
             limit (`weft service configure --max-concurrent`)"
        );
        capacity::overloaded("concurrency.concurrent_max", concurrent_max.into(), message)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(5);

    type Acquiring = BoxFuture<'static, Result<CallSlot, NoSlot>>;

    /// Starts a call under a limit with two pending calls. Returns its result, or its future if it waits.
    fn start(slots: &Arc<CallSlots>, concurrent_max: u32) -> Result<Result<CallSlot, NoSlot>, Acquiring> {
        let slots = slots.clone();
        let limit = ConcurrencyLimit { concurrent_max, pending_max: 2 };
        let mut acquiring = async move { slots.acquire(limit, WAIT_MAX, &Gauge::default()).await }.boxed();
        (&mut acquiring).now_or_never().ok_or(acquiring)
    }

    fn running(slots: &Arc<CallSlots>, concurrent_max: u32) -> CallSlot {
        start(slots, concurrent_max).ok().expect("the call does not wait").expect("a slot is free")
    }

    fn waiting(slots: &Arc<CallSlots>, concurrent_max: u32) -> Acquiring {
        start(slots, concurrent_max).err().expect("the call waits")
    }

    fn counts(slots: &CallSlots) -> (u32, usize) {
        let queue = slots.0.lock();
        (queue.in_flight, queue.pending.len())
    }

    #[tokio::test(start_paused = true)]
    async fn pending_calls_run_in_order_and_the_rest_is_rejected() {
        let slots = Arc::default();
        let first = running(&slots, 1);
        let second = waiting(&slots, 1);
        let third = waiting(&slots, 1);
        assert!(matches!(start(&slots, 1), Ok(Err(NoSlot::QueueFull))));
        drop(first);
        let second = second.await.expect("it is next");
        assert_eq!(third.await.err(), Some(NoSlot::TimedOut));
        drop(second);
        assert_eq!(counts(&slots), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_call_releases_its_place_or_its_unused_slot() {
        let slots = Arc::default();
        let first = running(&slots, 1);
        drop(waiting(&slots, 1));
        assert_eq!(counts(&slots), (1, 0));
        let second = waiting(&slots, 1);
        let third = waiting(&slots, 1);
        drop(first);
        drop(second);
        assert!(third.await.is_ok());
        assert_eq!(counts(&slots), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_limit_counts_the_calls_in_flight() {
        let slots = Arc::default();
        let first = running(&slots, 2);
        let _second = running(&slots, 2);
        let third = waiting(&slots, 1);
        drop(first);
        assert_eq!(counts(&slots), (1, 1), "the lowered limit is still reached");
        let _fourth = waiting(&slots, 2);
        assert!(third.await.is_ok(), "the raised limit admits the earlier call first");
    }
}
