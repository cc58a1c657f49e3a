//! The idempotent producer. It batches events per partition, pipelines the batches, and retries them across failovers,
//! so that each event is stored once and in order.

mod partition_queue;
mod pool;
mod sender;
mod single;
mod state;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use weft_batch::Batch;
use weft_common::rng::SeededRng;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{Ack, Compression, Event, Handled, OpenProducerRequest, Receipt, Topic};

use self::partition_queue::{Identity, Reply};
pub(crate) use self::pool::ProducerPool;
use self::state::{Finished, ProducerState};
use crate::client::{Client, Clock};
use crate::error::Error;
use crate::telemetry::{self, Metrics};

/// The epoch of a new producer ID.
const FIRST_SESSION: u32 = 1;
/// How long nodes wait for groups by default.
const HANDLED_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// The maximum timeout for `Ack::Handled`.
const HANDLED_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// Settings of a [`Producer`]. Created by [`Client::producer`].
#[derive(Clone)]
pub struct ProducerBuilder {
    client: Client,
    topic: String,
    settings: Settings,
    watch_settings: bool,
}

#[derive(Clone)]
pub(crate) struct Settings {
    name: String,
    first_session: bool,
    ack: Ack,
    /// With `Ack::Handled`, the groups to wait for and the timeout.
    groups: Vec<String>,
    handled_timeout: Duration,
    linger: Duration,
    batch_bytes: usize,
    compression: Compression,
    in_flight_bytes_max: usize,
    timeout: Duration,
}

impl ProducerBuilder {
    pub(crate) fn new(client: Client, topic: &str) -> ProducerBuilder {
        let settings = Settings {
            name: String::new(),
            first_session: false,
            ack: Ack::Committed,
            groups: Vec::new(),
            handled_timeout: Duration::ZERO,
            linger: Duration::from_millis(20),
            batch_bytes: 128 << 10,
            compression: Compression::None,
            in_flight_bytes_max: 32 << 20,
            timeout: Duration::from_secs(120),
        };
        ProducerBuilder { client, topic: topic.to_owned(), settings, watch_settings: false }
    }

    /// Names the producer, so that it keeps its identity across restarts.
    ///
    /// The same name gets the same ID and the next epoch, which fences the previous session. By default, a producer has
    /// no name and gets a new ID.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// Reuses the first session of a named producer instead of fencing it. For use with [`Producer::copy`].
    ///
    /// A restarted copy then continues the same sequence numbers and stores no duplicates, even if the previous copy is
    /// still sending.
    pub fn first_session(mut self) -> Self {
        self.settings.first_session = true;
        self
    }

    /// Sets the acknowledgement level, which determines when a receipt is returned. Defaults to `Ack::Committed`.
    pub fn ack(mut self, ack: Ack) -> Self {
        self.settings.ack = ack;
        self
    }

    /// Delays each receipt until `groups` have handled the event. An empty list means all groups of the topic.
    ///
    /// [`EventReceipt::handled`] holds each group's outcome. If `timeout` (at most one hour) expires first, the
    /// receipt's `batch.ack()` is `Ack::Committed`: the event is stored and may still be handled.
    ///
    /// Up to 16 batches per partition can wait at a time. Later batches are sent as earlier ones complete.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use std::time::Duration;
    ///
    /// let producer = client.producer("orders").handled(&["billing"], Duration::from_secs(30)).open().await?;
    /// let receipt = producer.send(weft_sdk::event("customer-7", "one espresso")).await?.await?;
    /// for handled in &receipt.handled {
    ///     println!("{}: {:?}", handled.group, handled.outcome());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn handled(mut self, groups: &[&str], timeout: Duration) -> Self {
        self.settings.ack = Ack::Handled;
        self.settings.groups = groups.iter().map(|group| (*group).to_owned()).collect();
        // Nodes interpret 0 as their default timeout.
        self.settings.handled_timeout = timeout.max(Duration::from_millis(1));
        self
    }

    /// Sets how long an event may be buffered before its batch is sent. Defaults to 20 ms.
    ///
    /// Applies only while the partition has a batch in flight; otherwise the event is sent immediately.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.settings.linger = linger;
        self
    }

    /// Sets the size in bytes at which a batch is sent without further waiting. Defaults to 128 KiB.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.settings.batch_bytes = bytes;
        self
    }

    /// Sets the compression of batches on the network, on disk and to observers. Defaults to the client's.
    ///
    /// A batch is compressed only if that makes it smaller, and large batches of similar events gain most. Nothing is
    /// compressed while the cluster may contain nodes that cannot read it. Size limits apply to the uncompressed
    /// events.
    pub fn compression(mut self, compression: Compression) -> Self {
        self.settings.compression = compression;
        self
    }

    /// Sets the maximum bytes of unacknowledged events. Defaults to 32 MiB.
    ///
    /// At the limit, [`Producer::send`] and [`Producer::push`] wait, which applies backpressure.
    pub fn in_flight_bytes_max(mut self, bytes: usize) -> Self {
        self.settings.in_flight_bytes_max = bytes.max(1);
        self
    }

    /// Sets how long a batch is retried before its events fail. Defaults to 2 minutes.
    ///
    /// Events that may have been stored fail with `OutcomeUnknown`; see [`Producer`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// The former name of [`ProducerBuilder::timeout`].
    #[deprecated(note = "use `timeout`")]
    pub fn patience(self, patience: Duration) -> Self {
        self.timeout(patience)
    }

    /// Looks up the topic, obtains a producer ID and starts the producer.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` if the topic does not exist.
    /// - `Invalid` if the timeout given to [`ProducerBuilder::handled`] exceeds one hour.
    pub async fn open(self) -> Result<Producer, Error> {
        let handled_timeout = self.settings.handled_timeout;
        if handled_timeout > HANDLED_TIMEOUT_MAX {
            return Err(Error::invalid(format!(
                "the handled timeout must be at most one hour, not {handled_timeout:?}"
            )));
        }
        let described = self.client.topics().describe(&self.topic).await?;
        let topic = described.topic.ok_or_else(|| Error::unknown("the node sent a description without a topic"))?;
        if topic.partitions == 0 {
            return Err(Error::unknown("the node sent a topic without partitions"));
        }
        let (mut identity, compressions) = open_identity(&self.client, &self.settings.name).await?;
        if self.settings.first_session {
            identity.epoch = FIRST_SESSION;
        }
        let rng = SeededRng::new(self.client.roll());
        let keyless = self.client.roll();
        // Time spent waiting for groups must not count against the retry timeout.
        let timeout = self.settings.timeout + self.settings.handled_timeout;
        let compression = Some(self.settings.compression).filter(|wanted| compressions.contains(&(*wanted).into()));
        let settings = Settings { timeout, compression: compression.unwrap_or_default(), ..self.settings };
        let state = ProducerState::new(&topic, identity, keyless, rng, settings.clone());
        let shared = Arc::new(ProducerShared {
            state: Mutex::new(state),
            capacity: Notify::new(),
            work: Notify::new(),
            progress: Notify::new(),
            clock: self.client.clock(),
            metrics: self.client.metrics().clone(),
            topic,
            id: identity.id,
            compressions,
            watch_settings: self.watch_settings,
            is_outdated: AtomicBool::new(false),
        });
        tokio::spawn(sender::run(self.client, shared.clone(), settings));
        Ok(Producer { owner: Arc::new(CloseGuard(shared)) })
    }
}

/// Obtains a producer ID and epoch, and the compressions that the cluster supports.
async fn open_identity(client: &Client, name: &str) -> Result<(Identity, Vec<i32>), Error> {
    let request = OpenProducerRequest { name: name.to_owned() };
    let opened = client
        .rpc("open a producer", request, |channel, request| async move {
            EventsClient::new(channel).open_producer(request).await
        })
        .await?;
    Ok((Identity { id: opened.producer_id, epoch: opened.producer_epoch }, opened.compressions))
}

/// Publishes events to one topic. Created by [`Client::producer`]. Cheap to clone; clones share batches and ordering.
///
/// Within a partition, and therefore for each key, events are stored exactly once and in the order in which `send` and
/// `push` accepted them. This holds across retries and failovers, as long as the process lives.
///
/// Retries reuse an event's sequence number, which the cluster deduplicates. If retrying cannot continue, because
/// [`ProducerBuilder::timeout`] expired or the cluster has forgotten the producer, every event that may have been
/// stored fails with `OutcomeUnknown`. Sending such an event again can create a duplicate. Events that were certainly
/// not stored are sent under a new producer ID; a named producer terminates instead.
///
/// Call [`Producer::close`] when you are done. Dropping the last clone still sends the buffered events, but does not
/// wait for them or report their failures.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::{Compression, event};
///
/// let producer = client.producer("orders").compression(Compression::Lz4).open().await?;
///
/// // The first await buffers the event; the second waits for its receipt.
/// let pending = producer.send(event("customer-7", "one espresso")).await?;
/// println!("offset {:?}", pending.await?.offset);
///
/// // For bulk loads, skip the individual receipts and check for errors at the end.
/// for number in 0..10_000 {
///     producer.push(event(format!("customer-{number}"), "one tea")).await?;
/// }
/// let published = producer.close().await?;
/// println!("published {} events", published.events);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Producer {
    owner: Arc<CloseGuard>,
}

/// Closes the producer when its last clone is dropped.
struct CloseGuard(Arc<ProducerShared>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.lock().closing = true;
        self.0.work.notify_one();
    }
}

pub(crate) struct ProducerShared {
    state: Mutex<ProducerState>,
    /// Notified when in-flight bytes are released.
    capacity: Notify,
    /// Wakes the sender task.
    work: Notify,
    /// Notified when batches complete.
    progress: Notify,
    clock: Clock,
    metrics: Arc<Metrics>,
    topic: Topic,
    /// The ID that the producer was opened with.
    id: u64,
    /// The compressions that the cluster supports.
    compressions: Vec<i32>,
    /// Whether the node should report changes and the deletion of the topic.
    watch_settings: bool,
    /// The settings that govern packing have changed since `topic` was read.
    is_outdated: AtomicBool,
}

impl ProducerShared {
    fn lock(&self) -> MutexGuard<'_, ProducerState> {
        self.state.lock()
    }

    /// Resolves the receipt futures of finished batches, and wakes waiting callers.
    fn complete(&self, finished: Finished) {
        for (batch, result) in finished {
            self.metrics.sent(&self.topic.name, batch.count().into(), result.as_ref().err());
            self.metrics.send_took(&self.topic.name, batch.sealed, result.as_ref().err());
            batch.complete(result);
        }
        self.capacity.notify_waiters();
        self.progress.notify_waiters();
    }
}

/// Counts of a producer's completed events since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// Events that got a receipt.
    pub events: u64,
    /// Events that failed and were not stored.
    pub failed: u64,
    /// Events that failed with `OutcomeUnknown` and may or may not be stored.
    pub unknown: u64,
}

impl Producer {
    /// Returns the topic, as it was when the producer opened.
    pub fn topic(&self) -> &Topic {
        &self.owner.0.topic
    }

    /// Returns the ID that the producer was opened with. It appears in the headers of stored batches.
    pub fn id(&self) -> u64 {
        self.owner.0.id
    }

    /// Buffers an event for sending, and returns a future that resolves to its receipt.
    ///
    /// Waits while [`ProducerBuilder::in_flight_bytes_max`] is reached.
    ///
    /// # Errors
    ///
    /// - `TooLarge` if the event or one of its attributes exceeds a limit, or `Invalid` if a header has no name.
    /// - `Closed` if the producer is closed, or the error that terminated it.
    pub async fn send(&self, event: Event) -> Result<Pending, Error> {
        let (reply, receipt) = oneshot::channel();
        self.enqueue(event, Some(reply)).await?;
        Ok(Pending(receipt))
    }

    /// Buffers an event without an individual receipt, which is the fastest way to publish in bulk.
    ///
    /// [`Producer::flush`] and [`Producer::close`] report whether publishing failed.
    ///
    /// # Errors
    ///
    /// See [`Producer::send`].
    pub async fn push(&self, event: Event) -> Result<(), Error> {
        self.enqueue(event, None).await
    }

    /// Appends a stored batch from another log to `partition`, without inspecting its events.
    ///
    /// The events get the partition's next offsets, in order. The batch stays compressed if the cluster supports its
    /// compression. Do not mix this method with `send` or `push`.
    ///
    /// `first_sequence` is the sequence number of the batch's first event. A partition's sequence numbers are
    /// consecutive from 0. Events that are already stored, including by an earlier producer with the same name (see
    /// [`ProducerBuilder::first_session`]), are not stored again. A producer's first batch for a partition may start at
    /// any number, so that it can resume where an earlier producer stopped.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the partition does not exist or `first_sequence` is not the next number.
    /// - `Closed` if the producer is closed, or the error that terminated it. The first batch that is rejected or times
    ///   out terminates it.
    pub async fn copy(&self, partition: u32, first_sequence: u64, batch: &Batch) -> Result<(), Error> {
        let shared = &self.owner.0;
        let batch = match shared.compressions.contains(&batch.header().compression.into()) {
            true => batch.clone(),
            false => batch.plain().map_err(|error| Error::invalid(error.to_string()))?,
        };
        self.wait_for_capacity().await.copy(partition, first_sequence, &batch)?;
        shared.work.notify_one();
        Ok(())
    }

    async fn enqueue(&self, mut event: Event, reply: Option<Reply>) -> Result<(), Error> {
        let shared = &self.owner.0;
        telemetry::inject(&mut event, Some(shared.topic.event_bytes_max));
        if self.wait_for_capacity().await.push(&event, reply, (shared.clock)())? {
            shared.work.notify_one();
        }
        Ok(())
    }

    /// Locks the state once it has capacity for more events, or the producer has terminated.
    async fn wait_for_capacity(&self) -> MutexGuard<'_, ProducerState> {
        let shared = &self.owner.0;
        loop {
            let released = shared.capacity.notified();
            tokio::pin!(released);
            {
                let state = shared.lock();
                if state.has_capacity() || state.ended.is_some() {
                    return state;
                }
                // Register under the lock, so that a notification between the check and the wait is not lost.
                released.as_mut().enable();
            }
            released.await;
        }
    }

    /// Returns the first failure since the last flush, if one has occurred so far.
    ///
    /// Use it to detect errors in a long run of [`Producer::push`] calls without flushing.
    pub fn failure(&self) -> Option<Error> {
        self.owner.0.lock().failure()
    }

    /// Waits until the producer terminates, and returns the reason. It then accepts no more events.
    ///
    /// This happens if its topic is deleted, a newer producer with the same name fences it, or a token that is not
    /// [followed](crate::Token::follow) is revoked.
    pub async fn ended(&self) -> Error {
        let shared = &self.owner.0;
        loop {
            let progress = shared.progress.notified();
            tokio::pin!(progress);
            {
                let state = shared.lock();
                if let Some(error) = &state.ended {
                    return error.clone();
                }
                progress.as_mut().enable();
            }
            progress.await;
        }
    }

    /// Returns the counts of completed events since the producer was opened.
    pub fn published(&self) -> Published {
        self.owner.0.lock().counts()
    }

    /// Returns the error that is currently causing retries, if any, for showing to a user.
    ///
    /// Some errors, such as `DiskFull`, last until an operator intervenes.
    pub fn waits_for(&self) -> Option<Error> {
        self.owner.0.lock().waits_for()
    }

    /// Sends all buffered events, and waits until every event accepted before this call has completed.
    ///
    /// Returns the counts since the producer was opened.
    ///
    /// # Errors
    ///
    /// The first failure since the last flush.
    pub async fn flush(&self) -> Result<Published, Error> {
        let shared = &self.owner.0;
        let generation = shared.lock().seal_all();
        shared.work.notify_one();
        loop {
            let progress = shared.progress.notified();
            tokio::pin!(progress);
            {
                let mut state = shared.lock();
                if state.is_flushed(generation) {
                    return state.report();
                }
                progress.as_mut().enable();
            }
            progress.await;
        }
    }

    /// Flushes and closes the producer. From then on, `send` and `push` fail on all clones.
    ///
    /// # Errors
    ///
    /// See [`Producer::flush`].
    pub async fn close(&self) -> Result<Published, Error> {
        self.owner.0.lock().closing = true;
        self.flush().await
    }
}

/// A future that resolves to the receipt of one event. Returned by [`Producer::send`].
///
/// Dropping it does not cancel the publish.
pub struct Pending(oneshot::Receiver<Result<EventReceipt, Error>>);

impl Future for Pending {
    type Output = Result<EventReceipt, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // A reply channel is dropped unused only when the whole producer is gone.
        Pin::new(&mut self.0).poll(context).map(|result| result.unwrap_or(Err(Error::Closed)))
    }
}

/// The publish acknowledgement of one event.
#[derive(Clone, Debug, PartialEq)]
pub struct EventReceipt {
    /// The event's partition.
    pub partition: u32,
    /// The event's offset. `None` with `Ack::Accepted` and for a delayed event.
    pub offset: Option<u64>,
    /// The ticket (ID) of a delayed event. See [`Schedules::ticket`](crate::Schedules::ticket).
    pub ticket: Option<u64>,
    /// The epoch of the partition's owner (its leader) that committed the event.
    pub epoch: u64,
    /// With [`ProducerBuilder::handled`], the outcome in each group.
    pub handled: Vec<Handled>,
    /// The receipt of the event's batch, with the nodes and zones that fsynced it and whether it was a duplicate.
    pub batch: Arc<Receipt>,
}

impl EventReceipt {
    fn new(batch: &Arc<Receipt>, index: u32) -> EventReceipt {
        EventReceipt {
            partition: batch.partition,
            offset: batch.offset.map(|first| first + u64::from(index)),
            ticket: batch.ticket.map(|first| first + u64::from(index)),
            epoch: batch.epoch,
            handled: batch.handled.iter().filter(|handled| handled.event == index).cloned().collect(),
            batch: batch.clone(),
        }
    }
}
