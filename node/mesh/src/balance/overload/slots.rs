//! Limits a policy's concurrent and pending calls on this node. The limits can change while calls are in flight.
//!
//! Only one call of a serial key can be at its instance, so all calls of that key share one slot.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::timeout;
use weft_cluster_routing::ownership::KEY_QUEUE_MAX;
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
    pending: BTreeMap<u64, watch::Sender<()>>,
    /// The tickets of serial keys.
    keys: BTreeMap<u64, SharedTicket>,
    next_ticket: u64,
}

struct SharedTicket {
    ticket: u64,
    calls: usize,
}

/// A slot, or a place in the queue. Dropping it releases either.
pub(super) struct CallSlot {
    slots: Arc<CallSlots>,
    ticket: u64,
    serial_key: Option<u64>,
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
        serial_key: Option<u64>,
        wait_max: Duration,
        pending: &Gauge,
    ) -> Result<CallSlot, NoSlot> {
        let (ticket, granted) = self.0.lock().enter(limit, serial_key)?;
        let slot = CallSlot { slots: self.clone(), ticket, serial_key };
        if let Some(mut granted) = granted {
            let _pending = GaugeGuard::new(pending);
            if timeout(wait_max, granted.changed()).await.is_err() {
                return Err(NoSlot::TimedOut);
            }
        }
        Ok(slot)
    }

    /// Takes a slot for a call that is already running, even above the limit.
    pub(super) fn occupy(self: &Arc<Self>) -> CallSlot {
        let mut queue = self.0.lock();
        queue.next_ticket += 1;
        queue.in_flight += 1;
        CallSlot { slots: self.clone(), ticket: queue.next_ticket, serial_key: None }
    }
}

impl SlotQueue {
    /// Returns the call's ticket and, if it must wait, a channel that closes when it has a slot.
    fn enter(
        &mut self,
        limit: ConcurrencyLimit,
        serial_key: Option<u64>,
    ) -> Result<(u64, Option<watch::Receiver<()>>), NoSlot> {
        self.concurrent_max = limit.concurrent_max;
        self.grant();
        if let Some(shared) = serial_key.and_then(|key| self.keys.get_mut(&key)) {
            let granted = self.pending.get(&shared.ticket).map(watch::Sender::subscribe);
            if granted.is_some() && shared.calls > KEY_QUEUE_MAX {
                return Err(NoSlot::QueueFull);
            }
            shared.calls += 1;
            return Ok((shared.ticket, granted));
        }

        self.next_ticket += 1;
        let ticket = self.next_ticket;
        let granted = if self.in_flight < self.concurrent_max {
            self.in_flight += 1;
            None
        } else if self.pending.len() < limit.pending_max as usize {
            let (grant, granted) = watch::channel(());
            self.pending.insert(ticket, grant);
            Some(granted)
        } else {
            return Err(NoSlot::QueueFull);
        };
        self.keys.extend(serial_key.map(|key| (key, SharedTicket { ticket, calls: 1 })));
        Ok((ticket, granted))
    }

    /// A call that is being cancelled releases the slot when its `CallSlot` is dropped.
    fn grant(&mut self) {
        while self.in_flight < self.concurrent_max && self.pending.pop_first().is_some() {
            self.in_flight += 1;
        }
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let mut queue = self.slots.0.lock();
        if let Some(Entry::Occupied(mut shared)) = self.serial_key.map(|key| queue.keys.entry(key)) {
            shared.get_mut().calls -= 1;
            if shared.get().calls > 0 {
                return;
            }
            shared.remove();
        }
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
        start_key(slots, concurrent_max, None)
    }

    fn start_key(
        slots: &Arc<CallSlots>,
        concurrent_max: u32,
        key: Option<u64>,
    ) -> Result<Result<CallSlot, NoSlot>, Acquiring> {
        let slots = slots.clone();
        let limit = ConcurrencyLimit { concurrent_max, pending_max: 2 };
        let mut acquiring = async move { slots.acquire(limit, key, WAIT_MAX, &Gauge::default()).await }.boxed();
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
    async fn the_calls_of_a_serial_key_share_one_slot_or_one_place() {
        let slots = Arc::default();
        let mut busy: Vec<_> = (0..9).map(|_| start_key(&slots, 1, Some(7))).collect();
        let next: Vec<_> = (0..9).filter_map(|_| start_key(&slots, 1, Some(8)).err()).collect();
        assert!(busy.iter().all(|call| matches!(call, Ok(Ok(_)))));
        busy.truncate(1);
        assert_eq!((counts(&slots), next.len()), ((1, 1), 9));
        drop(busy);
        assert!(futures::future::join_all(next).await.iter().all(Result::is_ok));
        assert_eq!((counts(&slots), slots.0.lock().keys.len()), ((0, 0), 0));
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
