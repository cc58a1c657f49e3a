//! What the console shows, and what it changes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;
use weft_proto::v1::{self, Error, Event};

/// What is asked for, later.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The body of what the JSON API answers.
pub type Reply = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

/// A cluster, as one node knows it and one person may see it. An empty namespace is `default`.
pub trait Backend: Send + Sync + 'static {
    /// Who that person is.
    fn visitor(&self) -> Visitor;
    /// The same cluster for whoever has this token and is at this address.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`: it is none, or over.
    fn enter(&self, token: &str, from: SocketAddr) -> Result<Arc<dyn Backend>, Error>;
    /// Whether that person may look at anything now.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    fn admits(&self) -> Result<(), Error>;

    /// Runs work beside what other nodes wait for.
    fn spawn(&self, work: BoxFuture<'static, ()>);
    /// The wall clock, in milliseconds since 1970.
    fn now_ms(&self) -> i64;
    /// How the cluster is.
    fn status(&self) -> Result<v1::ClusterStatus, Error>;
    /// Its nodes, by id.
    fn members(&self) -> Vec<v1::Member>;
    /// What is free on their disks, by id; those that do not answer are left out.
    fn free_bytes(&self) -> BoxFuture<'_, BTreeMap<u64, u64>>;
    /// Why something is as it is: `about` as in `ListDecisionsRequest`.
    fn decisions<'a>(&'a self, namespace: &'a str, about: &'a str) -> Answer<'a, v1::ListDecisionsResponse>;
    /// The node's metrics as OpenMetrics text.
    fn metrics(&self) -> String;

    /// The topics of a namespace, by name.
    fn topics<'a>(&'a self, namespace: &'a str) -> Answer<'a, Vec<v1::Topic>>;
    /// What these topics hold, by their ids; those whose owners do not answer are left out.
    fn totals<'a>(&'a self, topics: &'a [v1::Topic]) -> BoxFuture<'a, BTreeMap<u32, Totals>>;
    /// One topic with its partitions, groups and observers.
    fn topic<'a>(&'a self, namespace: &'a str, topic: &'a str) -> Answer<'a, v1::TopicDescription>;
    /// Stored events, by partition and offset.
    fn browse<'a>(&'a self, browse: Browse<'a>) -> Answer<'a, Vec<Stored>>;
    /// An event of a topic as a consumer gets it that accepts this media type.
    fn convert(&self, namespace: &str, topic: &str, event: Event, accept: &str) -> Event;
    /// Publishes one event.
    fn publish<'a>(&'a self, namespace: &'a str, topic: &'a str, event: Event) -> Answer<'a, v1::Receipt>;

    /// The groups of a namespace, by topic and name.
    fn groups<'a>(&'a self, namespace: &'a str) -> Answer<'a, Vec<v1::Group>>;
    /// How far a group is.
    fn group<'a>(&'a self, namespace: &'a str, topic: &'a str, group: &'a str) -> Answer<'a, v1::GroupDescription>;
    /// How events flow through the groups of a topic, or through one.
    fn flow(&self, which: v1::DescribeFlowRequest) -> Answer<'_, Vec<v1::GroupFlow>>;
    /// Changes a group's settings.
    fn configure_group(&self, change: v1::ConfigureGroupRequest) -> Answer<'_, ()>;
    /// Skips events of a group, or gives them out again; how many that has changed.
    fn settle(&self, settle: v1::SettleEventsRequest) -> Answer<'_, u64>;

    /// The services of a namespace, by name.
    fn services<'a>(&'a self, namespace: &'a str) -> Answer<'a, Vec<v1::Service>>;
    /// One service with its instances.
    fn service<'a>(&'a self, namespace: &'a str, service: &'a str) -> Answer<'a, v1::ServiceDescription>;

    /// The methods of a gRPC service, as its instances tell of them.
    fn methods<'a>(&'a self, namespace: &'a str, grpc_service: &'a str) -> Answer<'a, Vec<Method>>;
    /// Answers `POST /v1/call/{service}/{method}` as the JSON API does.
    fn call(&self, request: Request<Full<Bytes>>) -> BoxFuture<'_, Response<Reply>>;
    /// Who has called the services of a namespace through this node, by service and caller.
    fn callers(&self, namespace: &str) -> Vec<Calls>;

    /// The schedules of a namespace, by name.
    fn schedules<'a>(&'a self, namespace: &'a str) -> Answer<'a, Vec<v1::Schedule>>;
    /// How far a schedule is.
    fn schedule(&self, which: v1::ScheduleRequest) -> Answer<'_, v1::ScheduleDescription>;
    /// Stops a schedule, or has it go on.
    fn pause_schedule(&self, pause: v1::PauseScheduleRequest) -> Answer<'_, ()>;
    /// Publishes a schedule's event now.
    fn fire_schedule(&self, which: v1::ScheduleRequest) -> Answer<'_, v1::Receipt>;

    /// The services that events of groups are pushed to.
    fn handlers<'a>(&'a self, namespace: &'a str) -> Answer<'a, Vec<v1::Handler>>;
}

/// Who looks at a console.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Visitor {
    /// Whoever: nobody is asked who they are.
    #[default]
    Anybody,
    /// Somebody who has not signed in.
    Unknown,
    /// Whoever has signed in by this name.
    Known(Arc<str>),
}

/// What a topic holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Events ever stored.
    pub stored: u64,
    /// Events that are there still.
    pub events: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// A method of a gRPC service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Method {
    /// As its service calls it: "Get".
    pub name: String,
    /// The full name of the message that it takes.
    pub input: String,
    /// The full name of the message that it answers with.
    pub output: String,
    /// It takes any number of messages.
    pub takes_stream: bool,
    /// It answers with any number of messages.
    pub answers_stream: bool,
    /// A message that it takes, with its fields, as JSON on one line.
    pub example: String,
}

/// Calls that a client has made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    /// What the client calls itself.
    pub caller: String,
    /// Whom it has called.
    pub service: String,
    /// How often, since the node started.
    pub made: u64,
}

/// Which events are looked at.
#[derive(Clone, Debug)]
pub struct Browse<'a> {
    /// Empty: `default`.
    pub namespace: &'a str,
    /// The topic's name.
    pub topic: &'a str,
    /// Where its partitions begin.
    pub from: From,
    /// So many events of each partition are wanted. There may be fewer: what is read for one look has a limit.
    pub each: usize,
}

/// Where looking at partitions begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum From {
    /// All of them, so many events before the end.
    Last(u64),
    /// All of them, at what was stored at this time, in milliseconds since 1970, or later.
    Time(i64),
    /// These alone, at these offsets. `OFFSET_TRIMMED` if one is not held any more.
    Offsets(BTreeMap<u32, u64>),
}

/// An event and where it is.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stored {
    /// Of its topic.
    pub partition: u32,
    /// In its partition.
    pub offset: u64,
    /// When it was stored, in milliseconds since 1970.
    pub stored_ms: i64,
    /// What was published.
    pub event: Event,
    /// Its data as JSON, where it is in a binary format that can be read.
    pub json: Option<Bytes>,
}

impl Stored {
    /// The data as a person reads it best.
    pub(crate) fn readable(&self) -> &Bytes {
        self.json.as_ref().unwrap_or(&self.event.data)
    }
}
