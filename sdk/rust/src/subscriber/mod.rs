//! Subscribers. The [`Consumer`]s of a group share a topic's events and ack them; an [`Observer`] reads all events
//! without a group.

mod acks;
mod consumer;
mod consumer_builder;
mod consumer_stream;
mod delivery;
pub(crate) mod fake;
mod group;
mod leases;
mod observer;
mod outputs;
mod pause;
mod prefetch;
mod runner;
mod running;

use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::v1::{self, GroupSettings, SubscribeOpen};

pub use consumer::Consumer;
pub use consumer_builder::ConsumerBuilder;
pub use delivery::{Delivery, Handle};
pub use observer::{Observed, ObservedBatch, Observer};
pub use pause::PauseSwitch;
pub use runner::HandlerError;

use crate::client::Client;
use crate::error::{Error, ErrorCode};
use crate::transport::HEARTBEAT_MS;

/// How long one node may take to open a subscription. It exceeds the node's own waits for the registry and shard owners
/// (`events.open_timeout`, 8 s) and for a new group to reach all shards (3 s), so that the node's more specific error
/// arrives first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(12);

/// A position in a topic, at which a subscription starts or to which a group seeks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// The first retained event.
    Earliest,
    /// The end of the topic: only events stored from now on.
    Now,
    /// This offset, in every partition or in the selected one. For observers and seeks only.
    Offset(u64),
    /// This many events before the end of each partition. For observers only.
    Last(u64),
    /// The first event of each partition stored at or after this Unix time in milliseconds. For observers and seeks
    /// only.
    Time(i64),
}

/// Settings of a subscription. Created by [`Client::subscriber`].
///
/// Finish with [`group`](Self::group) for a [`Consumer`], or with [`observe`](Self::observe) for an [`Observer`].
#[derive(Clone)]
pub struct SubscriberBuilder {
    client: Client,
    topic: String,
    start: Option<StartAt>,
    partition: Option<u32>,
    until_end: bool,
    watch: Option<v1::Watch>,
    /// The start offset of each partition, instead of `start`.
    offsets: BTreeMap<u32, u64>,
    credit: Option<u64>,
    ack_deadline: Duration,
    extension_max: Duration,
    pause: Option<PauseSwitch>,
    filter: String,
    name: String,
    updates_group: bool,
}

impl SubscriberBuilder {
    pub(crate) fn new(client: Client, topic: &str) -> SubscriberBuilder {
        let topic = topic.to_owned();
        let start = None;
        let partition = None;
        let until_end = false;
        let credit = None;
        SubscriberBuilder {
            client,
            topic,
            start,
            partition,
            until_end,
            watch: None,
            offsets: BTreeMap::new(),
            credit,
            ack_deadline: Duration::ZERO,
            extension_max: Duration::ZERO,
            pause: None,
            filter: String::new(),
            name: String::new(),
            updates_group: false,
        }
    }

    /// Sets the start position. Defaults to `Now` for observers and `Earliest` for groups.
    ///
    /// For a group, this applies only if the subscription creates the group.
    pub fn start(mut self, start: StartAt) -> Self {
        self.start = Some(start);
        self
    }

    /// Reads only this partition. For observers only.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Stops at the end offsets that the partitions have when the subscription opens. For observers only.
    pub fn until_end(mut self) -> Self {
        self.until_end = true;
        self
    }

    /// Makes an observer of a compacted topic fail with `OffsetTrimmed` if compaction has removed a tombstone before it was read.
    pub fn watch(self) -> Self {
        self.watch_key(bytes::Bytes::new())
    }

    /// Like [`Self::watch`], but the node may omit the events of other keys.
    pub(crate) fn watch_key(mut self, key: bytes::Bytes) -> Self {
        self.watch = Some(v1::Watch { key, ..v1::Watch::default() });
        self
    }

    /// Reads these partitions from these offsets.
    pub(crate) fn offsets(mut self, offsets: BTreeMap<u32, u64>) -> Self {
        self.offsets = offsets;
        self.start(StartAt::Offset(0))
    }

    /// Sets the prefetch limit: events for a consumer (default 256), or bytes for an observer (default 4 MiB).
    ///
    /// Within this limit, a consumer fetches only what it can start within about 100 ms, and releases what has waited for a second.
    pub fn credit(mut self, credit: u64) -> Self {
        self.credit = Some(credit.max(1));
        self
    }

    /// Sets how long a delivery may stay unacked before it is redelivered: 10 ms to 1 hour. Defaults to 30 seconds.
    ///
    /// Applies only if the subscription creates the group, or with [`update_group`](Self::update_group).
    pub fn ack_deadline(mut self, deadline: Duration) -> Self {
        self.ack_deadline = deadline;
        self
    }

    /// Extends the ack deadline of each unsettled delivery automatically, for up to `limit`. Disabled by default, unlike
    /// with [`Client::consumer`].
    ///
    /// The limit counts from when the application gets the delivery. After it, the delivery is void (see [`Handle::is_valid`]).
    pub fn auto_extend(mut self, limit: Duration) -> Self {
        self.extension_max = limit;
        self
    }

    /// Delivers only the events that match a filter, such as
    /// `type = order.placed and subject = eu/* and header.urgent`.
    ///
    /// For a group, this applies only if the subscription creates the group, or with [`update_group`](Self::update_group). If the
    /// group has another filter, the consumer gets a [warning](Consumer::warnings).
    pub fn filter(mut self, filter: &str) -> Self {
        self.filter = filter.to_owned();
        self
    }

    /// Applies a wider filter and a longer ack deadline to an existing group before the consumer joins it.
    ///
    /// Filters that differ in one list are joined, and unrelated ones are an error. A narrower one is a [warning](Consumer::warnings), so an older release of the application that restarts during a
    /// deployment cannot make the group skip the newer one's events. To narrow a filter, configure the group.
    pub fn update_group(mut self) -> Self {
        self.updates_group = true;
        self
    }

    /// Sets a name under which the subscriber is listed, such as its host name. An observer stays listed after it disconnects.
    pub fn name(mut self, name: &str) -> Self {
        self.name = name.to_owned();
        self
    }

    /// Subscribes as an observer.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` or `UnknownPartition` if either does not exist.
    /// - `OffsetTrimmed` if the start offset is no longer retained.
    pub async fn observe(self) -> Result<Observer, Error> {
        Observer::open(self).await
    }

    /// Joins a consumer group, creating it if it does not exist.
    ///
    /// # Errors
    ///
    /// - `Invalid` if `name` is empty, the start is not `Earliest` or `Now`, or `partition` or `until_end` is set.
    /// - `UnknownTopic` if the topic does not exist.
    pub async fn group(self, name: &str) -> Result<Consumer, Error> {
        if name.is_empty() {
            return Err(Error::invalid("a group needs a name"));
        }
        if !matches!(self.start, None | Some(StartAt::Earliest | StartAt::Now))
            || self.partition.is_some()
            || self.until_end
        {
            return Err(Error::invalid("a group must start at the earliest event or now, on all partitions"));
        }
        let credit = self.credit.unwrap_or(group::CREDIT);
        let mut open = SubscribeOpen { group: name.to_owned(), credit, watch_settings: true, ..self.frame() };
        open.consumer_name = std::mem::take(&mut open.name);
        if self.updates_group {
            self.configure_group(&open).await?;
        }
        Consumer::open(self.client, open, self.extension_max, self.pause.unwrap_or_default()).await
    }

    async fn configure_group(&self, open: &SubscribeOpen) -> Result<(), Error> {
        let settings = GroupSettings {
            filter: (!open.filter.is_empty()).then(|| open.filter.clone()),
            ack_deadline_ms: (open.ack_deadline_ms != 0).then_some(open.ack_deadline_ms),
            ..GroupSettings::default()
        };
        match self.client.groups().widen(&open.topic, &open.group, settings).await {
            // Joining creates a missing group with these settings.
            Err(error) if error.code() != ErrorCode::UnknownGroup => Err(error),
            _ => Ok(()),
        }
    }

    /// Builds the fields of the opening frame that observers and groups share.
    fn frame(&self) -> SubscribeOpen {
        let (start, offset) = match self.start {
            None => (v1::StartAt::Unspecified, 0),
            Some(StartAt::Earliest) => (v1::StartAt::Earliest, 0),
            Some(StartAt::Now) => (v1::StartAt::Now, 0),
            Some(StartAt::Offset(offset)) => (v1::StartAt::Offset, offset),
            Some(StartAt::Last(count)) => (v1::StartAt::Last, count),
            Some(StartAt::Time(_)) => (v1::StartAt::Time, 0),
        };
        let time_ms = if let Some(StartAt::Time(time_ms)) = self.start { time_ms } else { 0 };
        SubscribeOpen {
            topic: self.topic.clone(),
            namespace: self.client.configured_namespace().to_owned(),
            group: String::new(),
            start: start.into(),
            partition: self.partition,
            offset,
            credit: 0,
            ack_deadline_ms: u32::try_from(self.ack_deadline.as_millis()).unwrap_or(u32::MAX),
            until_end: self.until_end,
            time_ms,
            watch: self.watch.clone(),
            offsets: self.offsets.clone(),
            filter: self.filter.clone(),
            name: self.name.clone(),
            heartbeat_ms: HEARTBEAT_MS,
            ignores_redirect: self.client.ignores_redirects(),
            ..SubscribeOpen::default()
        }
    }
}

/// Returns a request without effect.
fn keep_alive() -> v1::SubscribeRequest {
    v1::SubscribeRequest { frame: Some(v1::subscribe_request::Frame::Extend(v1::ExtendFrame::default())) }
}
