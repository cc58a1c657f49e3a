//! Consumer groups: create, look at, change, settle events of, delete. A group that nobody has created is by its first consumer
//! ([`Client::subscriber`]).

use std::time::Duration;

use weft_proto::v1::topics_client::TopicsClient;
use weft_proto::v1::{
    self as v1, ConfigureGroupRequest, CreateGroupRequest, DeleteGroupRequest, DescribeFlowRequest,
    DescribeGroupRequest, Group, GroupDescription, GroupFlow, GroupPosition, GroupSettings, ListGroupsRequest,
    OffsetRange, SeekGroupRequest, SettleEventsRequest, Settlement,
};

use crate::client::Client;
use crate::error::Error;
use crate::parked::Parked;
use crate::subscriber::StartAt;

/// The groups of the client's namespace.
#[derive(Clone)]
pub struct Groups {
    client: Client,
}

impl Groups {
    pub(crate) fn new(client: Client) -> Groups {
        Groups { client }
    }

    /// The groups of a topic, or of all (`None`), by topic and name.
    ///
    /// # Errors
    /// `UnknownTopic`, and those of any request.
    pub async fn list(&self, topic: Option<&str>) -> Result<Vec<Group>, Error> {
        let topic = topic.unwrap_or_default().to_owned();
        let request = ListGroupsRequest { namespace: self.client.namespace().to_owned(), topic };
        let response = self
            .client
            .rpc("list groups", request, |channel, request| async move {
                TopicsClient::new(channel).list_groups(request).await
            })
            .await?;
        Ok(response.groups)
    }

    /// A group, and how far it is on each partition whose owner answered.
    ///
    /// # Errors
    /// `UnknownTopic`, `UnknownGroup`, and those of any request.
    pub async fn describe(&self, topic: &str, group: &str) -> Result<GroupDescription, Error> {
        let (topic, namespace, group) = (topic.to_owned(), self.client.namespace().to_owned(), group.to_owned());
        let request = DescribeGroupRequest { topic, namespace, group };
        self.client
            .rpc("describe a group", request, |channel, request| async move {
                TopicsClient::new(channel).describe_group(request).await
            })
            .await
    }

    /// How events flow through a group, or through all of the topic (`None`): measured within the last minute, and predicted.
    ///
    /// `response`: `consumers_needed` says how many consumers handle 99 % of events within this time.
    ///
    /// # Errors
    /// `UnknownTopic`, `UnknownGroup`, and those of any request.
    pub async fn flow(
        &self,
        topic: &str,
        group: Option<&str>,
        response: Option<Duration>,
    ) -> Result<Vec<GroupFlow>, Error> {
        let request = DescribeFlowRequest {
            topic: topic.to_owned(),
            namespace: self.client.namespace().to_owned(),
            group: group.unwrap_or_default().to_owned(),
            response_ms: response.map_or(0, |time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX)),
        };
        let response = self
            .client
            .rpc("describe the flow", request, |channel, request| async move {
                TopicsClient::new(channel).describe_flow(request).await
            })
            .await?;
        Ok(response.groups)
    }

    /// Creates a group before it has a consumer; it begins at the earliest event or now. What is not set has its default.
    ///
    /// # Errors
    /// `FailedPrecondition` if it is there; `Invalid` with another start; `InvalidArgument` names the setting; `UnknownTopic`, and
    /// those of any request.
    pub async fn create(
        &self,
        topic: &str,
        group: &str,
        start: StartAt,
        settings: GroupSettings,
    ) -> Result<Group, Error> {
        let start = match start {
            StartAt::Earliest => v1::StartAt::Earliest,
            StartAt::Now => v1::StartAt::Now,
            _ => return Err(Error::invalid("a group begins at the earliest event or now")),
        };
        let (topic, namespace, group) = (topic.to_owned(), self.client.namespace().to_owned(), group.to_owned());
        let (start, settings) = (start.into(), Some(settings));
        let request = CreateGroupRequest { topic, namespace, group, start, settings };
        self.client
            .rpc_once("create a group", request, |channel, request| async move {
                TopicsClient::new(channel).create_group(request).await
            })
            .await
    }

    /// Changes those settings of a group that are there; answers with the group as it is then.
    ///
    /// # Errors
    /// `InvalidArgument` names the setting; `UnknownTopic`, `UnknownGroup`, and those of any request.
    pub async fn configure(&self, topic: &str, group: &str, settings: GroupSettings) -> Result<Group, Error> {
        let (topic, namespace, group) = (topic.to_owned(), self.client.namespace().to_owned(), group.to_owned());
        let request = ConfigureGroupRequest { topic, namespace, group, settings: Some(settings) };
        self.client
            .rpc("configure a group", request, |channel, request| async move {
                TopicsClient::new(channel).configure_group(request).await
            })
            .await
    }

    /// Marks events as handled, whoever has them; returns how many were not. `events`: partition, first and last offset.
    ///
    /// # Errors
    /// `UnknownTopic`, `UnknownGroup`, and those of any request.
    pub async fn skip(&self, topic: &str, group: &str, events: &[(u32, u64, u64)]) -> Result<u64, Error> {
        self.settle(topic, group, events, Settlement::Skip).await
    }

    /// Has handled events given out once more, to this group only; returns how many. `events`: as of [`Groups::skip`], at most
    /// 10,000 of each partition.
    ///
    /// # Errors
    /// `Overloaded` if too many wait for that; `UnknownTopic`, `UnknownGroup`, and those of any request.
    pub async fn redeliver(&self, topic: &str, group: &str, events: &[(u32, u64, u64)]) -> Result<u64, Error> {
        self.settle(topic, group, events, Settlement::Redeliver).await
    }

    /// The events that a group has given up, and that nobody has dealt with. `filter`: only those that match, as of
    /// [`SubscriberBuilder::filter`](crate::SubscriberBuilder::filter); empty: all. Reads the whole dead-letter topic.
    ///
    /// # Errors
    /// `UnknownTopic`, `UnknownGroup`, `InvalidArgument` for the filter, and those of any request.
    pub async fn parked(&self, topic: &str, group: &str, filter: &str) -> Result<Parked, Error> {
        Parked::read(self.client.clone(), topic, group, filter).await
    }

    /// Has a group go on somewhere else, on one partition or on all (`None`); returns where. What it had handled from there on
    /// comes again, and what is before does not.
    ///
    /// # Errors
    /// `Invalid` for the last events; `UnknownTopic`, `UnknownGroup`, `UnknownPartition`, and those of any request.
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
                return Err(Error::invalid("a group goes on at the start, the end, an offset or a time"));
            }
        };
        let (topic, namespace, group) = (topic.to_owned(), self.client.namespace().to_owned(), group.to_owned());
        let request = SeekGroupRequest { topic, namespace, group, partition, to: to.into(), offset, time_ms };
        let response = self
            .client
            .rpc("seek a group", request, |channel, request| async move {
                TopicsClient::new(channel).seek_group(request).await
            })
            .await?;
        Ok(response.positions)
    }

    async fn settle(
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
            namespace: self.client.namespace().to_owned(),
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

    /// Deletes a group: where it was is forgotten, and its consumers end with `UnknownGroup`.
    ///
    /// # Errors
    /// `UnknownTopic`, `UnknownGroup`, and those of any request.
    pub async fn delete(&self, topic: &str, group: &str) -> Result<(), Error> {
        let (topic, namespace, group) = (topic.to_owned(), self.client.namespace().to_owned(), group.to_owned());
        let request = DeleteGroupRequest { topic, namespace, group };
        self.client
            .rpc_once("delete a group", request, |channel, request| async move {
                TopicsClient::new(channel).delete_group(request).await
            })
            .await?;
        Ok(())
    }
}
