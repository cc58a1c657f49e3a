//! The interface through which the console reads and changes a cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::{Request, Response};
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;
use weft_proto::v1::{self, Error, Event};

use crate::{EventPredicate, Sample, ScanRequest, ScanResult};

/// The future result of a backend request.
pub type BackendFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The batches of a tap. Dropping the stream ends the tap.
pub type TapStream = BoxStream<'static, Result<v1::TapBatch, Error>>;

/// A queued call with its caller, path and idempotency key. The API has this form only for failed calls.
pub type CallSummary = v1::FailedCall;

/// The body of a JSON API response.
pub type JsonBody = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

/// A cluster as one node sees it, with the permissions of one viewer. An empty namespace means `default`.
///
/// Actions are audited, with their denials. Reads within [`Backend::spawn`] are not.
pub trait Backend: Send + Sync + 'static {
    /// The viewer's identity.
    fn viewer(&self) -> Viewer;
    /// Returns a backend with the permissions of this token.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the token is invalid or has expired.
    fn authenticate(&self, token: &str, from: SocketAddr) -> Result<Arc<dyn Backend>, Error>;
    /// Checks that the viewer currently has a role.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    fn authorize(&self) -> Result<(), Error>;
    /// Whether the viewer may see the names and states of everything in a namespace.
    fn may_see_namespace(&self, namespace: &str) -> bool;
    /// The namespaces that are in use and that the viewer may see, by name.
    fn namespaces(&self) -> Vec<String>;
    /// Whether the viewer's roles allow an action, so that a page should offer it.
    fn may(&self, namespace: &str, action: Action<'_>) -> bool;

    /// Runs `work` on the client workers.
    fn spawn(&self, work: BoxFuture<'static, ()>);
    /// A random number.
    fn random_id(&self) -> u64;
    /// Whether this node reaches a majority of the registry's voters.
    fn has_majority(&self) -> bool;
    /// The wall clock, in milliseconds since 1970.
    fn now_ms(&self) -> i64;
    /// The cluster's status.
    fn status(&self) -> Result<v1::ClusterStatus, Error>;
    /// The cluster's nodes, by ID.
    fn members(&self) -> Vec<v1::Member>;
    /// Free disk space by node ID, omitting nodes that do not respond.
    fn free_bytes(&self) -> BoxFuture<'_, BTreeMap<u64, u64>>;
    /// Recent decisions about a subject; `about` is as in `ListDecisionsRequest`.
    fn decisions<'a>(&'a self, namespace: &'a str, about: &'a str) -> BackendFuture<'a, v1::ListDecisionsResponse>;
    /// The node's metrics as OpenMetrics text.
    fn metrics(&self) -> String;
    /// Samples the cluster for the history, without waking idle shards. Returns `None` while the node is not ready.
    fn sample(&self) -> BoxFuture<'_, Option<Sample>>;

    /// The topics of a namespace, by name.
    fn topics<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Topic>>;
    /// Sizes by topic ID, omitting topics of which an owner does not respond.
    fn totals<'a>(&'a self, topics: &'a [v1::Topic]) -> BoxFuture<'a, BTreeMap<u32, TopicTotals>>;
    /// One topic with its partitions, groups and observers.
    fn topic<'a>(&'a self, namespace: &'a str, topic: &'a str) -> BackendFuture<'a, v1::TopicDescription>;
    /// Each partition's first offset that was stored at or after a time, omitting partitions whose owner does not respond.
    fn offsets_at<'a>(&'a self, topic: &'a v1::Topic, time_ms: i64) -> BoxFuture<'a, BTreeMap<u32, u64>>;
    /// Stored events, by partition and offset. Fails if none arrived because an owner did not respond.
    fn browse<'a>(&'a self, browse: BrowseRequest<'a>) -> BackendFuture<'a, Vec<StoredEvent>>;
    /// Reads a range of one partition and returns the matching events.
    fn scan<'a>(&'a self, scan: ScanRequest<'a>) -> BackendFuture<'a, ScanResult>;
    /// Converts an event as for a consumer that accepts this media type.
    fn convert(&self, namespace: &str, topic: &str, event: Event, accept: &str) -> Event;
    /// Reads as many of a topic's delayed events as one request may, and returns those that match.
    fn delayed_events<'a>(
        &'a self,
        request: v1::ListDelayedEventsRequest,
        predicate: EventPredicate<'a>,
    ) -> BackendFuture<'a, DelayedEvents>;
    /// Publishes one event.
    fn publish<'a>(&'a self, namespace: &'a str, topic: &'a str, event: Event) -> BackendFuture<'a, v1::Receipt>;

    /// The groups of a namespace, by topic and name.
    fn groups<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Group>>;
    /// If this group only tracks which dead letters are resolved, the topic that they come from. Lists omit such groups.
    fn dead_letter_source(&self, namespace: &str, topic: &str, group: &str) -> Option<String>;
    /// One group with its cursors and consumers.
    fn group<'a>(
        &'a self,
        namespace: &'a str,
        topic: &'a str,
        group: &'a str,
    ) -> BackendFuture<'a, v1::GroupDescription>;
    /// Queueing metrics of a topic's groups, or of one group.
    fn flow(&self, which: v1::DescribeFlowRequest) -> BackendFuture<'_, Vec<v1::GroupFlow>>;
    /// Pauses or resumes a group.
    fn configure_group(&self, change: v1::ConfigureGroupRequest) -> BackendFuture<'_, ()>;
    /// Moves a group.
    fn seek_group<'a>(&'a self, seek: GroupSeek<'a>) -> BackendFuture<'a, ()>;
    /// One page of a group's running and retrying events.
    fn pending_events(&self, request: v1::ListPendingEventsRequest)
    -> BackendFuture<'_, v1::ListPendingEventsResponse>;
    /// Skips, retries, dead-letters or redelivers events of a group, and returns how many were affected.
    fn settle(&self, settle: v1::SettleEventsRequest) -> BackendFuture<'_, u64>;

    /// The Kafka groups of a namespace that the viewer may see, by name.
    fn kafka_groups<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::KafkaGroupSummary>>;
    /// One Kafka group with its members, offsets and lag.
    fn kafka_group<'a>(&'a self, namespace: &'a str, group: &'a str) -> BackendFuture<'a, v1::KafkaGroup>;
    /// Whether the viewer may see a Kafka group that has offsets for these topics.
    fn may_see_kafka_group(&self, namespace: &str, topics: &[String]) -> bool;
    /// Resets a Kafka group's offsets in one topic.
    fn seek_kafka_group<'a>(&'a self, seek: GroupSeek<'a>) -> BackendFuture<'a, ()>;
    /// The open Kafka transactions of a namespace that the viewer may see, oldest first. `*` selects all namespaces.
    fn kafka_transactions<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::KafkaTransaction>>;
    /// Deletes a Kafka group and its offsets.
    fn delete_kafka_group<'a>(&'a self, namespace: &'a str, group: &'a str) -> BackendFuture<'a, ()>;

    /// The services of a namespace, by name. `*` selects all namespaces.
    fn services<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Service>>;
    /// One service with its instances.
    fn service<'a>(&'a self, namespace: &'a str, service: &'a str) -> BackendFuture<'a, v1::ServiceDescription>;
    /// The call whose request is `data`, an event's data in the service's queue; `None` if the call has ended.
    fn waiting_call<'a>(
        &'a self,
        namespace: &'a str,
        service: &'a str,
        data: Bytes,
    ) -> BackendFuture<'a, Option<CallSummary>>;
    /// Call statistics, summed over the cluster.
    fn traffic(&self, request: v1::GetTrafficRequest) -> BackendFuture<'_, v1::TrafficReport>;
    /// Checks that the viewer may tap a service.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    fn check_tap<'a>(&'a self, namespace: &'a str, service: &'a str) -> BackendFuture<'a, ()>;
    /// Starts a tap on all nodes.
    fn tap(&self, filter: v1::TapServiceRequest) -> BackendFuture<'_, TapStream>;
    /// The owners of a service's keys; `None` unless it uses key ownership.
    fn slots(&self, namespace: &str, service: &str) -> Option<v1::DescribeSlotsResponse>;

    /// The methods of a gRPC service, from its descriptors or by reflection.
    fn methods<'a>(&'a self, namespace: &'a str, grpc_service: &'a str) -> BackendFuture<'a, Vec<MethodInfo>>;
    /// Serves `POST /v1/call/{service}/{method}` as the JSON API does.
    fn call<'a>(
        &'a self,
        namespace: &'a str,
        service: &'a str,
        request: Request<Full<Bytes>>,
    ) -> BoxFuture<'a, Response<JsonBody>>;

    /// The schedules of a namespace, by name.
    fn schedules<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Schedule>>;
    /// One schedule with its progress.
    fn schedule(&self, which: v1::ScheduleRequest) -> BackendFuture<'_, v1::ScheduleDescription>;
    /// Pauses or resumes a schedule.
    fn pause_schedule(&self, pause: v1::PauseScheduleRequest) -> BackendFuture<'_, ()>;
    /// Publishes a schedule's event now.
    fn fire_schedule(&self, which: v1::ScheduleRequest) -> BackendFuture<'_, v1::Receipt>;

    /// The services that events of groups are pushed to.
    fn handlers<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Handler>>;
}

/// The viewer of the console.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Viewer {
    /// Access control is disabled.
    #[default]
    Unrestricted,
    /// The viewer has not signed in.
    Anonymous,
    /// The viewer has signed in as this principal.
    SignedIn(Arc<str>),
}

/// Something that a page offers only to viewers who may do it.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Publishing an event, and pausing or firing a schedule.
    Publish {
        topic: &'a str,
    },
    /// Pausing or moving a group, and settling its events.
    ManageGroup {
        topic: &'a str,
        group: &'a str,
    },
    /// Resetting or deleting the offsets of a Kafka group.
    ManageKafkaGroup {
        topic: &'a str,
    },
    Call {
        service: &'a str,
    },
    Tap {
        service: &'a str,
    },
}

/// A request to move a group.
#[derive(Clone, Copy, Debug)]
pub struct GroupSeek<'a> {
    pub namespace: &'a str,
    pub topic: &'a str,
    pub group: &'a str,
    /// The new position by partition.
    pub offsets: &'a BTreeMap<u32, u64>,
}

/// A part of a topic's delayed events.
#[derive(Debug, Default)]
pub struct DelayedEvents {
    /// Their `offset` is the ticket, and their `stored_ms` the due time.
    pub matches: Vec<StoredEvent>,
    /// Number of events that were read.
    pub read: u64,
    /// Empty if no more follow.
    pub next_page_token: String,
}

/// The size of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicTotals {
    /// Events ever stored.
    pub stored: u64,
    /// Events that are retained.
    pub events: u64,
    /// Size of the retained events.
    pub bytes: u64,
}

/// A method of a gRPC service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MethodInfo {
    /// The name without the service, such as "Get".
    pub name: String,
    /// The full name of the request message.
    pub input: String,
    /// The full name of the response message.
    pub output: String,
    /// Whether the request is a stream.
    pub is_client_streaming: bool,
    /// Whether the response is a stream.
    pub is_server_streaming: bool,
    /// An example request with all fields, as JSON on one line.
    pub example: String,
}

/// A request for stored events.
#[derive(Clone, Debug)]
pub struct BrowseRequest<'a> {
    /// The topic's namespace. Empty means `default`.
    pub namespace: &'a str,
    /// The topic's name.
    pub topic: &'a str,
    /// The start position.
    pub from: BrowseStart,
    /// Number of events per partition. Fewer are returned if they exceed the byte limit of a request.
    pub each: usize,
}

/// The position at which browsing starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BrowseStart {
    /// All partitions, this many events before the end.
    Last(u64),
    /// Only these partitions, at these offsets. Fails with `OFFSET_TRIMMED` if one is no longer retained.
    Offsets(BTreeMap<u32, u64>),
}

/// An event with its position.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredEvent {
    /// The partition's number.
    pub partition: u32,
    /// The offset in that partition.
    pub offset: u64,
    /// When it was stored, in milliseconds since 1970.
    pub stored_ms: i64,
    /// The event as published.
    pub event: Event,
    /// The data as JSON, if it is in a binary format that can be converted.
    pub json: Option<Bytes>,
}

impl StoredEvent {
    /// The data in its most readable form.
    pub(crate) fn readable(&self) -> &Bytes {
        self.json.as_ref().unwrap_or(&self.event.data)
    }
}
