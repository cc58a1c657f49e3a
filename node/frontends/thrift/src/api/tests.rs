//! Clients of the API, in front of a node of one.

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
use weft_mesh::testing::{MemoryNet, MeshTestNode as Carrier, authority};
use weft_mesh::{CallsConfig, ThriftPool};
use weft_proto::internal::v1::{InstanceRecord, PutInstance};
use weft_proto::v1::{self, Error, ErrorCode, Event, GroupSettings, Receipt, Retry};
use weft_thrift::{
    CallResult, Delivery, Form, Instance, ObserveRequest, Observed, PollRequest, PublishResult, TopicDescription, Value,
};
use weft_thrift_wire::{Envelope, Head, Header, Http, Limits, MessageType, Protocol, Transport, Tree};

use super::ThriftApi;
use crate::tests::{Client, call, exception};
use crate::{ThriftConfig, ThriftListener};

/// More than anything here takes.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What is beside the node in these tests: instances, and the other replicas.
struct Nobody;

impl services::InstanceBackend for Nobody {
    fn register<'a>(&'a self, _: &'a Caller, put: PutInstance) -> BoxFuture<'a, Result<InstanceRecord, Error>> {
        let instance = put.instance.unwrap_or_default();
        Box::pin(async move { Ok(InstanceRecord { id: 7, healthy: true, ..instance }) })
    }

    fn renew<'a>(&'a self, _: &'a Caller, _: InstanceId) -> BoxFuture<'a, Result<u32, Error>> {
        Box::pin(async { Err(weft_api::error(ErrorCode::NotFound, "it has run out")) })
    }

    fn deregister<'a>(&'a self, _: &'a Caller, _: InstanceId) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async { Ok(()) })
    }
}

impl cluster::ClusterBackend for Nobody {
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
        _: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, Error>> {
        Box::pin(async { Ok(v1::ListDecisionsResponse::default()) })
    }
}

/// Answers calls with JSON as their method says, and others with what was asked.
async fn called(_: axum::Extension<Caller>, uri: Uri, body: String) -> Response {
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

struct World {
    node: TestNode,
    frontend: ThriftListener,
    stop: CancellationToken,
}

impl World {
    async fn start() -> World {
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
        let handlers = HandlerDispatcher::new(node.rooms().1, registry.view());
        let store = MetadataStore::new(Arc::new(registry.clone()), registry.view());
        let topics = TopicAdmin::new(store.clone(), Arc::new(forward.clone()));
        let api = ThriftApi {
            topics: topics.clone(),
            services: ServiceAdmin::new(store.clone(), Arc::new(Nobody)),
            schedules: ScheduleAdmin::new(store.clone(), forward, sessions.clone(), host, interval_min),
            bindings: HandlerAdmin::new(store.clone(), handlers),
            cluster: ClusterAdmin::new(store, Arc::new(Nobody), topics),
            sessions,
            json: axum::Router::new().fallback(called),
            tasks: node.tasks.clone(),
        };
        let carrier = Carrier::<ThriftPool>::start(&authority(), MemoryNet::new(), 1, CallsConfig::default()).await;
        let config = ThriftConfig::default();
        let tasks = node.tasks.clone();
        World {
            frontend: ThriftListener::new(
                "n1",
                carrier.calls.clone(),
                (Some(api), Authenticator::off()),
                config,
                None,
                tasks,
            ),
            node,
            stop,
        }
    }

    fn connect(&self) -> User {
        User { client: Client::connect_to(&self.frontend, Transport::Framed, "Weft", self.stop.clone()) }
    }
}

/// A client that speaks framed binary.
struct User {
    client: Client,
}

/// The fields of a call's arguments.
fn arguments(values: Vec<Option<Tree>>) -> Tree {
    Tree::Struct((1..).zip(values).filter_map(|(id, value)| Some((id, value?))).collect())
}

fn text(text: &str) -> Option<Tree> {
    text.to_owned().write(Form::Plain)
}

/// What a call has returned or thrown.
fn result<T: Value>(body: &[u8], protocol: Protocol) -> Result<T, Error> {
    let form = Form::of(protocol);
    let Ok(Tree::Struct(mut fields)) = Form::read(protocol, body, Limits::default()) else { panic!("no struct") };
    match fields.pop() {
        Some((1, thrown)) => Err(Error::read(thrown, form).expect("a WeftError")),
        Some((_, value)) => Ok(T::read(value, form).expect("the declared type")),
        None => Ok(T::absent().expect("void")),
    }
}

impl User {
    async fn call<T: Value>(&mut self, method: &str, values: Vec<Option<Tree>>) -> Result<T, Error> {
        let body = arguments(values).write(Protocol::Binary);
        self.client.send(&Envelope::Framed.wrap(call(Protocol::Binary, method, 1, &body))).await;
        let answer = timeout(TIMEOUT, self.client.next()).await.expect("in time").expect("an answer");
        let (head, body) = Head::split(&answer.payload).expect("a message");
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
async fn every_way_to_speak_reaches_the_api() {
    let world = World::start().await;
    world.node.topic(1).await;
    for (round, protocol) in [Protocol::Binary, Protocol::Compact, Protocol::Json].into_iter().enumerate() {
        let body = arguments(vec![text("t"), event("ä").write(Form::of(protocol))]).write(protocol);
        let named = call(protocol, "Weft:publish", 7, &body);
        let bare = call(protocol, "publish", 7, &body);
        let info = vec![("service".into(), "Weft".into())];
        let id = if protocol == Protocol::Compact { 2 } else { 0 };
        let mut ways = vec![
            (Transport::Unframed, "Cart", named.clone()),
            (Transport::Framed, "Cart", Envelope::Framed.wrap(named)),
            (Transport::Framed, "Weft", Envelope::Framed.wrap(bare.clone())),
            (Transport::Http, "Cart", Http::request("h", "/Weft", &bare)),
        ];
        if protocol != Protocol::Json {
            let header = Header { protocol: id, info, ..Header::default() };
            ways.push((Transport::Header, "Cart", Envelope::Header(header).wrap(bare)));
        }
        for (way, (transport, port, bytes)) in ways.into_iter().enumerate() {
            let mut client = Client::connect_to(&world.frontend, transport, port, CancellationToken::new());
            client.send(&bytes).await;
            let answer = client.next().await.expect("an answer");
            let (head, body) = Head::split(&answer.payload).expect("a message");
            assert_eq!((head.kind, head.name, head.seqid), (MessageType::Reply, "publish", 7));
            let receipt: Receipt = result(&body, protocol).expect("published");
            assert_eq!(receipt.offset, Some((round * 5 + way) as u64), "{protocol:?} {transport:?}");
        }
    }
    let mut client = world.connect();
    let polled = client.poll("g", 100).await.expect("events");
    assert!(polled.iter().all(|delivery| data(delivery) == "ä".as_bytes()), "{polled:?}");
    client.client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "get", 1, b"\0"))).await;
    let unknown = exception(&client.client.next().await.expect("an answer"));
    assert!(unknown.starts_with("UNKNOWN_SERVICE: Weft's own API") && unknown.contains("TMultiplexed"), "{unknown}");
    client.client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "poll", 1, b"\x0c\0\x01\x0b"))).await;
    let garbage = exception(&client.client.next().await.expect("an answer"));
    assert!(garbage.starts_with("INVALID_ARGUMENT: "), "{garbage}");
    client.call::<()>("ping", vec![]).await.expect("it lives");
    world.node.stop().await;
}

#[tokio::test]
async fn what_a_client_has_not_acked_goes_to_others_when_it_ends() {
    let world = World::start().await;
    let topic = world.node.topic(1).await;
    let mut first = world.connect();
    let mut second = world.connect();
    for number in 0..3 {
        first.publish("default/t", event(&number.to_string())).await.expect("published");
    }
    let taken = first.poll("g", 1).await.expect("an event");
    assert_eq!((taken.len(), data(&taken[0]), taken[0].attempt), (1, &b"0"[..], 1));
    first.ack(&[&taken[0]]).await.expect("acked");
    let taken = first.poll("g", 1).await.expect("the next of its key");
    assert_eq!(data(&taken[0]), b"1");
    drop(first);
    // Long before the ack deadline: its consumer has gone.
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

    // A node that stops answers what waits, and ends the connection behind it.
    let mut last = world.connect();
    let topic_name = "t".to_owned();
    let group = "late".to_owned();
    let start = v1::StartAt::Now.into();
    let poll = PollRequest { topic: topic_name, group, start, wait_ms: 600_000, ..PollRequest::default() };
    let polling = last.call::<Vec<Delivery>>("poll", vec![poll.write(Form::Plain)]);
    let (polled, ()) = tokio::join!(polling, async {
        let joined = async {
            while world.node.registry.view().borrow().registry.groups_of(topic).count() < 2 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(TIMEOUT, joined).await.expect("it has joined");
        world.stop.cancel();
    });
    assert_eq!(polled, Ok(Vec::new()));
    assert!(timeout(TIMEOUT, last.client.next()).await.expect("it ends").is_none());
    world.node.stop().await;
}

/// Each shard sends a consumer one event at least, whatever it has asked for.
#[tokio::test]
async fn events_that_wait_for_a_busy_client_are_its_own_when_it_fetches_them() {
    let world = World::start().await;
    world.node.topic(8).await;
    let mut client = world.connect();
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
    assert_eq!(handled, [b"0", b"1", b"2", b"3", b"4"], "none was given up, none came twice");

    client.publish("t", event("late")).await.expect("published");
    let late = client.poll("g", 1).await.expect("an event");
    tokio::time::sleep(Duration::from_millis(4_200)).await;
    let tokens = vec![late[0].token.clone()];
    let extended = client.call::<()>("extend", vec![tokens.write(Form::Plain)]).await;
    assert_eq!(extended.map_err(|error| error.code()), Err(ErrorCode::FailedPrecondition));
    world.node.stop().await;
}

/// All events are one partition's, whose owner has a part of the credit.
#[tokio::test]
async fn who_polls_for_fewer_events_than_before_gets_them_all() {
    let world = World::start().await;
    world.node.topic(8).await;
    let mut client = world.connect();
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
    world.node.stop().await;
}

#[tokio::test]
async fn observers_go_on_where_they_were_on_any_connection() {
    let world = World::start().await;
    let mut client = world.connect();
    let topic = v1::Topic { name: "shop/seen".into(), partitions: 2, ..v1::Topic::default() };
    let made: v1::Topic = client.call("createTopic", vec![topic.write(Form::Plain)]).await.expect("created");
    assert_eq!((made.name.as_str(), made.partitions), ("shop/seen", 2));
    let observe = |offsets, events_max| {
        let observe =
            ObserveRequest { topic: "shop/seen".into(), offsets, events_max, wait_ms: 20_000, ..Default::default() };
        vec![observe.write(Form::Plain)]
    };
    let begin = ObserveRequest { topic: "shop/seen".into(), wait_ms: 1, ..ObserveRequest::default() };
    let mut seen: Observed = client.call("observe", vec![begin.write(Form::Plain)]).await.expect("observed");
    assert_eq!((seen.events.len(), seen.offsets.len()), (0, 2), "nothing yet, and where that is");
    let events: Vec<Event> = (0..10).map(|number: u32| Event { key: number.to_string().into(), ..event("") }).collect();
    let publish = v1::PublishRequest { topic: "shop/seen".into(), events, ..v1::PublishRequest::default() };
    let published: Vec<PublishResult> =
        client.call("publishMany", vec![publish.write(Form::Plain)]).await.expect("published");
    assert!(published.iter().all(|result| result.receipt.is_some()), "{published:?}");
    let mut places = std::collections::BTreeSet::new();
    while places.len() < 10 {
        // Every second answer is another connection's.
        if places.len() % 2 == 0 {
            client = world.connect();
        }
        seen = client.call("observe", observe(seen.offsets, 3)).await.expect("observed");
        assert!((1..=3).contains(&seen.events.len()));
        for delivery in &seen.events {
            assert!(places.insert((delivery.partition, delivery.offset)), "twice: {delivery:?}");
        }
    }
    world.node.stop().await;
}

#[tokio::test]
async fn what_fails_is_the_declared_exception() {
    let world = World::start().await;
    world.node.topic(1).await;
    let mut client = world.connect();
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

    // The connection has lived through all of it.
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
    world.node.stop().await;
}

#[tokio::test]
async fn grpc_services_are_called_by_name() {
    let world = World::start().await;
    let mut user = world.connect();
    let mut call = async |method: &str, timeout_ms: u32| -> Result<CallResult, Error> {
        user.call("callMethod", vec![text(method), text("{}"), timeout_ms.write(Form::Plain)]).await
    };
    for (method, timeout_ms, asked) in [
        ("shop.Cart/Get", 0, "/v1/call/shop.Cart/Get?namespace=default {}"),
        ("eu/shop.Cart/Get", 250, "/v1/call/shop.Cart/Get?namespace=eu&timeout=250ms {}"),
    ] {
        let answered = call(method, timeout_ms).await.expect("an answer");
        assert_eq!((&*answered.status, &*answered.json), ("OK", asked));
    }
    let lost = call("shop.Cart/Lost", 0).await.expect("the service's own status");
    assert_eq!((&*lost.status, &*lost.detail), ("NOT_FOUND", "no such cart"));
    assert_eq!(call("shop.Cart/Large", 0).await.err(), Some(too_large()));
    for wrong in ["Get", "thrift:Cart/get", "shop.Cart/Get?namespace=other", "a/b/c/Get"] {
        assert_eq!(call(wrong, 0).await.err().map(|it| it.code()), Some(ErrorCode::InvalidArgument), "{wrong}");
    }
    world.node.stop().await;
}
