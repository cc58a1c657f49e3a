//! Observers, which receive stored batches, decode them on demand, and resume after a failover.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{SelectAll, Stream};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use weft_batch::{Batch, COMPRESSIONS, is_event};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame;
use weft_proto::v1::{Event, PackedFrame, StartAt, SubscribeOpen, SubscribeRequest, SubscribeResponse, Topic};

use super::{OPEN_TIMEOUT, SubscriberBuilder, keep_alive};
use crate::client::{Client, MESSAGE_BYTES_MAX};
use crate::error::{Error, ErrorCode, Retry};
use crate::manager::Connection;
use crate::monitored_channel::MonitoredChannel;
use crate::transport::with_keep_alives;

/// The default prefetch limit, in bytes.
const CREDIT_BYTES: u64 = 4 << 20;
/// How long opening a subscription is retried.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The delay between attempts to reopen a subscription whose credentials were rejected.
const CREDENTIALS_PAUSE: Duration = Duration::from_millis(500);

/// An ephemeral subscriber that reads a topic without a group or acks. Created by [`SubscriberBuilder::observe`].
///
/// If its node fails, the observer resumes from the same position on another node. Partitions that the topic gains are read from
/// their first event.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::StartAt;
///
/// // Read all retained events, then stop.
/// let mut observer = client.subscriber("orders").start(StartAt::Earliest).until_end().observe().await?;
/// while let Some(observed) = observer.next().await? {
///     println!("{}/{}: {:?}", observed.partition, observed.offset, observed.event()?.data);
/// }
/// # Ok(())
/// # }
/// ```
pub struct Observer {
    client: Client,
    topic: Topic,
    template: SubscribeOpen,
    feeds: SelectAll<Feed>,
    /// The state of each open feed, by feed number.
    open: BTreeMap<u64, FeedState>,
    /// The feeds to reopen, and the earliest time to do so. They are stored here so that cancelling `next` loses none.
    reopen: VecDeque<SubscribeOpen>,
    backoff_until: Option<Instant>,
    next_feed: u64,
    /// The next offset of each partition.
    positions: BTreeMap<u32, u64>,
    /// Whether one feed resumes all partitions, including added ones. Otherwise each partition gets its own feed.
    resumes_whole_topic: bool,
    /// The end offset of each partition when the observer opened, if known.
    ended: BTreeMap<u32, u64>,
    current: Option<Current>,
    skipped: u64,
    tries: u32,
}

struct FeedState {
    /// `None`: all partitions.
    partition: Option<u32>,
    connection: Connection,
    requests: mpsc::Sender<SubscribeRequest>,
    /// Credit that is used but not yet returned.
    used: u64,
}

type Item = (u64, Result<SubscribeResponse, tonic::Status>);
type Feed = std::pin::Pin<Box<dyn Stream<Item = Item> + Send>>;

struct Current {
    partition: u32,
    epoch: u64,
    base: u64,
    records: std::vec::IntoIter<(u32, Bytes)>,
}

/// An event received by an [`Observer`].
#[derive(Clone, Debug)]
pub struct Observed {
    /// The event's partition.
    pub partition: u32,
    /// The event's offset in the partition.
    pub offset: u64,
    /// The epoch of the partition's owner (its leader) that stored the event.
    pub epoch: u64,
    /// The encoded event. Decode it with [`Observed::event`].
    pub record: Bytes,
}

impl Observed {
    /// Decodes the event.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the record is not a valid event.
    pub fn event(&self) -> Result<Event, Error> {
        Event::decode(self.record.clone()).map_err(|error| corrupt(format!("offset {}: {error}", self.offset)))
    }
}

/// A stored batch received by an [`Observer`]. Reading batches is the most efficient way to read in bulk.
#[derive(Clone, Debug)]
pub struct ObservedBatch {
    /// The batch's partition.
    pub partition: u32,
    /// Skip events below this offset: they precede the start position or were already received.
    pub from_offset: u64,
    /// The batch. Its header holds the offset of its first event.
    pub batch: Batch,
    /// With a filter, the zero-based indexes of the matching events in the batch. If empty, all events match.
    pub places: Vec<u32>,
}

impl Observer {
    pub(super) async fn open(builder: SubscriberBuilder) -> Result<Observer, Error> {
        let credit = builder.credit.unwrap_or(CREDIT_BYTES);
        let compressions = COMPRESSIONS.map(i32::from).to_vec();
        let template = SubscribeOpen { credit, compressions, ..builder.frame() };
        // The start position relative to the end. It is resolved to offsets once, because the end will have moved when
        // a feed is reopened.
        let before_end = match template.start() {
            StartAt::Now | StartAt::Unspecified => Some(0),
            StartAt::Last => Some(template.offset),
            _ => None,
        };
        let pinned = match (before_end, template.partition) {
            (None, _) => Pinned::None,
            (Some(_), Some(partition)) => Pinned::One(partition),
            (Some(_), None) => Pinned::All,
        };
        let (topic, held) = offset_ranges(&builder, pinned).await?;
        let template = SubscribeOpen { topic_id: topic.id, ..template };
        let mut observer = Observer {
            client: builder.client,
            topic,
            positions: before_end.map_or_else(BTreeMap::new, |count| {
                held.iter().map(|(index, held)| (*index, held.end.saturating_sub(count).max(held.start))).collect()
            }),
            ended: held.iter().map(|(index, held)| (*index, held.end)).collect(),
            resumes_whole_topic: false,
            template: template.clone(),
            feeds: SelectAll::new(),
            open: BTreeMap::new(),
            reopen: VecDeque::new(),
            backoff_until: None,
            next_feed: 0,
            current: None,
            skipped: 0,
            tries: 0,
        };
        observer.subscribe(template).await?;
        Ok(observer)
    }

    /// Returns the topic.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// Returns the end offset of each partition at the time the observer opened.
    ///
    /// Partitions whose owner did not respond are missing.
    pub fn ended(&self) -> &BTreeMap<u32, u64> {
        &self.ended
    }

    /// Returns how many stored records [`Observer::next`] has skipped because they are not valid events.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// With `until_end`, returns the offset at which to stop reading a partition, if known.
    fn last(&self, partition: u32) -> Option<u64> {
        self.ended.get(&partition).copied().filter(|_| self.template.until_end)
    }

    /// Waits for the next event. With [`SubscriberBuilder::until_end`], returns `None` at the end.
    ///
    /// A stored record that is not a valid event is logged, counted in [`Observer::skipped`], and skipped.
    ///
    /// This method is cancel safe: dropping the future does not skip events.
    ///
    /// # Errors
    ///
    /// A non-retryable error, such as `UnknownTopic`, `OffsetTrimmed`, or `Corrupt` for a damaged batch.
    pub async fn next(&mut self) -> Result<Option<Observed>, Error> {
        loop {
            if let Some(current) = &mut self.current
                && let Some((index, record)) = current.records.next()
            {
                let offset = current.base + u64::from(index);
                if !is_event(&record) {
                    self.skipped += 1;
                    let partition = current.partition;
                    tracing::warn!(
                        topic = self.topic.name,
                        partition,
                        offset,
                        "skipped a stored record that is not a valid event"
                    );
                    continue;
                }
                return Ok(Some(Observed { partition: current.partition, offset, epoch: current.epoch, record }));
            }
            let Some(batch) = self.next_batch().await? else { return Ok(None) };
            let header = *batch.batch.header();
            let end = self.last(batch.partition).unwrap_or(u64::MAX);
            let wanted = batch.from_offset..end;
            let records = batch.batch.records().map_err(|error| corrupt(error.to_string()))?;
            let records: Vec<(u32, Bytes)> = records
                .filter(|(index, _)| wanted.contains(&(header.base_offset + u64::from(*index))))
                .filter(|(index, _)| batch.places.is_empty() || batch.places.binary_search(index).is_ok())
                .collect();
            let base = header.base_offset;
            let epoch = header.term;
            self.current = Some(Current { partition: batch.partition, epoch, base, records: records.into_iter() });
        }
    }

    /// Waits for the next stored batch. With [`SubscriberBuilder::until_end`], returns `None` at the end.
    ///
    /// Do not call it while [`Observer::next`] is partway through a batch.
    ///
    /// # Errors
    ///
    /// See [`Observer::next`].
    pub async fn next_batch(&mut self) -> Result<Option<ObservedBatch>, Error> {
        loop {
            self.reopen_feeds().await?;
            let Some((feed, response)) = self.feeds.next().await else {
                if self.open.is_empty() {
                    return Ok(None);
                }
                // These streams ended without an end frame or an error.
                let lost: Vec<u64> = self.open.keys().copied().collect();
                for feed in lost {
                    self.resume(feed, Error::Lost("the node ended the subscription".into()))?;
                }
                continue;
            };
            let outcome = match response.map(|response| response.frame) {
                Ok(Some(Frame::Packed(packed))) => self.received(feed, packed),
                Ok(Some(Frame::End(_))) => {
                    self.open.remove(&feed);
                    Ok(None)
                }
                Ok(_) => Ok(None),
                Err(status) => Err(Error::from(status)),
            };
            match outcome {
                Ok(Some(batch)) => return Ok(Some(batch)),
                Ok(None) => {}
                Err(error) => self.resume(feed, error)?,
            }
        }
    }

    /// Validates a batch, advances the position and returns credit.
    fn received(&mut self, feed: u64, frame: PackedFrame) -> Result<Option<ObservedBatch>, Error> {
        let Some(state) = self.open.get_mut(&feed) else { return Ok(None) };
        if state.connection.channel.liveness.is_retired() && !self.template.until_end {
            self.positions.entry(frame.partition).or_insert(frame.from_offset);
            return Err(Error::Lost("the client has returned to its zone".into()));
        }
        state.used += frame.packed.len() as u64;
        if state.used >= self.template.credit / 4
            && state.requests.try_send(request(Request::Credit(state.used))).is_ok()
        {
            state.used = 0;
        }
        let batch = Batch::parse(frame.packed).map_err(|error| corrupt(error.to_string()))?;
        batch.check_body().map_err(|error| corrupt(error.to_string()))?;
        self.tries = 0;
        let position = self.positions.entry(frame.partition).or_insert(frame.from_offset);
        let from_offset = frame.from_offset.max(*position);
        let end = batch.header().end_offset();
        if end <= from_offset {
            return Ok(None);
        }
        *position = end;
        let events = match frame.places.len() {
            0 => end - from_offset.max(batch.header().base_offset),
            matching => matching as u64,
        };
        self.client.metrics().consumed(&self.topic.name, None, events);
        Ok(Some(ObservedBatch { partition: frame.partition, from_offset, batch, places: frame.places }))
    }

    /// Schedules a lost feed for reopening.
    fn resume(&mut self, feed: u64, error: Error) -> Result<(), Error> {
        let Some(state) = self.open.remove(&feed) else { return Ok(()) };
        let error = state.connection.channel.classify(error);
        if error.retry() == Retry::Never && !self.client.awaits_credentials(&error) {
            return Err(error);
        }
        tracing::debug!(%error, "observer is reconnecting");
        self.client.fail_over_on(&state.connection, &error);
        self.backoff_until = Some(Instant::now() + self.client.backoff(self.tries));
        self.tries = self.tries.saturating_add(1);
        match state.partition {
            _ if self.resumes_whole_topic => self.reopen_whole_topic(),
            Some(partition) => self.reopen_partitions(partition..partition + 1),
            None => self.reopen_partitions(0..self.topic.partitions),
        }
        Ok(())
    }

    /// Schedules one feed for all partitions.
    fn reopen_whole_topic(&mut self) {
        // The old feed is still running if the client has returned to its zone.
        self.feeds.clear();
        let mut open = SubscribeOpen { all_partitions: Some(true), ..self.template.clone() };
        open.set_start(StartAt::Offset);
        open.offsets.clone_from(&self.positions);
        self.reopen = VecDeque::from([open]);
    }

    /// Schedules a feed for each of these partitions that has not been read to its end.
    fn reopen_partitions(&mut self, partitions: Range<u32>) {
        for partition in partitions {
            let position = self.positions.get(&partition).copied();
            if self.last(partition).is_some_and(|end| position.unwrap_or(0) >= end) {
                continue;
            }
            let mut open = SubscribeOpen { partition: Some(partition), ..self.template.clone() };
            if let Some(position) = position {
                open.start = StartAt::Offset.into();
                open.offset = position;
            }
            self.reopen.push_back(open);
        }
    }

    /// Opens the feeds that `resume` scheduled. Each is dequeued only once it is open, for cancel safety.
    async fn reopen_feeds(&mut self) -> Result<(), Error> {
        if let Some(until) = self.backoff_until {
            tokio::time::sleep_until(until).await;
            self.backoff_until = None;
        }
        while let Some(open) = self.reopen.front().cloned() {
            match self.subscribe(open).await {
                Ok(()) => drop(self.reopen.pop_front()),
                Err(error) if self.client.awaits_credentials(&error) => tokio::time::sleep(CREDENTIALS_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Opens a feed, retrying on other nodes if necessary.
    async fn subscribe(&mut self, open: SubscribeOpen) -> Result<(), Error> {
        let deadline = Instant::now() + TIMEOUT;
        let mut tries = 0;
        loop {
            let connection = self.client.connection(deadline).await?;
            let error = match self.subscribe_at(&connection, open.clone()).await {
                Ok(()) => return Ok(()),
                Err(error) => connection.channel.classify(error),
            };
            self.client.fail_over_on(&connection, &error);
            let pause = self.client.backoff(tries);
            if error.retry() == Retry::Never || Instant::now() + pause >= deadline {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
            tries += 1;
        }
    }

    async fn subscribe_at(&mut self, connection: &Connection, open: SubscribeOpen) -> Result<(), Error> {
        let partition = open.partition;
        let is_relative = matches!(open.start(), StartAt::Last | StartAt::Now | StartAt::Unspecified);
        let (requests, frames) = mpsc::channel(16);
        let first = requests.try_send(request(Request::Open(open)));
        debug_assert!(first.is_ok(), "the channel is new and empty");
        let frames = with_keep_alives(frames, keep_alive());
        let channel = MonitoredChannel(connection.channel.clone());
        let mut events = EventsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let opening = async {
            let mut responses = events.subscribe(frames).await?.into_inner();
            // The first response is `opened` or an error.
            match responses.message().await? {
                Some(first) => Ok((first.frame, responses)),
                None => Err(tonic::Status::unavailable("the node ended the subscription")),
            }
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await;
        let (first, responses) =
            opened.map_err(|_| Error::Lost(format!("{}: no response", connection.address).into()))??;
        if let (Some(Frame::Opened(opened)), Some(watch)) = (&first, &mut self.template.watch)
            && watch.deletions_from.is_empty()
        {
            *watch = opened.watch.clone().unwrap_or_default();
        }
        if let Some(Frame::Opened(opened)) = &first {
            opened.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        // Only the node knows which offsets before the end have readable events.
        if is_relative && let Some(Frame::Opened(opened)) = &first {
            self.positions.extend(&opened.offsets);
        }
        if let Some(Frame::Opened(opened)) = first
            && partition.is_none()
            && !self.template.until_end
        {
            self.resumes_whole_topic = true;
            for (partition, offset) in opened.offsets {
                self.positions.entry(partition).or_insert(offset);
            }
        }
        let number = self.next_feed;
        self.next_feed += 1;
        let ended = (number, Err(tonic::Status::unavailable("the node ended the subscription")));
        let feed = responses.map(move |response| (number, response)).chain(futures::stream::iter([ended]));
        self.feeds.push(Box::pin(feed));
        let connection = connection.clone();
        self.open.insert(number, FeedState { partition, connection, requests, used: 0 });
        Ok(())
    }
}

/// The partitions whose end offsets must be known before an observer starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pinned {
    None,
    One(u32),
    All,
}

/// Returns the topic and the known offset range of each partition, retrying until the ranges of the `pinned` partitions
/// are known. A partition without an owner has none.
///
/// Without them, an observer that starts at the end and loses its node before the first event would not know where to
/// resume.
async fn offset_ranges(
    builder: &SubscriberBuilder,
    pinned: Pinned,
) -> Result<(Topic, BTreeMap<u32, Range<u64>>), Error> {
    let deadline = Instant::now() + TIMEOUT;
    let mut tries = 0;
    loop {
        let described = builder.client.topics().describe(&builder.topic).await?;
        let topic = described.topic.ok_or_else(|| Error::unknown("the node sent a description without a topic"))?;
        let held = described.partitions.iter().filter_map(|description| {
            let end = description.end_offset?;
            Some((description.partition, description.start_offset.unwrap_or(0)..end))
        });
        let held: BTreeMap<u32, Range<u64>> = held.collect();
        let is_pinned = |index: u32| pinned == Pinned::All || pinned == Pinned::One(index);
        let missing = (0..topic.partitions).find(|index| is_pinned(*index) && !held.contains_key(index));
        let Some(missing) = missing else { return Ok((topic, held)) };
        let pause = builder.client.backoff(tries);
        if Instant::now() + pause >= deadline {
            let message = format!(
                "the end offset of partition {missing} of topic {} is unknown: its owner is not responding",
                topic.name
            );
            return Err(Error::refused(ErrorCode::NoOwner, message));
        }
        tokio::time::sleep(pause).await;
        tries += 1;
    }
}

fn request(frame: Request) -> SubscribeRequest {
    SubscribeRequest { frame: Some(frame) }
}

fn corrupt(message: String) -> Error {
    Error::refused(ErrorCode::Corrupt, message)
}
