//! The public API of a consumer in a group.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use weft_proto::v1::{self, Claims, Event, Output, SubscribeOpen};

use super::consumer_stream;
use super::group::{Confirm, ConsumerState, NackKind};
use super::leases::{LeaseId, Phase};
use super::outputs::OutputAck;
use super::pause::PauseSwitch;
use super::prefetch::FinishedWork;
use crate::client::Client;
use crate::error::{Error, ErrorCode};
use crate::telemetry::Metrics;

/// Maximum size of the result in an ack.
const RESULT_BYTES_MAX: usize = 4 << 10;
/// How long closing may wait for the last acks to be confirmed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long deliveries are kept for a batch that is not full. The limit keeps the time from overflowing.
const FILL_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long only the topics that have their turn are asked for the next deliveries.
const TURN: Duration = Duration::from_millis(100);

/// A member of a consumer group. Created by [`ConsumerBuilder::open`](crate::ConsumerBuilder::open) or
/// [`SubscriberBuilder::group`](crate::SubscriberBuilder::group).
///
/// Delivery is at least once, so ack an event only after processing it, and make the processing idempotent. Events with
/// the same key are delivered one at a time, in order, unless the group's order is `None`.
///
/// A dropped consumer leaves the group once its acks are confirmed. The deliveries that the application has taken and not
/// settled then count as failed, and the others go to other members.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// # async fn charge(_: &[u8]) -> std::io::Result<()> { Ok(()) }
/// use std::time::Duration;
///
/// let mut consumer = client.subscriber("orders").group("billing").await?;
/// loop {
///     let delivery = consumer.next().await?;
///     match charge(&delivery.event.data).await {
///         Ok(()) => delivery.handle.ack(),
///         Err(error) if delivery.attempt < 5 => delivery.handle.nack_because(Duration::ZERO, error.to_string()),
///         Err(error) => delivery.handle.park(error.to_string()),
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Consumer {
    /// One for each topic, in the order in which they are polled.
    streams: Vec<Arc<ConsumerShared>>,
    /// When the first delivery of the next batch was seen.
    batch_began: Option<Instant>,
    /// When the application last took deliveries, and how many, until it asks for more.
    taken: Option<(Instant, usize)>,
    /// With priorities, the number of topics that are asked first: up to the earliest that has recently had a delivery.
    topics_preferred: Option<usize>,
}

pub(super) struct ConsumerShared {
    topic: String,
    group: String,
    metrics: Arc<Metrics>,
    /// All topics of a consumer have the same one.
    pub(super) pause: PauseSwitch,
    /// The delivery limit of the group, or 0.
    pub(super) max_deliveries: AtomicU32,
    state: Mutex<ConsumerState>,
    /// Notified when deliveries or ack responses arrive, or when a stream, an epoch or the consumer ends.
    pub(super) changed: Notify,
    /// Wakes the stream task, which has frames to send.
    pub(super) work: Notify,
}

impl ConsumerShared {
    pub(super) fn new(
        open: &SubscribeOpen,
        metrics: Arc<Metrics>,
        pause: PauseSwitch,
        state: ConsumerState,
    ) -> ConsumerShared {
        ConsumerShared {
            topic: open.topic.clone(),
            group: open.group.clone(),
            metrics,
            pause,
            max_deliveries: AtomicU32::new(0),
            state: Mutex::new(state),
            changed: Notify::new(),
            work: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ConsumerState> {
        self.state.lock()
    }

    /// Takes the next delivery, unless the consumer is paused.
    fn take(&self, state: &mut ConsumerState) -> Option<(LeaseId, v1::Delivery)> {
        if self.pause.is_paused() { None } else { state.take(Instant::now()) }
    }

    async fn next(&self) -> Result<(LeaseId, v1::Delivery), Error> {
        self.wait(|state| self.take(state).map(Ok).or_else(|| state.ended.clone().map(Err))).await
    }

    /// Changes the demand for deliveries, and wakes the stream task if the node must send more.
    fn demand(&self, change: impl FnOnce(&mut ConsumerState)) {
        let mut state = self.lock();
        change(&mut state);
        if state.is_starved() {
            drop(state);
            self.work.notify_one();
        }
    }

    /// Waits until `look` returns a value, calling it again after every state change.
    async fn wait<T>(&self, mut look: impl FnMut(&mut ConsumerState) -> Option<T>) -> T {
        loop {
            let news = self.changed.notified();
            tokio::pin!(news);
            {
                let mut state = self.lock();
                if let Some(found) = look(&mut state) {
                    return found;
                }
                news.as_mut().enable();
            }
            news.await;
        }
    }
}

impl Consumer {
    pub(super) async fn open(
        client: Client,
        mut open: SubscribeOpen,
        extension_max: Duration,
        pause: PauseSwitch,
    ) -> Result<Consumer, Error> {
        let mut state = ConsumerState::new(open.credit, extension_max);
        state.tick(Instant::now(), pause.is_paused());
        open.claims = Some(Claims { consumer_id: RandomState::new().hash_one(()).max(1), ..Claims::default() });
        let shared = Arc::new(ConsumerShared::new(&open, client.metrics().clone(), pause, state));
        let consumer =
            Consumer { streams: vec![shared.clone()], batch_began: None, taken: None, topics_preferred: None };
        tokio::spawn(consumer_stream::run(client, shared.clone(), open));
        shared.wait(|state| state.ended.clone().map(Err).or(state.opened.then_some(Ok(())))).await?;
        Ok(consumer)
    }

    pub(super) fn merge(consumers: Vec<Consumer>, has_priorities: bool) -> Consumer {
        let streams: Vec<_> = consumers.into_iter().flat_map(|mut it| std::mem::take(&mut it.streams)).collect();
        let topics_preferred = has_priorities.then_some(streams.len());
        Consumer { streams, batch_began: None, taken: None, topics_preferred }
    }

    /// Waits for the next delivery. Reconnects automatically after a failover. Cancel safe.
    ///
    /// # Errors
    ///
    /// - A non-retryable error, such as `UnknownTopic` if the topic was deleted.
    /// - `Corrupt` if a record cannot be decoded. It is redelivered until it is dead-lettered.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        let work = self.finished_work();
        let received = self.receive(1, work).await?;
        self.taken = Some((Instant::now(), 1));
        received
    }

    /// Returns the work of a loop that comes back for more.
    fn finished_work(&mut self) -> Option<FinishedWork> {
        // With several topics, the loop may be busy with another one.
        if let ([shared], None) = (&self.streams[..], self.taken) {
            shared.lock().prefetch.window_min = 1;
        }
        self.taken.take().map(|(at, events)| FinishedWork { events, duration: at.elapsed(), concurrency: 1 })
    }

    /// Adjusts how far ahead the topics fetch.
    pub(super) fn record(&self, work: FinishedWork) {
        self.streams.iter().for_each(|shared| shared.lock().prefetch.record(work));
    }

    /// Asks the node for `wanted` deliveries, besides those that it fetches ahead.
    async fn ask(&mut self, wanted: usize, mut work: Option<FinishedWork>) {
        if let Some(turns) = self.turns() {
            for (shared, has_turn) in self.streams.iter().zip(turns) {
                shared.demand(|state| {
                    work.into_iter().for_each(|work| state.prefetch.record(work));
                    state.prefetch.wanted = if has_turn { wanted } else { 0 };
                    state.prefetch.ahead *= usize::from(has_turn);
                });
            }
            if tokio::time::timeout(TURN, self.wait_for_deliveries(1)).await.is_ok() {
                return;
            }
            work = None;
            self.topics_preferred = self.topics_preferred.and(Some(self.streams.len()));
            self.streams.iter().for_each(|shared| shared.lock().is_passed_over = false);
        }
        for shared in &self.streams {
            shared.demand(|state| {
                work.into_iter().for_each(|work| state.prefetch.record(work));
                state.prefetch.wanted = wanted;
            });
        }
    }

    /// Returns for each topic whether it is asked first, unless all are equal. Otherwise the topic that responds first would get
    /// every free handler.
    fn turns(&self) -> Option<Vec<bool>> {
        if self.streams.len() == 1 {
            return None;
        }
        let mut turns: Vec<bool> = self.streams.iter().map(|shared| shared.lock().is_passed_over).collect();
        if let Some(preferred) = self.topics_preferred {
            let count = turns
                .iter()
                .position(|is_passed_over| *is_passed_over)
                .map_or(preferred, |index| preferred.min(index + 1));
            turns = (0..turns.len()).map(|index| index < count).collect();
        }
        (turns.contains(&true) && turns.contains(&false)).then_some(turns)
    }

    /// Changes the order of the topics, so that a busy one does not starve the others, unless they have priorities.
    fn rotate(&mut self) {
        if self.topics_preferred.is_none() {
            self.streams.rotate_left(1);
        }
    }

    /// Records that the application would now start only `wanted` deliveries of any topic.
    fn withdraw(&self, wanted: usize) {
        for shared in &self.streams {
            let mut state = shared.lock();
            state.prefetch.wanted = state.prefetch.wanted.min(wanted);
            state.filling_until = None;
            drop(state);
            shared.work.notify_one();
        }
    }

    /// Waits for a delivery, for an application that would start `wanted` of them. The outer error ends the consumer. The inner
    /// one concerns one delivery.
    pub(super) async fn receive(
        &mut self,
        wanted: usize,
        work: Option<FinishedWork>,
    ) -> Result<Result<Delivery, Error>, Error> {
        self.ask(wanted, work).await;
        let (received, index) = if let [shared] = &self.streams[..] {
            (shared.next().await, 0)
        } else {
            self.rotate();
            let waits: Vec<_> = self.streams.iter().map(|shared| Box::pin(shared.next())).collect();
            let (received, index, _) = futures::future::select_all(waits).await;
            self.topics_preferred = self.topics_preferred.map(|count| count.min(index + 1));
            self.withdraw(wanted - 1);
            (received, index)
        };
        let (lease, delivery) = received?;
        Ok(Delivery::new(&self.streams[index], lease, delivery))
    }

    /// Waits for 1 to `events_max` deliveries: until that many are waiting, or `wait_max` after the first. Cancel safe.
    ///
    /// Unless the group's order is `None`, a batch has at most one event for each key. Records that cannot be decoded are logged
    /// and skipped, and redelivered until they are dead-lettered.
    ///
    /// # Errors
    ///
    /// A non-retryable error, such as `UnknownTopic` if the topic was deleted.
    pub async fn next_batch(&mut self, events_max: usize, wait_max: Duration) -> Result<Vec<Delivery>, Error> {
        let work = self.finished_work();
        let batch = self.receive_batch(events_max, wait_max, 1, work).await?;
        self.taken = Some((Instant::now(), batch.len()));
        Ok(batch)
    }

    /// Waits for a batch, for an application that would start `batches` of them.
    pub(super) async fn receive_batch(
        &mut self,
        events_max: usize,
        wait_max: Duration,
        batches: usize,
        mut work: Option<FinishedWork>,
    ) -> Result<Vec<Delivery>, Error> {
        let events_max = events_max.max(1);
        loop {
            self.ask(events_max.saturating_mul(batches), work.take()).await;
            self.wait_for_deliveries(1).await?;
            let began = *self.batch_began.get_or_insert_with(Instant::now);
            let filling_until = began + wait_max.min(FILL_TIME_MAX);
            self.streams.iter().for_each(|shared| shared.lock().filling_until = Some(filling_until));
            let waited = began.elapsed();
            let filled =
                tokio::time::timeout(wait_max.saturating_sub(waited), self.wait_for_deliveries(events_max)).await;
            filled.unwrap_or(Ok(()))?;
            self.batch_began = None;

            self.rotate();
            let mut batch = Vec::new();
            for (index, shared) in self.streams.iter().enumerate() {
                while batch.len() < events_max {
                    let Some((lease, delivery)) = shared.take(&mut shared.lock()) else { break };
                    self.topics_preferred = self.topics_preferred.map(|count| count.min(index + 1));
                    batch.extend(Delivery::new(shared, lease, delivery).inspect_err(log_skipped));
                }
            }
            if !batch.is_empty() {
                self.withdraw(events_max.saturating_mul(batches - 1));
                return Ok(batch);
            }
        }
    }

    /// Waits until the consumer is not paused, and has `count` waiting deliveries in all topics together.
    async fn wait_for_deliveries(&self, count: usize) -> Result<(), Error> {
        loop {
            // These futures receive the notifications that follow their creation.
            let changes: Vec<_> = self.streams.iter().map(|shared| Box::pin(shared.changed.notified())).collect();
            let mut waiting = 0;
            for shared in &self.streams {
                let state = shared.lock();
                state.ended.clone().map_or(Ok(()), Err)?;
                waiting += state.waiting();
            }
            if waiting >= count && !self.pause_switch().is_paused() {
                return Ok(());
            }
            futures::future::select_all(changes).await;
        }
    }

    /// Returns the switch that pauses and resumes this consumer. Clone it to use it from another task.
    pub fn pause_switch(&self) -> &PauseSwitch {
        &self.streams[0].pause
    }

    /// Returns the node's warnings so far, such as for a filter that differs from the group's. Each is also logged with `tracing`.
    pub fn warnings(&self) -> Vec<String> {
        self.streams.iter().flat_map(|shared| shared.lock().warnings.clone()).collect()
    }

    /// Releases the waiting deliveries, and asks for no more.
    pub(super) fn drain(&self) {
        for shared in &self.streams {
            shared.lock().is_draining = true;
            shared.work.notify_one();
        }
    }

    /// Waits until every ack sent so far is committed or rejected. Events whose ack is rejected are redelivered.
    ///
    /// # Errors
    ///
    /// The error that terminated the consumer, if any.
    pub async fn flush_acks(&self) -> Result<(), Error> {
        let mut outcome = Ok(());
        for shared in &self.streams {
            shared.work.notify_one();
            let flushed = shared.wait(|state| state.ended.clone().map(Err).or((!state.has_acks()).then_some(Ok(()))));
            outcome = outcome.and(flushed.await);
        }
        outcome
    }

    /// Flushes the acks and leaves the group. When this returns, unacked events are available to other consumers. Those that the
    /// application has taken count as failed deliveries.
    ///
    /// # Errors
    ///
    /// `Deadline` if the acks are not confirmed within 15 seconds. See also [`Consumer::flush_acks`].
    pub async fn close(self) -> Result<(), Error> {
        self.drain();
        let flushed = tokio::time::timeout(CLOSE_TIMEOUT, self.flush_acks()).await;
        flushed.unwrap_or_else(|_| Err(Error::Deadline("confirm the consumer's last acks".into())))?;
        self.leave();
        // A connection that is lost while leaving also removes the consumer from the group.
        for shared in &self.streams {
            shared.wait(|state| state.ended.is_some().then_some(())).await;
        }
        Ok(())
    }

    fn leave(&self) {
        for shared in &self.streams {
            shared.lock().close();
            shared.work.notify_one();
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.leave();
    }
}

fn settled_before() -> Error {
    Error::invalid("the delivery was acked or nacked before: pass all outputs and the result to its first ack")
}

pub(super) fn log_skipped(error: &Error) {
    tracing::warn!(%error, "skipped a delivery that is not a valid event");
}

/// An event delivered to a [`Consumer`].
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

    /// Nacks the event, so that it is redelivered after `delay`. Zero selects the group's backoff.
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

    /// Has the event redelivered after `delay`, at most a day, without using an attempt. Later events of its key wait for it.
    pub fn postpone(&self, delay: Duration) {
        self.refuse(NackKind::Postpone { delay_ms: u32::try_from(delay.as_millis()).unwrap_or(u32::MAX) });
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
