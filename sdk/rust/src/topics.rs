//! Topic administration.

use std::ops::RangeInclusive;
use std::time::Duration;

use weft_proto::v1::topics_client::TopicsClient;
use weft_proto::v1::{
    AcceptLossRequest, ConfigureTopicRequest, CreateTopicRequest, DeleteTopicRequest, DescribeTopicRequest,
    ListTopicsRequest, Retention, Topic, TopicDescription, TruncateTopicRequest, TruncatedPartition,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;
use crate::subscriber::StartAt;

/// Manages the topics in the client's namespace. Created by [`Client::topics`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use std::time::Duration;
///
/// use weft_sdk::Retention;
///
/// let topics = client.topics();
/// topics.create("orders", 8).await?;
/// topics.dedup_window("orders", Duration::from_secs(600)).await?;
///
/// let one_week = Retention { age_ms: Some(7 * 86_400_000), ..Retention::default() };
/// topics.retention("orders", one_week).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Topics {
    client: Client,
}

impl Topics {
    pub(crate) fn new(client: Client) -> Topics {
        Topics { client }
    }

    /// Creates a topic with 1 to 1,024 partitions; 0 selects the default, 8.
    ///
    /// The name has 1 to 249 characters from `a-z A-Z 0-9 . _ -`.
    ///
    /// # Errors
    ///
    /// - `TopicExists` if the topic exists.
    /// - `InvalidArgument` if the name or a setting is invalid.
    pub async fn create(&self, name: &str, partitions: u32) -> Result<Topic, Error> {
        self.create_sized(name, partitions, 0).await
    }

    /// Creates a topic with a maximum encoded event size of up to 8 MiB; 0 selects the default, 1 MiB.
    ///
    /// # Errors
    ///
    /// See [`Topics::create`].
    pub async fn create_sized(&self, name: &str, partitions: u32, event_bytes_max: u32) -> Result<Topic, Error> {
        let name = name.to_owned();
        self.create_from(CreateTopicRequest { name, partitions, event_bytes_max, ..Default::default() }).await
    }

    /// Creates a topic with a maximum event size and a deduplication window (see [`Topics::dedup_window`]).
    ///
    /// # Errors
    ///
    /// See [`Topics::create`].
    pub async fn create_with(
        &self,
        name: &str,
        partitions: u32,
        event_bytes_max: u32,
        dedup_window: Duration,
    ) -> Result<Topic, Error> {
        self.create_kept(name, partitions, event_bytes_max, dedup_window, Retention::default()).await
    }

    /// Creates a topic with a maximum event size, a deduplication window and a retention policy (see
    /// [`Topics::retention`]).
    ///
    /// # Errors
    ///
    /// See [`Topics::create`].
    pub async fn create_kept(
        &self,
        name: &str,
        partitions: u32,
        event_bytes_max: u32,
        dedup_window: Duration,
        retention: Retention,
    ) -> Result<Topic, Error> {
        let name = name.to_owned();
        let dedup_window_ms = Some(u32::try_from(dedup_window.as_millis()).unwrap_or(u32::MAX));
        let retention = (retention != Retention::default()).then_some(retention);
        let request =
            CreateTopicRequest { name, partitions, event_bytes_max, dedup_window_ms, retention, ..Default::default() };
        self.create_from(request).await
    }

    /// Creates a topic with any settings, in the client's namespace.
    ///
    /// # Errors
    ///
    /// See [`Topics::create`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::{CreateTopicRequest, Partitioner};
    ///
    /// let partitioner = Partitioner::Weft.into();
    /// client.topics().create_from(CreateTopicRequest { name: "orders".into(), partitioner, ..Default::default() }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_from(&self, request: CreateTopicRequest) -> Result<Topic, Error> {
        let request = CreateTopicRequest { namespace: self.client.configured_namespace().to_owned(), ..request };
        let create = |channel, request| async move { TopicsClient::new(channel).create_topic(request).await };
        self.client.rpc_once("create a topic", request, create).await
    }

    /// Sets a topic's deduplication window. The default is 2 minutes, and zero disables deduplication.
    ///
    /// An event with the same `source` and `id` as one stored in the same partition within the window is not stored
    /// again, and gets the original receipt. Each shard remembers at most 100,000 IDs. Reopen existing producers after
    /// enabling it.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` if the topic does not exist.
    /// - `InvalidArgument` if `window` exceeds one day.
    pub async fn dedup_window(&self, name: &str, window: Duration) -> Result<Topic, Error> {
        let dedup_window_ms = Some(u32::try_from(window.as_millis()).unwrap_or(u32::MAX));
        self.change(ConfigureTopicRequest { name: name.into(), dedup_window_ms, ..Default::default() }).await
    }

    /// Changes a topic's retention policy. By default, a topic keeps all events.
    ///
    /// An event is deleted as soon as any one rule allows it. Rules that are `None` are left unchanged; 0 or `false`
    /// disables a rule. Events are deleted in whole segments, so some stay longer than the rule requires.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` if the topic does not exist.
    /// - `InvalidArgument` if a limit is out of range.
    pub async fn retention(&self, name: &str, retention: Retention) -> Result<Topic, Error> {
        let retention = Some(retention);
        self.change(ConfigureTopicRequest { name: name.into(), retention, ..Default::default() }).await
    }

    /// Sets a topic's maximum encoded event size, to at most 8 MiB. Stored and delayed events are not affected.
    ///
    /// Existing producers keep a lower limit until they are reopened.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` if the topic does not exist.
    /// - `InvalidArgument` if the value is 0 or above 8 MiB.
    pub async fn event_bytes_max(&self, name: &str, event_bytes_max: u32) -> Result<Topic, Error> {
        let event_bytes_max = Some(event_bytes_max);
        self.change(ConfigureTopicRequest { name: name.into(), event_bytes_max, ..Default::default() }).await
    }

    /// Adds partitions to a topic until it has `count`, at most 1,024. Open producers, consumers and observers follow.
    ///
    /// Most keys then map to another partition, so a key's new events can be delivered before its older ones.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` if the topic does not exist.
    /// - `InvalidArgument` if `count` is below the current count.
    /// - `FailedPrecondition` if the topic is compacted or stores files.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let topic = client.topics().partitions("orders", 16).await?;
    /// assert_eq!(topic.partitions, 16);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn partitions(&self, name: &str, count: u32) -> Result<Topic, Error> {
        self.change(ConfigureTopicRequest { name: name.into(), partitions: Some(count), ..Default::default() }).await
    }

    /// Deletes the events before a position, in one partition or in all. Returns the first retained offsets.
    ///
    /// `before` is [`StartAt::Offset`], [`StartAt::Time`], or [`StartAt::Now`] for all events. Groups that are behind skip ahead.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` or `UnknownPartition` if either does not exist.
    /// - `InvalidArgument` if an offset is past the end, or lacks `partition` although the topic has several.
    ///
    /// After any other error, some partitions may be truncated.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::StartAt;
    ///
    /// client.topics().truncate("orders", Some(0), StartAt::Offset(1_000)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn truncate(
        &self,
        name: &str,
        partition: Option<u32>,
        before: StartAt,
    ) -> Result<Vec<TruncatedPartition>, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let mut request = TruncateTopicRequest { name: name.into(), namespace, partition, ..Default::default() };
        let truncate = |channel, request| async move { TopicsClient::new(channel).truncate_topic(request).await };
        let response = match before {
            StartAt::Now => {
                request.set_before(weft_proto::v1::StartAt::Now);
                // A retry would also delete the events that were published since the first attempt.
                self.client.rpc_once("truncate a topic", request, truncate).await?
            }
            StartAt::Offset(offset) => {
                request.set_before(weft_proto::v1::StartAt::Offset);
                self.client.rpc("truncate a topic", TruncateTopicRequest { offset, ..request }, truncate).await?
            }
            StartAt::Time(time_ms) => {
                request.set_before(weft_proto::v1::StartAt::Time);
                self.client.rpc("truncate a topic", TruncateTopicRequest { time_ms, ..request }, truncate).await?
            }
            StartAt::Earliest | StartAt::Last(_) => {
                return Err(Error::invalid("a topic can be truncated only before an offset, a time or its end"));
            }
        };
        Ok(response.partitions)
    }

    /// Accepts the loss of events that are damaged on every replica, so that readers skip them. The cluster's status names such
    /// offsets. Given the tickets of lost delayed events, it cancels those.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if a replica has one of the events or does not respond.
    pub async fn accept_loss(&self, name: &str, partition: u32, offsets: RangeInclusive<u64>) -> Result<(), Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let (first_offset, last_offset) = offsets.into_inner();
        let request = AcceptLossRequest { name: name.into(), namespace, partition, first_offset, last_offset };
        let accept = |channel, request| async move { TopicsClient::new(channel).accept_loss(request).await };
        self.client.rpc("accept the loss of events", request, accept).await.map(drop)
    }

    /// Changes the settings that are present in `change`. Its `namespace` is replaced with the client's.
    ///
    /// # Errors
    ///
    /// - `UnknownTopic` if the topic does not exist.
    /// - `InvalidArgument` if a setting is invalid.
    pub async fn change(&self, change: ConfigureTopicRequest) -> Result<Topic, Error> {
        let request = ConfigureTopicRequest { namespace: self.client.configured_namespace().to_owned(), ..change };
        let configure = |channel, request| async move { TopicsClient::new(channel).configure_topic(request).await };
        self.client.rpc("configure a topic", request, configure).await
    }

    /// Returns a topic with its partitions, groups and observers.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn describe(&self, name: &str) -> Result<TopicDescription, Error> {
        let request =
            DescribeTopicRequest { name: name.into(), namespace: self.client.configured_namespace().to_owned() };
        self.client
            .rpc("describe a topic", request, |channel, request| async move {
                TopicsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).describe_topic(request).await
            })
            .await
    }

    /// Lists all topics, sorted by name.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn list(&self) -> Result<Vec<Topic>, Error> {
        let request =
            ListTopicsRequest { namespace: self.client.configured_namespace().to_owned(), ..Default::default() };
        let response = self
            .client
            .rpc("list topics", request, |channel, request| async move {
                TopicsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_topics(request).await
            })
            .await?;
        Ok(response.topics)
    }

    /// Deletes a topic and its events.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let request =
            DeleteTopicRequest { name: name.into(), namespace: self.client.configured_namespace().to_owned() };
        self.client
            .rpc_once("delete a topic", request, |channel, request| async move {
                TopicsClient::new(channel).delete_topic(request).await
            })
            .await?;
        Ok(())
    }
}
