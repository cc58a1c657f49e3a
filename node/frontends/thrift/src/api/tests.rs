//! Tests of the Thrift API against a single-node cluster.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_api::{Problem, over};
use weft_auth::Authenticator;
use weft_broker::forward::testing::{TestNode, node};
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Epoch, InstanceId, NodeId, ShardId};
use weft_cluster_registry::operate::Leader;
use weft_control::handlers::HandlerDispatcher;
use weft_control::metadata::MetadataStore;
use weft_control::metadata::cluster::{self, ClusterAdmin};
use weft_control::metadata::handlers::HandlerAdmin;
use weft_control::metadata::schedules::ScheduleAdmin;
use weft_control::metadata::services::{self, ServiceAdmin};
use weft_control::metadata::topics::TopicAdmin;
use weft_host::BoxFuture;
use weft_host::testing::MemoryDisk;
use weft_mesh::testing::{MemoryNet, MeshTestNode, authority};
use weft_mesh::{CallsConfig, ThriftPool};
use weft_proto::internal::v1::{InstanceRecord, PutInstance};
use weft_proto::v1::{self, Error, ErrorCode, Event, GroupSettings, Receipt, Retry};
use weft_thrift::{
    CallResult, Delivery, Form, Instance, ObserveRequest, Observed, PollRequest, PublishResult, TopicDescription, Value,
};
use weft_thrift_wire::{Envelope, Header, Http, Limits, MessageHeader, MessageType, Protocol, Transport, Tree};

use super::ThriftApi;
use crate::tests::{Client, call, exception};
use crate::{ThriftConfig, ThriftListener};

/// Longer than any step of these tests should take.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A stub for the instance and cluster backends.
struct StubBackend;

impl services::InstanceBackend for StubBackend {
    fn register<'a>(&'a self, _: &'a Caller, put: PutInstance) -> BoxFuture<'a, Result<InstanceRecord, Error>> {
        let instance = put.instance.unwrap_or_default();
        Box::pin(async move { Ok(InstanceRecord { id: 7, healthy: true, ..instance }) })
    }

    fn renew<'a>(&'a self, _: &'a Caller, _: InstanceId, _: u64) -> BoxFuture<'a, Result<u32, Error>> {
        Box::pin(async { Err(weft_api::error(ErrorCode::NotFound, "it has run out")) })
    }

    fn release<'a>(
        &'a self,
        caller: &'a Caller,
        id: InstanceId,
        _: services::Holder,
    ) -> BoxFuture<'a, Result<(), Error>> {
        self.deregister(caller, id)
    }

    fn deregister<'a>(&'a self, _: &'a Caller, _: InstanceId) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async { Ok(()) })
    }
}

impl cluster::ClusterBackend for StubBackend {
    fn now(&self) -> weft_cluster_base::ids::Millis {
        Default::default()
    }

    fn loads(&self) -> cluster::ClusterLoad {
        cluster::ClusterLoad::default()
    }

    fn scrub(
        &self,
        _: NodeId,
        _: weft_proto::internal::v1::ScrubRequest,
    ) -> BoxFuture<'_, Result<v1::NodeScrub, Error>> {
        Box::pin(async { Ok(v1::NodeScrub::default()) })
    }

    fn missing_links(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }

    fn leader_of(&self, _: ShardId) -> Leader {
        Leader::Known(NodeId(1))
    }

    fn transfer<'a>(&'a self, _: &'a Caller, _: ShardId, _: NodeId) -> BoxFuture<'a, Result<Epoch, Error>> {
        Box::pin(async { Ok(Epoch(1)) })
    }

    fn explain<'a>(
        &'a self,
        _: &'a weft_cluster_registry::view::ClusterView,
        _: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, Error>> {
        Box::pin(async { Ok(v1::ListDecisionsResponse::default()) })
    }
}

/// A stub for the JSON API. `Lost` and `Large` fail, and other methods echo the URI and body.
async fn json_stub(_: axum::Extension<Caller>, uri: Uri, body: String) -> Response {
    match uri.path() {
        "/v1/call/shop.Cart/Lost" => {
            let theirs = r#"{"type": "urn:grpc:status:NOT_FOUND", "code": "NOT_FOUND", "detail": "no such cart"}"#;
            (StatusCode::NOT_FOUND, theirs).into_response()
        }
        "/v1/call/shop.Cart/Large" => Problem::from(too_large()).into_response(),
        _ => format!("{uri} {body}").into_response(),
    }
}

fn too_large() -> Error {
    over(ErrorCode::TooLarge, "api.message_bytes_max", 7, "it is too large")
}

struct TestCluster {
    node: TestNode,
    frontend: ThriftListener,
    stop: CancellationToken,
}

impl TestCluster {
    async fn start() -> TestCluster {
        let node = node(&MemoryDisk::default()).await;
        let stop = CancellationToken::new();
        let forward = node.forward.clone();
        let registry = node.registry.clone();
        let host = node.host.clone();
        let events = EventsConfig::default();
        let interval_min = events.schedule_interval_min;
        let sessions = SessionManager::new(
            forward.clone(),
            registry.clone(),
            events,
            host.clone(),
            ReplyInboxes::default(),
            stop.clone(),
            weft_auth::AuditLog::default(),
        );
        let handlers = HandlerDispatcher::new(node.shards_and_links().1, registry.view());
        let store = MetadataStore::new(Arc::new(registry.clone()), registry.view());
        let topics = TopicAdmin::new(store.clone(), Arc::new(forward.clone()));
        let api = ThriftApi {
            durable: None,
            topics: topics.clone(),
            services: ServiceAdmin::new(store.clone(), Arc::new(StubBackend)),
            schedules: ScheduleAdmin::new(store.clone(), forward, sessions.clone(), host.clone(), interval_min),
            bindings: HandlerAdmin::new(store.clone(), handlers, host),
            cluster: ClusterAdmin::new(store, Arc::new(StubBackend), topics),
            sessions,
            json: axum::Router::new().fallback(json_stub),
            tasks: node.tasks.clone(),
        };
        let mesh = MeshTestNode::<ThriftPool>::start(&authority(), MemoryNet::new(), 1, CallsConfig::default()).await;
        let config = ThriftConfig::default();
        let tasks = node.tasks.clone();
        TestCluster {
            frontend: ThriftListener::new(
                "n1",
                mesh.calls.clone(),
                (Some(api), Authenticator::off()),
                config,
                None,
                tasks,
            ),
            node,
            stop,
        }
    }

    fn connect(&self) -> ApiClient {
        ApiClient { client: Client::connect_to(&self.frontend, Transport::Framed, "Weft", self.stop.clone()) }
    }
}

/// An API client that uses the framed transport and the binary protocol.
struct ApiClient {
    client: Client,
}

/// Builds an argument struct with field IDs from 1, omitting `None`s.
fn arguments(values: Vec<Option<Tree>>) -> Tree {
    Tree::Struct((1..).zip(values).filter_map(|(id, value)| Some((id, value?))).collect())
}

fn text(text: &str) -> Option<Tree> {
    text.to_owned().write(Form::Plain)
}

/// Decodes a call's return value or declared exception.
fn result<T: Value>(body: &[u8], protocol: Protocol) -> Result<T, Error> {
    let form = Form::of(protocol);
    let Ok(Tree::Struct(mut fields)) = Form::read(protocol, body, Limits::default()) else { panic!("no struct") };
    match fields.pop() {
        Some((1, thrown)) => Err(Error::read(thrown, form).expect("a WeftError")),
        Some((_, value)) => Ok(T::read(value, form).expect("the declared type")),
        None => Ok(T::absent().expect("void")),
    }
}

impl ApiClient {
    async fn call<T: Value>(&mut self, method: &str, values: Vec<Option<Tree>>) -> Result<T, Error> {
        let body = arguments(values).write(Protocol::Binary);
        self.client.send(&Envelope::Framed.wrap(call(Protocol::Binary, method, 1, &body))).await;
        let response = timeout(TIMEOUT, self.client.next()).await.expect("in time").expect("a response");
        let (head, body) = MessageHeader::split(&response.payload).expect("a message");
        assert_eq!((head.kind, head.name), (MessageType::Reply, method));
        result(&body, Protocol::Binary)
    }

    async fn publish(&mut self, topic: &str, event: Event) -> Result<Receipt, Error> {
        self.call("publish", vec![text(topic), event.write(Form::Plain)]).await
    }

    async fn poll(&mut self, group: &str, events_max: u32) -> Result<Vec<Delivery>, Error> {
        let topic = "t".to_owned();
        let group = group.to_owned();
        let poll = PollRequest { topic, group, events_max, wait_ms: 20_000, ..PollRequest::default() };
        self.call("poll", vec![poll.write(Form::Plain)]).await
    }

    async fn ack(&mut self, tokens: &[&Delivery]) -> Result<(), Error> {
        let tokens: Vec<String> = tokens.iter().map(|delivery| delivery.token.clone()).collect();
        self.call("ack", vec![tokens.write(Form::Plain)]).await
    }
}

fn event(data: &str) -> Event {
    Event { key: "k".into(), data: data.to_owned().into(), ..Event::default() }
}

fn data(delivery: &Delivery) -> &[u8] {
    &delivery.event.as_ref().expect("an event").data
}

#[tokio::test]
async fn serves_every_protocol_and_transport() {
    let fixture = TestCluster::start().await;
    fixture.node.topic(1).await;
    for (round, protocol) in [Protocol::Binary, Protocol::Compact, Protocol::Json].into_iter().enumerate() {
        let body = arguments(vec![text("t"), event("ä").write(Form::of(protocol))]).write(protocol);
        let named = call(protocol, "Weft:publish", 7, &body);
        let bare = call(protocol, "publish", 7, &body);
        let info = vec![("service".into(), "Weft".into())];
        let id = if protocol == Protocol::Compact { 2 } else { 0 };
        let mut cases = vec![
            (Transport::Unframed, "Cart", named.clone()),
            (Transport::Framed, "Cart", Envelope::Framed.wrap(named)),
            (Transport::Framed, "Weft", Envelope::Framed.wrap(bare.clone())),
            (Transport::Http, "Cart", Http::request("h", "/Weft", &bare)),
        ];
        if protocol != Protocol::Json {
            let header = Header { protocol: id, info, ..Header::default() };
            cases.push((Transport::Header, "Cart", Envelope::Header(header).wrap(bare)));
        }
        for (index, (transport, port, bytes)) in cases.into_iter().enumerate() {
            let mut client = Client::connect_to(&fixture.frontend, transport, port, CancellationToken::new());
            client.send(&bytes).await;
            let response = client.next().await.expect("a response");
            let (head, body) = MessageHeader::split(&response.payload).expect("a message");
            assert_eq!((head.kind, head.name, head.seqid), (MessageType::Reply, "publish", 7));
            let receipt: Receipt = result(&body, protocol).expect("published");
            assert_eq!(receipt.offset, Some((round * 5 + index) as u64), "{protocol:?} {transport:?}");
        }
    }
    let mut client = fixture.connect();
    let polled = client.poll("g", 100).await.expect("events");
    assert!(polled.iter().all(|delivery| data(delivery) == "ä".as_bytes()), "{polled:?}");
    client.client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "get", 1, b"\0"))).await;
    let unknown = exception(&client.client.next().await.expect("a response"));
    assert!(unknown.starts_with("UNKNOWN_SERVICE: Weft's own API") && unknown.contains("TMultiplexed"), "{unknown}");
    client.client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "poll", 1, b"\x0c\0\x01\x0b"))).await;
    let garbage = exception(&client.client.next().await.expect("a response"));
    assert!(garbage.starts_with("INVALID_ARGUMENT: "), "{garbage}");
    client.call::<()>("ping", vec![]).await.expect("the connection is still open");
    fixture.node.stop().await;
}

#[tokio::test]
async fn unacked_events_are_redelivered_after_disconnect() {
    let fixture = TestCluster::start().await;
    let topic = fixture.node.topic(1).await;
    let mut first = fixture.connect();
    let mut second = fixture.connect();
    for number in 0..3 {
        first.publish("default/t", event(&number.to_string())).await.expect("published");
    }
    let taken = first.poll("g", 1).await.expect("an event");
    assert_eq!((taken.len(), data(&taken[0]), taken[0].attempt), (1, &b"0"[..], 1));
    first.ack(&[&taken[0]]).await.expect("acked");
    let taken = first.poll("g", 1).await.expect("the next of its key");
    assert_eq!(data(&taken[0]), b"1");
    drop(first);
    // The event is redelivered long before its ack deadline, because its consumer has disconnected.
    let again = second.poll("g", 1).await.expect("the same");
    assert_eq!((data(&again[0]), again[0].attempt), (&b"1"[..], 2));
    let reason = text("not now");
    second
        .call::<()>(
            "nack",
            vec![
                again.iter().map(|it| it.token.clone()).collect::<Vec<_>>().write(Form::Plain),
                1u32.write(Form::Plain),
                reason,
            ],
        )
        .await
        .expect("nacked");
    let third = second.poll("g", 1).await.expect("once more");
    assert_eq!((data(&third[0]), third[0].attempt), (&b"1"[..], 3));
    second.ack(&[&third[0]]).await.expect("acked");

    // At shutdown, a pending poll returns, and then the connection closes.
    let mut last = fixture.connect();
    let topic_name = "t".to_owned();
    let group = "late".to_owned();
    let start = v1::StartAt::Now.into();
    let poll = PollRequest { topic: topic_name, group, start, wait_ms: 600_000, ..PollRequest::default() };
    let polling = last.call::<Vec<Delivery>>("poll", vec![poll.write(Form::Plain)]);
    let (polled, ()) = tokio::join!(polling, async {
        let joined = async {
            while fixture.node.registry.view().borrow().registry.groups_of(topic).count() < 2 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(TIMEOUT, joined).await.expect("it has joined");
        fixture.stop.cancel();
    });
    assert_eq!(polled, Ok(Vec::new()));
    assert!(timeout(TIMEOUT, last.client.next()).await.expect("it ends").is_none());
    fixture.node.stop().await;
}

#[tokio::test]
async fn a_client_settles_its_events_after_reconnecting() {
    let fixture = TestCluster::start().await;
    fixture.node.topic(1).await;
    let mut first = fixture.connect();
    for data in ["running", "next"] {
        first.publish("t", event(data)).await.expect("published");
    }
    let taken = first.poll("g", 1).await.expect("an event");
    let mut second = fixture.connect();
    let stolen = second.ack(&[&taken[0]]).await.map_err(|error| error.code());
    assert_eq!(stolen, Err(ErrorCode::FailedPrecondition), "its own connection is still open");

    drop(first);
    let tokens = vec![taken[0].token.clone()];
    let claimed =
        async { while second.call::<()>("extend", vec![tokens.clone().write(Form::Plain)]).await.is_err() {} };
    timeout(TIMEOUT, claimed).await.expect("the node has noticed the closed connection");
    second.ack(&[&taken[0]]).await.expect("acked");
    let next = second.poll("g", 1).await.expect("the next of its key");
    assert_eq!((data(&next[0]), next[0].attempt), (&b"next"[..], 1));
    fixture.node.stop().await;
}

/// Each shard sends a consumer at least one event, however few it requested, so events queue on the node.
#[tokio::test]
async fn queued_events_do_not_expire_before_they_are_polled() {
    let fixture = TestCluster::start().await;
    fixture.node.topic(8).await;
    let mut client = fixture.connect();
    let settings = GroupSettings { ack_deadline_ms: Some(4_000), max_deliveries: Some(1), ..GroupSettings::default() };
    let group = v1::Group { topic: "t".into(), name: "g".into(), settings: Some(settings), ..v1::Group::default() };
    client.call::<v1::Group>("createGroup", vec![group.write(Form::Plain)]).await.expect("created");
    for number in 0..5 {
        let event = Event { key: number.to_string().into(), ..event(&number.to_string()) };
        client.publish("t", event).await.expect("published");
    }
    let mut handled = Vec::new();
    while handled.len() < 5 {
        let taken = client.poll("g", 1).await.expect("an event");
        tokio::time::sleep(Duration::from_secs(1)).await;
        client.ack(&[&taken[0]]).await.expect("acked within its deadline");
        handled.push(data(&taken[0]).to_vec());
    }
    handled.sort();
    assert_eq!(handled, [b"0", b"1", b"2", b"3", b"4"], "no event was dead-lettered or duplicated");

    client.publish("t", event("late")).await.expect("published");
    let late = client.poll("g", 1).await.expect("an event");
    tokio::time::sleep(Duration::from_millis(4_200)).await;
    let tokens = vec![late[0].token.clone()];
    let extended = client.call::<()>("extend", vec![tokens.write(Form::Plain)]).await;
    assert_eq!(extended.map_err(|error| error.code()), Err(ErrorCode::FailedPrecondition));
    fixture.node.stop().await;
}

/// All events are in one partition, whose leader holds only part of the credit.
#[tokio::test]
async fn smaller_polls_still_receive_all_events() {
    let fixture = TestCluster::start().await;
    fixture.node.topic(8).await;
    let mut client = fixture.connect();
    for number in 0..20 {
        client.publish("t", event(&number.to_string())).await.expect("published");
    }
    let mut handled = Vec::new();
    while handled.len() < 20 {
        let taken = client.poll("g", if handled.is_empty() { 16 } else { 1 }).await.expect("events");
        assert!(!taken.is_empty(), "{} of 20 events came", handled.len());
        client.ack(&taken.iter().collect::<Vec<_>>()).await.expect("acked");
        handled.extend(taken.iter().map(|delivery| delivery.offset));
    }
    assert_eq!(handled, (0..20).collect::<Vec<_>>());
    fixture.node.stop().await;
}

#[tokio::test]
async fn observer_resumes_on_any_connection() {
    let fixture = TestCluster::start().await;
    let mut client = fixture.connect();
    let topic = v1::Topic { name: "shop/seen".into(), partitions: 2, ..v1::Topic::default() };
    let created: v1::Topic = client.call("createTopic", vec![topic.write(Form::Plain)]).await.expect("created");
    assert_eq!((created.name.as_str(), created.partitions), ("shop/seen", 2));
    let observe = |offsets, events_max| {
        let observe =
            ObserveRequest { topic: "shop/seen".into(), offsets, events_max, wait_ms: 20_000, ..Default::default() };
        vec![observe.write(Form::Plain)]
    };
    let begin = ObserveRequest { topic: "shop/seen".into(), wait_ms: 1, ..ObserveRequest::default() };
    let mut observed: Observed = client.call("observe", vec![begin.write(Form::Plain)]).await.expect("observed");
    assert_eq!((observed.events.len(), observed.offsets.len()), (0, 2), "no events, but a position for each partition");
    let events: Vec<Event> = (0..10).map(|number: u32| Event { key: number.to_string().into(), ..event("") }).collect();
    let publish = v1::PublishRequest { topic: "shop/seen".into(), events, ..v1::PublishRequest::default() };
    let published: Vec<PublishResult> =
        client.call("publishMany", vec![publish.write(Form::Plain)]).await.expect("published");
    assert!(published.iter().all(|result| result.receipt.is_some()), "{published:?}");
    let mut positions = std::collections::BTreeSet::new();
    while positions.len() < 10 {
        // Switch connections between some of the calls.
        if positions.len() % 2 == 0 {
            client = fixture.connect();
        }
        observed = client.call("observe", observe(observed.offsets, 3)).await.expect("observed");
        assert!((1..=3).contains(&observed.events.len()));
        for delivery in &observed.events {
            assert!(positions.insert((delivery.partition, delivery.offset)), "twice: {delivery:?}");
        }
    }
    fixture.node.stop().await;
}

#[tokio::test]
async fn failures_are_the_declared_exception() {
    let fixture = TestCluster::start().await;
    fixture.node.topic(1).await;
    let mut client = fixture.connect();
    let code = |failed: Result<(), Error>| {
        let error = failed.expect_err("it fails");
        (error.code(), error.retry(), error.message)
    };
    let unknown = client.publish("nowhere", event("")).await.map(drop);
    assert_eq!(code(unknown), (ErrorCode::UnknownTopic, Retry::Never, "there is no topic named \"nowhere\"".into()));
    let missing = client.call::<Receipt>("publish", vec![text("t")]).await.map(drop);
    assert_eq!(code(missing).2, "publish: event is missing: it is the field 2");
    let wrong = client.call::<Receipt>("publish", vec![Some(Tree::I32(7)), event("").write(Form::Plain)]).await;
    assert!(code(wrong.map(drop)).2.starts_with("publish: topic is a value of the type I32"));
    let large = Event { data: vec![0; 2 << 20].into(), ..Event::default() };
    let (large, _, message) = code(client.publish("t", large).await.map(drop));
    assert_eq!(large, ErrorCode::TooLarge, "{message}");
    let group = client.call::<v1::GroupDescription>("describeGroup", vec![text("t"), text("none")]).await;
    assert_eq!(code(group.map(drop)).0, ErrorCode::UnknownGroup);
    let foreign = Delivery { token: "default/t/g/1.0.1.0".into(), ..Delivery::default() };
    assert_eq!(code(client.ack(&[&foreign]).await).0, ErrorCode::FailedPrecondition);
    let none = Delivery { token: "?".into(), ..Delivery::default() };
    assert_eq!(code(client.ack(&[&none]).await).0, ErrorCode::InvalidArgument);
    assert_eq!(code(client.poll("", 1).await.map(drop)).0, ErrorCode::InvalidArgument);
    assert_eq!(code(client.poll("g", 10_001).await.map(drop)).0, ErrorCode::InvalidArgument);
    let own = Instance { service_name: "thrift:Weft".into(), address: "h:1".into(), ..Instance::default() };
    let own = client.call::<v1::RegisterInstanceResponse>("registerInstance", vec![own.write(Form::Plain)]).await;
    assert!(code(own.map(drop)).2.contains("Weft's own API"));
    let expired = client.call::<u32>("renewInstance", vec![7u64.write(Form::Plain)]).await;
    assert_eq!(code(expired.map(drop)).0, ErrorCode::NotFound);

    // The connection has survived all these errors.
    let cart = Instance { service_name: "thrift:Cart".into(), address: "h:1".into(), ..Instance::default() };
    let cart = client.call::<v1::RegisterInstanceResponse>("registerInstance", vec![cart.write(Form::Plain)]).await;
    assert_eq!(cart.map(|it| (it.instance, it.healthy)), Ok((7, true)));
    let settings = GroupSettings { max_deliveries: Some(3), ..GroupSettings::default() };
    let group = v1::Group { topic: "t".into(), name: "g".into(), settings: Some(settings), ..v1::Group::default() };
    let group: v1::Group = client.call("createGroup", vec![group.write(Form::Plain)]).await.expect("created");
    assert_eq!(group.settings.and_then(|settings| settings.max_deliveries), Some(3));
    let handler: weft_thrift::Handler =
        client.call("bindHandler", vec![text("t"), text("g"), text("thrift:Billing/handle")]).await.expect("bound");
    assert_eq!((handler.topic.as_str(), handler.handler.as_str()), ("t", "thrift:Billing/handle"));
    let described: TopicDescription = client.call("describeTopic", vec![text("t")]).await.expect("described");
    assert_eq!((described.groups, described.partitions.len()), (vec!["g".to_owned()], 1));
    let status: v1::ClusterStatus = client.call("getStatus", vec![]).await.expect("a status");
    assert_eq!((status.node.as_str(), status.topics), ("n1", 1));
    fixture.node.stop().await;
}

#[tokio::test]
async fn grpc_services_are_called_by_name() {
    let fixture = TestCluster::start().await;
    let mut user = fixture.connect();
    let mut call = async |method: &str, timeout_ms: u32| -> Result<CallResult, Error> {
        user.call("callMethod", vec![text(method), text("{}"), timeout_ms.write(Form::Plain)]).await
    };
    for (method, timeout_ms, expected) in [
        ("shop.Cart/Get", 0, "/v1/call/shop.Cart/Get?namespace=default {}"),
        ("eu/shop.Cart/Get", 250, "/v1/call/shop.Cart/Get?namespace=eu&timeout=250ms {}"),
    ] {
        let result = call(method, timeout_ms).await.expect("a response");
        assert_eq!((&*result.status, &*result.json), ("OK", expected));
    }
    let lost = call("shop.Cart/Lost", 0).await.expect("the service's own status");
    assert_eq!((&*lost.status, &*lost.detail), ("NOT_FOUND", "no such cart"));
    assert_eq!(call("shop.Cart/Large", 0).await.err(), Some(too_large()));
    for wrong in ["Get", "thrift:Cart/get", "shop.Cart/Get?namespace=other", "a/b/c/Get"] {
        assert_eq!(call(wrong, 0).await.err().map(|it| it.code()), Some(ErrorCode::InvalidArgument), "{wrong}");
    }
    fixture.node.stop().await;
}
