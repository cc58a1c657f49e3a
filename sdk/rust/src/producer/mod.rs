//! The idempotent producer. It batches events per partition, pipelines the batches, and retries them across failovers,
//! so that each event is stored once and in order.

mod account;
mod partition_queue;
mod pool;
mod sender;
mod session;
mod single;
mod state;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{OnceCell, oneshot};
use weft_batch::Batch;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{Ack, Compression, Event, Handled, OpenProducerRequest, OpenProducerResponse, Receipt, Topic};

use self::partition_queue::{Identity, Reply};
pub(crate) use self::pool::ProducerPool;
use self::session::{Membership, SessionSpec};
use self::state::ProducerState;
use crate::client::Client;
use crate::error::Error;
use crate::telemetry;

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
}

#[derive(Clone, PartialEq)]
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
    /// Whether the cluster deduplicates batches of several events.
    batches_ids: bool,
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
            batches_ids: false,
        };
        ProducerBuilder { client, topic: topic.to_owned(), settings }
    }

    /// Names the producer, so that it keeps its identity across restarts.
    ///
    /// The same name gets the same ID and the next epoch, which fences the previous session. By default, a producer has
    /// no name, and shares a new ID with the client's other such producers; see [`Producer`].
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
    /// A batch is compressed only if that makes it smaller, and large batches of similar events gain most. Size limits
    /// apply to the uncompressed events.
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
        let opened = open_producer(&self.client, &self.settings.name).await?;
        let mut identity = Identity { id: opened.producer_id, epoch: opened.producer_epoch };
        if self.settings.first_session {
            identity.epoch = FIRST_SESSION;
        }
        // Time spent waiting for groups must not count against the retry timeout.
        let timeout = self.settings.timeout + self.settings.handled_timeout;
        let settings = Settings { timeout, batches_ids: opened.batches_ids, ..self.settings };
        let membership = SessionSpec { topic: topic.clone(), settings, identity }.join_or_start(&self.client);
        Ok(Producer {
            inner: Arc::new(ProducerInner { client: self.client, topic, membership, copier: OnceCell::new() }),
        })
    }
}

/// Obtains a producer ID and epoch.
async fn open_identity(client: &Client, name: &str) -> Result<Identity, Error> {
    let opened = open_producer(client, name).await?;
    Ok(Identity { id: opened.producer_id, epoch: opened.producer_epoch })
}

async fn open_producer(client: &Client, name: &str) -> Result<OpenProducerResponse, Error> {
    let request = OpenProducerRequest { name: name.to_owned() };
    let open = |channel, request| async move { EventsClient::new(channel).open_producer(request).await };
    client.rpc("open a producer", request, open).await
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
/// If the topic gains partitions, later events are spread over all of them, so their keys can move.
///
/// A client's unnamed producers with equal topic and settings share one ID, one stream and their batches, unless they use
/// `Ack::Handled`. Each still has its own buffer limit, flushes, counts and errors.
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
    inner: Arc<ProducerInner>,
}

struct ProducerInner {
    client: Client,
    topic: Topic,
    membership: Membership,
    /// Replaces a shared session once the producer copies, because a copy chooses its own sequence numbers.
    copier: OnceCell<Membership>,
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
    fn membership(&self) -> &Membership {
        self.inner.copier.get().unwrap_or(&self.inner.membership)
    }

    /// Returns the topic, as it was when the producer opened.
    pub fn topic(&self) -> &Topic {
        &self.inner.topic
    }

    /// Returns the ID that the producer's session was opened with. It appears in the headers of stored batches.
    pub fn id(&self) -> u64 {
        self.membership().session.id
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
    /// The events get the partition's next offsets, in order. The batch stays compressed. Do not mix this method
    /// with `send` or `push`.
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
        let is_exclusive = self.membership().session.lock().reserve_for_copy();
        if !is_exclusive {
            self.inner.copier.get_or_try_init(|| self.start_own_session()).await?;
        }
        let membership = self.membership();
        let account = membership.account;
        let copy = |state: &mut ProducerState| {
            state.has_capacity(account).then(|| state.copy(account, partition, first_sequence, batch))
        };
        membership.wait_for(copy).await?;
        membership.session.work.notify_one();
        Ok(())
    }

    async fn start_own_session(&self) -> Result<Membership, Error> {
        let ProducerInner { client, topic, membership, .. } = &*self.inner;
        membership.session.lock().check_open(membership.account)?;
        let identity = open_identity(client, "").await?;
        let settings = membership.session.settings.clone();
        let own = SessionSpec { topic: topic.clone(), settings, identity }.start(client);
        membership.close();
        Ok(own)
    }

    async fn enqueue(&self, mut event: Event, mut reply: Option<Reply>) -> Result<(), Error> {
        let membership = self.membership();
        let Membership { session, account } = membership;
        telemetry::inject(&mut event, Some(session.topic.event_bytes_max));
        let push = |state: &mut ProducerState| {
            state.has_capacity(*account).then(|| state.push(*account, &event, reply.take(), (session.clock)()))
        };
        if membership.wait_for(push).await? {
            session.work.notify_one();
        }
        Ok(())
    }

    /// Returns the first failure since the last flush, if one has occurred so far.
    ///
    /// Use it to detect errors in a long run of [`Producer::push`] calls without flushing.
    pub fn failure(&self) -> Option<Error> {
        let Membership { session, account } = self.membership();
        session.lock().account(*account).first_error.clone()
    }

    /// Waits until the producer terminates, and returns the reason. It then accepts no more events.
    ///
    /// This happens if its topic is deleted, a newer producer with the same name fences it, or a token that is not
    /// [followed](crate::Token::follow) is revoked.
    pub async fn ended(&self) -> Error {
        let membership = self.membership();
        membership.wait_for(|state| state.termination(membership.account)).await
    }

    /// Returns the counts of completed events since the producer was opened.
    pub fn published(&self) -> Published {
        let Membership { session, account } = self.membership();
        session.lock().account(*account).counts
    }

    /// Returns the error that is currently causing retries, if any, for showing to a user.
    ///
    /// Some errors, such as `DiskFull`, last until an operator intervenes.
    pub fn waits_for(&self) -> Option<Error> {
        self.membership().session.lock().waits_for()
    }

    /// Sends all buffered events, and waits until every event accepted before this call has completed.
    ///
    /// Returns the counts since the producer was opened.
    ///
    /// # Errors
    ///
    /// The first failure since the last flush.
    pub async fn flush(&self) -> Result<Published, Error> {
        let membership = self.membership();
        let generation = membership.session.lock().begin_flush(membership.account);
        membership.session.work.notify_one();
        let report = |state: &mut ProducerState| {
            let account = state.account(membership.account);
            account.is_flushed(generation).then(|| account.report())
        };
        membership.wait_for(report).await
    }

    /// Flushes and closes the producer. From then on, `send` and `push` fail on all clones.
    ///
    /// # Errors
    ///
    /// See [`Producer::flush`].
    pub async fn close(&self) -> Result<Published, Error> {
        self.membership().close();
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
        // A duplicate has a receipt of its own, and the batch's receipt numbers only the other events.
        let (batch, index) = match batch.duplicates.binary_search_by_key(&index, |duplicate| duplicate.index) {
            Ok(position) => (Arc::new(batch.duplicates[position].receipt.clone().unwrap_or_default()), 0),
            Err(duplicates_before) => (batch.clone(), index - duplicates_before as u32),
        };
        EventReceipt {
            partition: batch.partition,
            offset: batch.offset.map(|first| first + u64::from(index)),
            ticket: batch.ticket.map(|first| first + u64::from(index)),
            epoch: batch.epoch,
            handled: batch.handled.iter().filter(|handled| handled.event == index).cloned().collect(),
            batch,
        }
    }
}
