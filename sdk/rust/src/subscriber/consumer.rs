//! The public API of a consumer in a group.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_proto::v1::{self, Claims, SubscribeOpen};

use super::consumer_stream;
use super::delivery::Delivery;
use super::group::ConsumerState;
use super::leases::LeaseId;
use super::pause::PauseSwitch;
use super::prefetch::FinishedWork;
use crate::client::Client;
use crate::error::Error;
use crate::telemetry::Metrics;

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
    pub(super) topic: String,
    pub(super) group: String,
    pub(super) metrics: Arc<Metrics>,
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
    pub(super) async fn wait<T>(&self, mut look: impl FnMut(&mut ConsumerState) -> Option<T>) -> T {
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

pub(super) fn log_skipped(error: &Error) {
    tracing::warn!(%error, "skipped a delivery that is not a valid event");
}
