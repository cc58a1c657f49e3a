//! Consumer group administration.
//!
//! A group does not have to be created in advance: its first consumer creates it (see [`Client::subscriber`]).

use std::time::Duration;

use weft_proto::v1::topics_client::TopicsClient;
use weft_proto::v1::{
    self as v1, ConfigureGroupRequest, CreateGroupRequest, DeleteGroupRequest, DescribeFlowRequest,
    DescribeGroupRequest, Group, GroupDescription, GroupFlow, GroupPosition, GroupSettings, ListGroupsRequest,
    ListPendingEventsRequest, ListPendingEventsResponse, OffsetRange, SeekGroupRequest, SettleEventsRequest,
    Settlement,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;
use crate::jobs::JobHandle;
use crate::parked::Parked;
use crate::subscriber::StartAt;

/// Manages the consumer groups in the client's namespace. Created by [`Client::groups`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::{GroupSettings, StartAt};
///
/// let groups = client.groups();
/// let settings = GroupSettings { max_deliveries: Some(5), ack_deadline_ms: Some(60_000), ..GroupSettings::default() };
/// groups.create("orders", "billing", StartAt::Earliest, settings).await?;
///
/// let description = groups.describe("orders", "billing").await?;
/// let lag: u64 = description.cursors.iter().map(|cursor| cursor.lag).sum();
/// println!("{lag} events are not acked");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Groups {
    client: Client,
}

impl Groups {
    pub(crate) fn new(client: Client) -> Groups {
        Groups { client }
    }

    /// Lists the groups of one topic, or of all topics with `None`, sorted by topic and name.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn list(&self, topic: Option<&str>) -> Result<Vec<Group>, Error> {
        let topic = topic.unwrap_or_default().to_owned();
        let request =
            ListGroupsRequest { namespace: self.client.configured_namespace().to_owned(), topic, ..Default::default() };
        let response = self
            .client
            .rpc("list groups", request, |channel, request| async move {
                TopicsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_groups(request).await
            })
            .await?;
        Ok(response.groups)
    }

    /// Returns a group with its members, and its progress in each partition whose owner responded.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn describe(&self, topic: &str, group: &str) -> Result<GroupDescription, Error> {
        let topic = topic.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let group = group.to_owned();
        let request = DescribeGroupRequest { topic, namespace, group };
        self.client
            .rpc("describe a group", request, |channel, request| async move {
                TopicsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).describe_group(request).await
            })
            .await
    }

    /// Returns throughput and latency, measured over the last minute, with queueing-theory predictions.
    ///
    /// Covers one group, or all groups of the topic with `None`. If `response` is set, `consumers_needed` reports how
    /// many consumers would handle 99% of events within that time.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn flow(
        &self,
        topic: &str,
        group: Option<&str>,
        response: Option<Duration>,
    ) -> Result<Vec<GroupFlow>, Error> {
        let request = DescribeFlowRequest {
            topic: topic.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            group: group.unwrap_or_default().to_owned(),
            response_ms: response.map_or(0, |time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX)),
        };
        let response = self
            .client
            .rpc("describe the flow", request, |channel, request| async move {
                TopicsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).describe_flow(request).await
            })
            .await?;
        Ok(response.groups)
    }

    /// Creates a group before its first consumer joins. Settings that are `None` take their defaults.
    ///
    /// # Errors
    ///
    /// - `FailedPrecondition` if the group exists.
    /// - `Invalid` if `start` is not `Earliest` or `Now`.
    /// - `InvalidArgument` if a setting is invalid.
    /// - `UnknownTopic` if the topic does not exist.
    pub async fn create(
        &self,
        topic: &str,
        group: &str,
        start: StartAt,
        settings: GroupSettings,
    ) -> Result<Group, Error> {
        self.send_create("", topic, group, start, settings).await
    }

    /// Like [`Groups::create`], for a group that belongs to the principal `owner`. The owner is ignored unless the caller administers
    /// the topic. If it is empty, as for a group of release 0.6, every subscriber can join the group until a role names it.
    ///
    /// # Errors
    ///
    /// As for [`Groups::create`].
    pub async fn create_for(
        &self,
        owner: &str,
        topic: &str,
        group: &str,
        start: StartAt,
        settings: GroupSettings,
    ) -> Result<Group, Error> {
        let owner = if owner.is_empty() { weft_common::NO_GROUP_OWNER } else { owner };
        self.send_create(owner, topic, group, start, settings).await
    }

    async fn send_create(
        &self,
        owner: &str,
        topic: &str,
        group: &str,
        start: StartAt,
        settings: GroupSettings,
    ) -> Result<Group, Error> {
        let start = match start {
            StartAt::Earliest => v1::StartAt::Earliest,
            StartAt::Now => v1::StartAt::Now,
            _ => return Err(Error::invalid("a group must start at the earliest event or now")),
        };
        let topic = topic.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let group = group.to_owned();
        let start = start.into();
        let settings = Some(settings);
        let request = CreateGroupRequest { topic, namespace, group, start, settings, owner: owner.to_owned() };
        self.client
            .rpc_once("create a group", request, |channel, request| async move {
                TopicsClient::new(channel).create_group(request).await
            })
            .await
    }

    /// Changes the settings that are `Some`, and returns the updated group. Consumers stay connected.
    ///
    /// # Errors
    ///
    /// - `InvalidArgument` if a setting is invalid.
    /// - `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn configure(&self, topic: &str, group: &str, settings: GroupSettings) -> Result<Group, Error> {
        self.change(topic, group, settings, false).await
    }

    /// Like `configure`, but keeps a wider filter and a longer ack deadline.
    pub(crate) async fn widen(&self, topic: &str, group: &str, settings: GroupSettings) -> Result<Group, Error> {
        self.change(topic, group, settings, true).await
    }

    async fn change(
        &self,
        topic: &str,
        group: &str,
        settings: GroupSettings,
        widen_only: bool,
    ) -> Result<Group, Error> {
        let topic = topic.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let group = group.to_owned();
        let request = ConfigureGroupRequest { topic, namespace, group, settings: Some(settings), widen_only };
        self.client
            .rpc("configure a group", request, |channel, request| async move {
                TopicsClient::new(channel).configure_group(request).await
            })
            .await
    }

    /// Returns one page of a group's running and retrying events, by partition and offset.
    ///
    /// An empty `namespace` in the request means the client's.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` or `UnknownGroup` if either does not exist.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::ListPendingEventsRequest;
    ///
    /// let request = ListPendingEventsRequest { topic: "orders".into(), group: "billing".into(), ..Default::default() };
    /// for event in client.groups().pending(request).await?.events {
    ///     println!("{}/{}: {}", event.partition, event.offset, event.last_error);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn pending(&self, mut request: ListPendingEventsRequest) -> Result<ListPendingEventsResponse, Error> {
        if request.namespace.is_empty() {
            request.namespace = self.client.configured_namespace().to_owned();
        }
        self.client
            .rpc("list pending events", request, |channel, request| async move {
                TopicsClient::new(channel).list_pending_events(request).await
            })
            .await
    }

    /// Names the job of a published event in a group.
    pub fn job(&self, topic: &str, group: &str, receipt: &v1::Receipt) -> JobHandle {
        JobHandle::of_receipt(&self.client, topic, group, receipt)
    }

    /// Names a job by its event's `source`, which may be empty, and `id`. Only recent events are found in this way.
    pub fn job_with_id(&self, topic: &str, group: &str, source: &str, id: &str) -> JobHandle {
        let job = v1::JobRequest { source: source.to_owned(), id: id.to_owned(), ..v1::JobRequest::default() };
        JobHandle::new(&self.client, topic, group, job)
    }

    /// Ends the backoff of failed events, and returns their number. Other events are ignored.
    ///
    /// `events` has the same form as in [`Groups::skip`].
    ///
    /// # Errors
    ///
    /// As for [`Groups::pending`].
    pub async fn retry_now(&self, topic: &str, group: &str, events: &[(u32, u64, u64)]) -> Result<u64, Error> {
        self.settle(topic, group, events, Settlement::RetryNow).await
    }

    /// Dead-letters running and retrying events, and returns their number. Other events are ignored.
    ///
    /// `events` has the same form as in [`Groups::skip`]. A consumer that is processing one is not interrupted.
    ///
    /// # Errors
    ///
    /// As for [`Groups::pending`].
    pub async fn park(&self, topic: &str, group: &str, events: &[(u32, u64, u64)]) -> Result<u64, Error> {
        self.settle(topic, group, events, Settlement::Park).await
    }

    /// Marks events as acked, even if a consumer is processing them, and returns how many were not acked before.
    ///
    /// `events` holds up to 4,096 ranges of the form `(partition, first offset, last offset)`, inclusive.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn skip(&self, topic: &str, group: &str, events: &[(u32, u64, u64)]) -> Result<u64, Error> {
        self.settle(topic, group, events, Settlement::Skip).await
    }

    /// Delivers acked events again, to this group only, and returns their number.
    ///
    /// `events` has the same form as in [`Groups::skip`].
    ///
    /// # Errors
    ///
    /// - `Overloaded` if more than 10,000 events of a partition would await redelivery.
    /// - `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn redeliver(&self, topic: &str, group: &str, events: &[(u32, u64, u64)]) -> Result<u64, Error> {
        self.settle(topic, group, events, Settlement::Redeliver).await
    }

    /// Lists the group's parked (dead-lettered) events that have not been retried or discarded.
    ///
    /// `filter` uses the syntax of [`SubscriberBuilder::filter`](crate::SubscriberBuilder::filter); an empty filter
    /// matches all events. This method reads the whole dead-letter topic.
    ///
    /// # Errors
    ///
    /// - `InvalidArgument` if the filter is invalid.
    /// - `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn parked(&self, topic: &str, group: &str, filter: &str) -> Result<Parked, Error> {
        Parked::read(self.client.clone(), topic, group, filter).await
    }

    /// Moves a group to a new position in one partition, or in all with `None`, and returns the new positions.
    ///
    /// Events from that position on are delivered, even if they were acked before. Earlier events are skipped.
    ///
    /// # Errors
    ///
    /// - `Invalid` if `to` is [`StartAt::Last`].
    /// - `UnknownTopic`, `UnknownGroup` or `UnknownPartition` if one of them does not exist.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// // Replay all retained events.
    /// client.groups().seek("orders", "billing", None, weft_sdk::StartAt::Earliest).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn seek(
        &self,
        topic: &str,
        group: &str,
        partition: Option<u32>,
        to: StartAt,
    ) -> Result<Vec<GroupPosition>, Error> {
        let (to, offset, time_ms) = match to {
            StartAt::Earliest => (v1::StartAt::Earliest, 0, 0),
            StartAt::Now => (v1::StartAt::Now, 0, 0),
            StartAt::Offset(offset) => (v1::StartAt::Offset, offset, 0),
            StartAt::Time(ms) => (v1::StartAt::Time, 0, ms),
            StartAt::Last(_) => {
                return Err(Error::invalid("a group can seek only to the start, the end, an offset or a time"));
            }
        };
        let topic = topic.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let group = group.to_owned();
        let request = SeekGroupRequest { topic, namespace, group, partition, to: to.into(), offset, time_ms };
        let response = self
            .client
            .rpc("seek a group", request, |channel, request| async move {
                TopicsClient::new(channel).seek_group(request).await
            })
            .await?;
        Ok(response.positions)
    }

    pub(crate) async fn settle(
        &self,
        topic: &str,
        group: &str,
        events: &[(u32, u64, u64)],
        settlement: Settlement,
    ) -> Result<u64, Error> {
        let range = |&(partition, first, last): &(u32, u64, u64)| OffsetRange {
            partition,
            first,
            last,
            ..OffsetRange::default()
        };
        let request = SettleEventsRequest {
            topic: topic.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            group: group.to_owned(),
            ranges: events.iter().map(range).collect(),
            settlement: settlement.into(),
        };
        let response = self
            .client
            .rpc("settle events", request, |channel, request| async move {
                TopicsClient::new(channel).settle_events(request).await
            })
            .await?;
        Ok(response.events)
    }

    /// Deletes a group and its progress. Its consumers fail with `UnknownGroup`.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` or `UnknownGroup` if either does not exist.
    pub async fn delete(&self, topic: &str, group: &str) -> Result<(), Error> {
        let topic = topic.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let group = group.to_owned();
        let request = DeleteGroupRequest { topic, namespace, group };
        self.client
            .rpc_once("delete a group", request, |channel, request| async move {
                TopicsClient::new(channel).delete_group(request).await
            })
            .await?;
        Ok(())
    }
}
