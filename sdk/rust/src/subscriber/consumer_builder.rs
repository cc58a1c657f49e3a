//! Settings of a consumer of one or more topics, used as an iterator or with a handler.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::consumer::Consumer;
use super::delivery::Delivery;
use super::runner::{self, Batching, HandlerError, HandlerLimits};
use super::running::CHECK_INTERVAL_MAX;
use super::{PauseSwitch, StartAt, SubscriberBuilder, group};
use crate::client::Client;
use crate::error::Error;

const EXTENSION_MAX_DEFAULT: Duration = Duration::from_secs(3_600);
const BATCHING_DEFAULT: Batching = Batching { events_max: 100, wait_max: Duration::from_millis(100) };

/// Settings of a member of a consumer group. Created by [`Client::consumer`].
///
/// Finish with [`run`](Self::run) to pass each event to a handler, or with [`open`](Self::open) for a [`Consumer`].
#[derive(Clone)]
pub struct ConsumerBuilder {
    /// The settings that all topics share.
    template: SubscriberBuilder,
    topics: Vec<String>,
    has_priorities: bool,
    group: String,
    concurrency: usize,
    batching: Batching,
}

impl Client {
    /// Returns a builder for a member of `group` in each of `topics`. Missing groups are created.
    ///
    /// The consumer extends the ack deadlines of its unsettled deliveries automatically.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let consumer = client.consumer(["orders", "refunds"], "billing").concurrency(16);
    /// consumer.run(|delivery| async move {
    ///     println!("{}: {}", delivery.topic(), std::str::from_utf8(&delivery.event.data)?);
    ///     Ok(())
    /// })
    /// .await
    /// # }
    /// ```
    pub fn consumer<S: Into<String>>(&self, topics: impl IntoIterator<Item = S>, group: &str) -> ConsumerBuilder {
        let mut seen = BTreeSet::new();
        ConsumerBuilder {
            template: self.subscriber("").auto_extend(EXTENSION_MAX_DEFAULT),
            topics: topics.into_iter().map(Into::into).filter(|topic: &String| seen.insert(topic.clone())).collect(),
            has_priorities: false,
            group: group.to_owned(),
            concurrency: 1,
            batching: BATCHING_DEFAULT,
        }
    }
}

impl ConsumerBuilder {
    /// Sets how many handlers run at a time. Defaults to 1. Events with the same key are still handled in order.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.concurrency = handlers.max(1);
        self
    }

    /// Sets the maximum number of unsettled deliveries per topic. Defaults to 256, and is at least the concurrency.
    ///
    /// Within this limit, the consumer fetches only what it can start within about 100 ms.
    pub fn prefetch(self, deliveries: u64) -> Self {
        ConsumerBuilder { template: self.template.credit(deliveries), ..self }
    }

    /// Sets how long a handler may hold a delivery. Its future is then dropped, and the event is nacked. Defaults to 1 hour.
    ///
    /// A handler that blocks its thread stops only at its next await point, and its event is not started again until then. Without
    /// a handler, the delivery becomes void at this limit.
    pub fn timeout(self, limit: Duration) -> Self {
        self.auto_extend(limit)
    }

    /// Another name for [`timeout`](Self::timeout). Zero disables the extension of ack deadlines.
    ///
    /// See [`SubscriberBuilder::auto_extend`].
    pub fn auto_extend(self, limit: Duration) -> Self {
        ConsumerBuilder { template: self.template.auto_extend(limit), ..self }
    }

    /// Prefers the topics in the order in which they were listed. By default they take turns.
    ///
    /// After an event has arrived, later topics are asked only once a handler has been idle for 100 ms, so a constant backlog in one
    /// topic starves those after it.
    pub fn prioritize(self) -> Self {
        ConsumerBuilder { has_priorities: true, ..self }
    }

    /// Makes `switch` pause and resume the consumer. If it is paused already, the consumer starts paused.
    pub fn paused_by(mut self, switch: &PauseSwitch) -> Self {
        self.template.pause = Some(switch.clone());
        self
    }

    /// Sets the most events in a batch of [`run_batch`](Self::run_batch), and how long its first event waits for more. Defaults
    /// to 100 events and 100 ms.
    pub fn batch(self, events_max: usize, wait_max: Duration) -> Self {
        ConsumerBuilder { batching: Batching { events_max, wait_max }, ..self }
    }

    /// Sets a name under which the consumer and its running events are listed, such as its host name.
    pub fn name(self, name: &str) -> Self {
        ConsumerBuilder { template: self.template.name(name), ..self }
    }

    /// Sets the start position of a new group: `Earliest`, the default, or `Now`.
    pub fn start(self, start: StartAt) -> Self {
        ConsumerBuilder { template: self.template.start(start), ..self }
    }

    /// Sets the ack deadline of a new group. See [`SubscriberBuilder::ack_deadline`].
    pub fn ack_deadline(self, deadline: Duration) -> Self {
        ConsumerBuilder { template: self.template.ack_deadline(deadline), ..self }
    }

    /// Sets the filter of a new group. See [`SubscriberBuilder::filter`].
    pub fn filter(self, filter: &str) -> Self {
        ConsumerBuilder { template: self.template.filter(filter), ..self }
    }

    /// Applies a wider filter and a longer ack deadline to an existing group. See [`SubscriberBuilder::update_group`].
    pub fn update_group(self) -> Self {
        ConsumerBuilder { template: self.template.update_group(), ..self }
    }

    /// Joins the group in every topic.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no topic. See also [`SubscriberBuilder::group`].
    pub async fn open(self) -> Result<Consumer, Error> {
        if self.topics.is_empty() {
            return Err(Error::invalid("a consumer needs at least one topic"));
        }
        let credit = self.template.credit.unwrap_or(group::CREDIT).max(self.concurrency as u64);
        let mut template = self.template.credit(credit);
        template.pause.get_or_insert_default();
        let mut consumers = Vec::new();
        for topic in self.topics {
            consumers.push(SubscriberBuilder { topic, ..template.clone() }.group(&self.group).await?);
        }
        Ok(Consumer::merge(consumers, self.has_priorities))
    }

    /// Joins the group, and runs `handler` in a Tokio task for each delivery.
    ///
    /// `Ok` acks the event. An error or a panic nacks it, with the message as the reason. The handler can instead
    /// settle the event itself through [`Delivery::handle`]. If the delivery becomes stale, for example after a node has crashed,
    /// the handler's future is dropped and the event is redelivered.
    ///
    /// # Errors
    ///
    /// Returns only with a non-retryable error, such as `UnknownTopic` if a topic is deleted.
    pub async fn run<H, F>(self, handler: H) -> Result<(), Error>
    where
        H: Fn(Delivery) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.run_until(std::future::pending::<()>(), handler).await
    }

    /// Like [`run`](Self::run), until `shutdown` completes.
    ///
    /// Waiting events are then released to other consumers, running handlers finish, and their acks are flushed. To cancel
    /// the handlers instead, drop the future.
    ///
    /// # Errors
    ///
    /// `Deadline` if the last acks could not be confirmed. See also [`run`](Self::run).
    pub async fn run_until<H, F>(self, shutdown: impl Future + Send, handler: H) -> Result<(), Error>
    where
        H: Fn(Delivery) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let handler = Arc::new(move |mut batch: Vec<Delivery>| handler(batch.remove(0)).boxed());
        let (consumer, limits) = self.open_for_handlers().await?;
        runner::run(consumer, limits, None, handler, shutdown.map(drop).boxed()).await
    }

    /// Like [`run`](Self::run), with a handler for [batches](Self::batch) of deliveries. See [`Consumer::next_batch`].
    ///
    /// Its outcome applies to each delivery that it has not settled itself, and it is cancelled only if all are stale. The
    /// concurrency counts batches.
    ///
    /// If a batch fails after a redelivery, or in a group that allows only one delivery, the handler is called again with each
    /// half, so that only an event that fails alone is dead-lettered.
    ///
    /// # Errors
    ///
    /// See [`run`](Self::run).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let consumer = client.consumer(["orders"], "archive").batch(500, std::time::Duration::from_secs(1));
    /// consumer.run_batch(|deliveries| async move {
    ///     println!("inserting {} rows", deliveries.len());
    ///     Ok(())
    /// })
    /// .await
    /// # }
    /// ```
    pub async fn run_batch<H, F>(self, handler: H) -> Result<(), Error>
    where
        H: Fn(Vec<Delivery>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.run_batch_until(std::future::pending::<()>(), handler).await
    }

    /// Like [`run_batch`](Self::run_batch), with the shutdown of [`run_until`](Self::run_until).
    ///
    /// # Errors
    ///
    /// See [`run_until`](Self::run_until).
    pub async fn run_batch_until<H, F>(self, shutdown: impl Future + Send, handler: H) -> Result<(), Error>
    where
        H: Fn(Vec<Delivery>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let ConsumerBuilder { concurrency, batching, .. } = self;
        let needed = (batching.events_max.saturating_mul(concurrency) as u64).min(group::WINDOW_MAX);
        let prefetch = self.template.credit.unwrap_or(group::CREDIT).max(needed);
        let handler = Arc::new(move |batch| handler(batch).boxed());
        let (consumer, limits) = self.prefetch(prefetch).open_for_handlers().await?;
        runner::run(consumer, limits, Some(batching), handler, shutdown.map(drop).boxed()).await
    }

    async fn open_for_handlers(mut self) -> Result<(Consumer, HandlerLimits), Error> {
        let timeout = self.template.extension_max;
        if !timeout.is_zero() {
            // A delivery must still be valid when it is nacked for its timeout.
            self.template.extension_max = timeout.saturating_add(2 * CHECK_INTERVAL_MAX);
        }
        let limits = HandlerLimits { concurrency: self.concurrency, timeout };
        Ok((self.open().await?, limits))
    }
}
