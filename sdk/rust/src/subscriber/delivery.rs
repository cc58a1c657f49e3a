//! A delivery of a consumer, and the handle that settles it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_proto::v1::{self, Event, Output};

use super::consumer::ConsumerShared;
use super::group::{Confirm, ConsumerState, NackKind};
use super::leases::{LeaseId, Phase};
use super::outputs::OutputAck;
use crate::error::{Error, ErrorCode};

/// Maximum size of the result in an ack.
const RESULT_BYTES_MAX: usize = 4 << 10;

/// An event delivered to a [`Consumer`](crate::Consumer).
pub struct Delivery {
    /// The event's partition.
    pub partition: u32,
    /// The event's offset in the partition.
    pub offset: u64,
    /// The epoch of the partition's owner (its leader) that delivered the event.
    pub epoch: u64,
    /// Increases when the owner restarts delivery to the group within an epoch. Of two deliveries of the same event,
    /// the one with the greater `(epoch, dispatch, attempt)` is the later.
    pub dispatch: u32,
    /// The delivery count, starting at 1. After a failover, counting resumes from the number of failed deliveries.
    pub attempt: u32,
    /// The event.
    pub event: Event,
    /// Acks, nacks or extends this delivery. If its last clone is dropped without an ack or nack, the event is
    /// redelivered after the ack deadline.
    pub handle: Handle,
}

impl Delivery {
    pub(super) fn new(shared: &Arc<ConsumerShared>, lease: LeaseId, delivery: v1::Delivery) -> Result<Delivery, Error> {
        let v1::Delivery { partition, offset, epoch, attempt, event, dispatch, .. } = delivery;
        let settled = AtomicBool::new(false);
        let handle = Handle { delivery: Arc::new(DeliveryState { shared: shared.clone(), lease, settled }) };
        let event = Event::decode(event).map_err(|error| {
            Error::refused(ErrorCode::Corrupt, format!("partition {partition} offset {offset}: {error}"))
        })?;
        shared.metrics.consumed(&shared.topic, Some(&shared.group), 1);
        Ok(Delivery { partition, offset, epoch, dispatch, attempt, event, handle })
    }

    /// Returns the name of the event's topic.
    pub fn topic(&self) -> &str {
        &self.handle.delivery.shared.topic
    }

    /// Whether a nack for another event's fault could dead-letter this one, or repeat without end.
    pub(super) fn must_fail_alone(&self) -> bool {
        self.attempt > 1 || self.handle.delivery.shared.max_deliveries.load(Ordering::Relaxed) == 1
    }

    /// Returns a copy with the same handle.
    pub(super) fn duplicate(&self) -> Delivery {
        Delivery { event: self.event.clone(), handle: self.handle.clone(), ..*self }
    }
}

/// Acks, nacks or extends one delivery. Cheap to clone, and can be sent to another task.
///
/// Only the first ack, nack or park of a delivery has an effect. A later call with outputs or a result fails.
#[derive(Clone)]
pub struct Handle {
    delivery: Arc<DeliveryState>,
}

struct DeliveryState {
    shared: Arc<ConsumerShared>,
    lease: LeaseId,
    settled: AtomicBool,
}

impl DeliveryState {
    /// Returns `true` only for the first ack or nack.
    fn claim(&self) -> bool {
        !self.settled.swap(true, Ordering::Relaxed)
    }

    fn is_valid(&self, state: &ConsumerState) -> bool {
        state.ended.is_none() && (self.settled.load(Ordering::Relaxed) || state.leases.holds(self.lease))
    }

    /// Whether the delivery became void before it was acked or nacked.
    fn is_stale(&self, state: &ConsumerState) -> bool {
        !self.settled.load(Ordering::Relaxed) && !self.is_valid(state)
    }
}

impl Drop for DeliveryState {
    fn drop(&mut self) {
        if self.claim() {
            let mut state = self.shared.lock();
            if std::thread::panicking() {
                state.settle(
                    self.lease,
                    Some(NackKind::Redeliver { delay_ms: 0, reason: "its consumer panicked".into() }),
                );
            } else {
                state.leases.advance(self.lease, Phase::Abandoned, Instant::now());
            }
            drop(state);
            self.shared.work.notify_one();
        }
    }
}

impl Handle {
    /// Acks the event without waiting for confirmation. Acks are sent in batches.
    pub fn ack(&self) {
        self.send_ack(Bytes::new(), None);
    }

    /// Acks the event with a result, for a publisher that waits with
    /// [`ProducerBuilder::handled`](crate::ProducerBuilder::handled).
    ///
    /// # Errors
    ///
    /// `Invalid` if the delivery was already acked or nacked, or if `result` exceeds 4 KiB. The event is then not acked.
    pub fn ack_with(&self, result: impl Into<Bytes>) -> Result<(), Error> {
        let result = result.into();
        if result.len() > RESULT_BYTES_MAX {
            return Err(Error::invalid(format!("a result of {} bytes: at most {RESULT_BYTES_MAX}", result.len())));
        }
        self.send_ack(result, None).then_some(()).ok_or_else(settled_before)
    }

    /// Acks the event and waits until the ack is committed, after which the event is not redelivered to the group.
    ///
    /// # Errors
    ///
    /// - `StaleEpoch` if the delivery is void. The event is redelivered, possibly to another consumer.
    /// - `Invalid` if the delivery was already acked or nacked.
    pub async fn ack_confirmed(&self) -> Result<(), Error> {
        let (confirm, confirmed) = oneshot::channel();
        if !self.send_ack(Bytes::new(), Some(confirm)) {
            return Err(settled_before());
        }
        confirmed.await.unwrap_or(Err(Error::Closed))
    }

    /// Acks the event, and publishes `outputs` exactly once if that ack takes effect. Does not wait for confirmation.
    ///
    /// If the event is redelivered instead, none of the outputs is published. If the node rejects one of them, the event is nacked
    /// with that reason. In a handler of [`ConsumerBuilder::run`](crate::ConsumerBuilder::run), this replaces the automatic ack.
    ///
    /// # Errors
    ///
    /// - `TooLarge` if there are more than 1,000 outputs or 4 MiB. The event is then not acked.
    /// - `Invalid` if the delivery was already acked or nacked.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::{event, output};
    ///
    /// let mut orders = client.subscriber("orders").group("billing").await?;
    /// loop {
    ///     let order = orders.next().await?;
    ///     order.handle.ack_and_publish([output("invoices", event(order.event.key, "2.80"))])?;
    /// }
    /// # }
    /// ```
    pub fn ack_and_publish(&self, outputs: impl IntoIterator<Item = Output>) -> Result<(), Error> {
        self.send_outputs(outputs.into_iter().collect(), None)
    }

    /// Like [`Handle::ack_and_publish`], and waits until the ack has taken effect. The outputs are stored shortly afterwards.
    ///
    /// # Errors
    ///
    /// - `StaleEpoch` or `FailedPrecondition` if the delivery is void. These outputs are not published.
    /// - The error of a publish, such as `PermissionDenied`, if an output is rejected. The event is then nacked.
    /// - `OutcomeUnknown` if the response was lost. Either the ack took effect, or the event is redelivered.
    pub async fn ack_and_publish_confirmed(&self, outputs: impl IntoIterator<Item = Output>) -> Result<(), Error> {
        let (confirm, confirmed) = oneshot::channel();
        self.send_outputs(outputs.into_iter().collect(), Some(confirm))?;
        confirmed.await.unwrap_or(Err(Error::Closed))
    }

    fn send_outputs(&self, mut outputs: Vec<Output>, confirm: Option<Confirm>) -> Result<(), Error> {
        let DeliveryState { shared, lease, .. } = &*self.delivery;
        if outputs.is_empty() {
            return self.send_ack(Bytes::new(), confirm).then_some(()).ok_or_else(settled_before);
        }
        outputs
            .iter_mut()
            .filter_map(|output| output.event.as_mut())
            .for_each(|event| crate::telemetry::inject(event, None));
        let ack = OutputAck::new(lease.delivery, outputs, confirm)?;
        if !self.delivery.claim() {
            return Err(settled_before());
        }
        let mut state = shared.lock();
        state.ack_publish(ack);
        state.settle(*lease, None);
        drop(state);
        shared.work.notify_one();
        Ok(())
    }

    fn send_ack(&self, result: Bytes, confirm: Option<oneshot::Sender<Result<(), Error>>>) -> bool {
        let DeliveryState { shared, lease, .. } = &*self.delivery;
        let first = self.delivery.claim();
        if first {
            let mut state = shared.lock();
            state.ack(lease.delivery, result, confirm);
            state.settle(*lease, None);
            drop(state);
            shared.work.notify_one();
        }
        first
    }

    /// Nacks the event, so that it is redelivered after `delay`, at most 49 days. Zero selects the group's backoff.
    pub fn nack(&self, delay: Duration) {
        self.nack_because(delay, "");
    }

    /// Like [`Handle::nack`], with a reason that is listed as the event's last error.
    ///
    /// The reason is truncated to 1,024 bytes. If this failure exhausts the group's `max_deliveries`, it is stored in a header of the
    /// parked event.
    pub fn nack_because(&self, delay: Duration, reason: impl Into<String>) {
        let delay_ms = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
        self.refuse(NackKind::Redeliver { delay_ms, reason: reason.into() });
    }

    /// Moves the event to the group's dead-letter topic instead of redelivering it.
    ///
    /// The reason is truncated to 1,024 bytes, and stored in a header of the parked event.
    pub fn park(&self, reason: impl Into<String>) {
        self.refuse(NackKind::Park { reason: reason.into() });
    }

    /// Has the event redelivered after `delay`, without using an attempt. Later events of its key wait for it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `delay` is over 49 days. The delivery then stays unsettled.
    pub fn postpone(&self, delay: Duration) -> Result<(), Error> {
        let delay_ms = u32::try_from(delay.as_millis())
            .map_err(|_| Error::invalid("the delay is too long: use at most 49 days"))?;
        self.refuse(NackKind::Postpone { delay_ms });
        Ok(())
    }

    pub(super) fn refuse(&self, verdict: NackKind) {
        let shared = &self.delivery.shared;
        if self.delivery.claim() {
            shared.lock().settle(self.delivery.lease, Some(verdict));
            shared.work.notify_one();
        }
    }

    /// Restarts the ack deadline. Call it periodically if processing takes longer than the deadline.
    pub fn extend(&self) {
        let DeliveryState { shared, lease, .. } = &*self.delivery;
        shared.lock().extend(*lease);
        shared.work.notify_one();
    }

    /// Returns `false` once the delivery is void, because its event was redelivered, or a failure has ended its epoch or its
    /// connection. A planned change of leader or node keeps it valid.
    ///
    /// A void delivery is redelivered, so stop processing it.
    pub fn is_valid(&self) -> bool {
        self.delivery.is_valid(&self.delivery.shared.lock())
    }

    /// Waits until the delivery becomes void (see [`Handle::is_valid`]).
    pub async fn voided(&self) {
        self.delivery.shared.wait(|state| (!self.delivery.is_valid(state)).then_some(())).await;
    }

    /// Records the duration of a handler that got this delivery.
    pub(super) fn record_processing(&self, began: Instant, error_type: Option<&'static str>) {
        let shared = &self.delivery.shared;
        shared.metrics.processed(&shared.topic, &shared.group, began, error_type);
    }

    pub(super) fn is_settled(&self) -> bool {
        self.delivery.settled.load(Ordering::Relaxed)
    }

    pub(super) fn is_stale(&self) -> bool {
        self.delivery.is_stale(&self.delivery.shared.lock())
    }

    /// Waits until the delivery is void, unless it is acked or nacked first.
    pub(super) async fn stale(&self) {
        self.delivery.shared.wait(|state| self.delivery.is_stale(state).then_some(())).await;
    }
}

fn settled_before() -> Error {
    Error::invalid("the delivery was acked or nacked before: pass all outputs and the result to its first ack")
}
