//! Tests of webhooks on a node without frontends. A local server receives the events.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::Router;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, Method};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, json};
use weft_broker::forward::testing::{TestNode, node};
use weft_cluster_base::ids::{Epoch, GroupId, PartitionId, TopicId};
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{BindHandler, HandlerRecord, PushEvent, PushRequest};
use weft_proto::v1::{Event, Verdict};

use super::*;
use crate::handlers::pauses::WebhookPauses;

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The requests that the server has received.
type ReceivedRequests = Arc<Mutex<Vec<(Method, String, HeaderMap, Bytes)>>>;

struct World {
    node: TestNode,
    webhooks: WebhookClient,
    topic: TopicId,
    address: SocketAddr,
    received: ReceivedRequests,
    pauses: Arc<WebhookPauses>,
}

impl World {
    /// Starts a server that responds with `answer`, which receives the request's number, counted from 0.
    async fn start(answer: impl Fn(usize) -> Response + Clone + Send + Sync + 'static) -> World {
        let node = node(&MemoryDisk::default()).await;
        let topic = node.topic(1).await;
        node.group(topic).await;
        let mut listener = node.host.listen(ANY_PORT).await.expect("a port");
        let address = listener.local_addr();
        let received = ReceivedRequests::default();
        let recorded = received.clone();
        let serve = Router::new().fallback(move |request: Request| async move {
            let (head, body) = request.into_parts();
            let body = to_bytes(body, 1 << 20).await.expect("a body");
            let mut recorded = recorded.lock();
            recorded.push((head.method, head.uri.to_string(), head.headers, body));
            answer(recorded.len() - 1)
        });
        tokio::spawn(async move {
            while let Ok(connection) = listener.accept().await {
                let service = TowerToHyperService::new(serve.clone());
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection.io), service));
            }
        });
        let host = node.host.clone();
        let registry = node.registry.clone();
        let webhooks = WebhookClient::new(host, registry, &HandlersConfig::default(), &node.tasks);
        let world = World { node, webhooks, topic, address, received, pauses: Arc::default() };
        world.bind(false).await;
        world
    }

    /// Binds the group to the server.
    async fn bind(&self, denies_local_webhook: bool) {
        let handler = Some(self.handler(false));
        let bind = BindHandler {
            topic: self.topic.0,
            group: "g".into(),
            handler,
            denies_local_webhook,
            ..BindHandler::default()
        };
        self.node.propose(Command::BindHandler(bind)).await;
        self.node.registry.read(Duration::from_secs(30)).await.expect("the node runs");
    }

    fn handler(&self, structured: bool) -> HandlerRecord {
        let service = format!("http://{}/events?key=1", self.address);
        HandlerRecord { service, method: "Handle".into(), structured, ..HandlerRecord::default() }
    }

    async fn push(&self, handler: HandlerRecord) -> Result<HandleResponse, InvokeError> {
        self.push_data(handler, "tea").await
    }

    async fn push_data(&self, handler: HandlerRecord, data: &'static str) -> Result<HandleResponse, InvokeError> {
        let event =
            Event { id: "7".into(), data: data.into(), datacontenttype: "text/plain".into(), ..Event::default() };
        self.push_event(handler, event).await
    }

    async fn push_event(&self, handler: HandlerRecord, event: Event) -> Result<HandleResponse, InvokeError> {
        self.webhooks.handle(self.invocation(handler, event), &Trace::default(), None).await
    }

    fn invocation(&self, handler: HandlerRecord, event: Event) -> Invocation {
        let partition = PartitionId { topic: self.topic, index: 0 };
        let token = DeliveryToken { partition, group: GroupId(1), offset: 17, epoch: Epoch(3), dispatch: 1 }.encode();
        let event =
            PushEvent { offset: 17, attempt: 2, event: event.encode_to_vec().into(), token, ..PushEvent::default() };
        let request =
            PushRequest { topic: "orders".into(), namespace: "default".into(), group: "g".into(), events: vec![event] };
        let deadline = Instant::now() + Duration::from_secs(30);
        Invocation { namespace: "default".into(), handler, request, deadline, pauses: self.pauses.clone() }
    }
}

#[tokio::test]
async fn posts_events_and_returns_body_as_result() {
    let world = World::start(|_| "paid".into_response()).await;
    for structured in [false, true] {
        let response = world.push(world.handler(structured)).await.expect("an answer");
        assert_eq!(
            (response.verdict(), response.result.map(|event| event.data)),
            (Verdict::Handled, Some("paid".into()))
        );
    }
    let received = world.received.lock().clone();
    let (method, path, headers, body) = &received[0];
    assert_eq!((method.as_str(), path.as_str(), &body[..]), ("POST", "/events?key=1", &b"tea"[..]));
    for (name, value) in
        [("ce-id", "7"), ("ce-weftoffset", "17"), ("ce-weftattempt", "2"), ("content-type", "text/plain")]
    {
        assert_eq!(headers[name], value);
    }
    let (_, _, headers, body) = &received[1];
    assert_eq!(headers["content-type"], "application/cloudevents+json");
    for (_, _, headers, _) in &received {
        let token = DeliveryToken::parse(headers["weft-token"].to_str().expect("text")).expect("a token");
        assert_eq!(token.offset, 17, "the token identifies the event");
    }
    let document: Value = serde_json::from_slice(body).expect("JSON");
    assert_eq!((&document["id"], &document["weftepoch"]), (&json!("7"), &json!("3")));
    world.node.stop().await;
}

#[tokio::test]
async fn an_event_without_data_has_a_length() {
    let world = World::start(|_| StatusCode::NO_CONTENT.into_response()).await;
    world.push_data(world.handler(false), "").await.expect("an answer");
    assert_eq!(world.received.lock()[0].2["content-length"], "0");
    world.node.stop().await;
}

#[tokio::test]
async fn a_webhook_that_is_gone_is_paused_and_keeps_its_binding_and_secrets() {
    let world = World::start(|_| StatusCode::GONE.into_response()).await;
    let handler = world.handler(true);
    let signing_keys = Some(SigningKeys { keys: vec![vec![1; 24].into()] });
    let bind = BindHandler {
        topic: world.topic.0,
        group: "g".into(),
        handler: Some(handler.clone()),
        signing_keys: signing_keys.clone(),
        ..BindHandler::default()
    };
    world.node.propose(Command::BindHandler(bind)).await;

    let gone = world.push(handler.clone()).await.expect_err("the webhook is gone");
    assert!(!gone.sent && gone.reason.contains("410"), "{}", gone.reason);
    assert!(world.pauses.get("default", &handler).is_some());
    let registry = world.node.registry.read(Duration::from_secs(30)).await.expect("the node runs");
    let group = registry.group(world.topic, "g").expect("the group exists");
    assert_eq!((&group.handler, &group.signing_keys), (&Some(handler), &signing_keys));
    world.node.stop().await;
}

#[tokio::test]
async fn a_service_that_returns_410_fails_only_that_event() {
    let world = World::start(|_| StatusCode::NO_CONTENT.into_response()).await;
    let handler = HandlerRecord { service: "http:shop".into(), method: "mail".into(), ..HandlerRecord::default() };
    let invocation = world.invocation(handler.clone(), Event::default());
    let failure = world.webhooks.read_response("http:shop", invocation, StatusCode::GONE.into_response()).await;
    assert!(failure.is_err_and(|failure| failure.sent));
    assert!(world.pauses.get("default", &handler).is_none());
    world.node.stop().await;
}

#[tokio::test]
async fn validation_requires_allowed_origin() {
    let world = World::start(|turn| match turn {
        0 => [("webhook-allowed-origin", "weft")].into_response(),
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    })
    .await;
    let url = world.handler(false).service;
    assert_eq!(world.webhooks.validate(&url).await, Ok(()));
    let refused = world.webhooks.validate(&url).await.expect_err("the origin is not allowed");
    assert!(refused.contains("WebHook-Allowed-Origin: weft"), "{refused}");
    let (method, _, headers, _) = world.received.lock()[0].clone();
    assert_eq!((method, &headers["webhook-request-origin"]), (Method::OPTIONS, &HeaderValue::from_static("weft")));
    // With a closed port, events wait and no failure is counted.
    let closed = world.node.host.listen(ANY_PORT).await.expect("a port").local_addr();
    let url = format!("http://{closed}/");
    assert!(world.webhooks.validate(&url).await.is_err());
    let result = world.push(HandlerRecord { service: url, ..world.handler(false) }).await;
    assert!(result.is_err_and(|error| !error.sent));
    world.node.stop().await;
}

#[tokio::test]
async fn the_webhook_of_a_remote_tenant_gets_no_local_connection_even_from_the_pool() {
    let world = World::start(|_| StatusCode::NO_CONTENT.into_response()).await;
    world.push(world.handler(false)).await.expect("an administrator has bound it");
    world.bind(true).await;
    let refused = world.push(world.handler(false)).await.expect_err("it is local");
    assert!(!refused.sent && refused.reason.contains("loopback"), "{}", refused.reason);
    assert!(world.webhooks.validate(&world.handler(false).service).await.is_err_and(|it| it.contains("loopback")));
    assert_eq!(world.received.lock().len(), 1);
    world.node.stop().await;
}

#[tokio::test]
async fn rejects_local_webhook_if_disabled() {
    let world = World::start(|_| StatusCode::NO_CONTENT.into_response()).await;
    let World { node, .. } = &world;
    let config = HandlersConfig { webhook_local: false, ..HandlersConfig::default() };
    let webhooks = WebhookClient::new(node.host.clone(), node.registry.clone(), &config, &node.tasks);
    let refused = webhooks.validate(&world.handler(false).service).await.expect_err("it is local");
    assert!(refused.contains("handlers.webhook_local"), "{refused}");
    assert!(world.received.lock().is_empty(), "no request is sent");
    world.node.stop().await;
}

#[tokio::test]
async fn every_delivery_has_an_origin_and_a_content_type() {
    let world = World::start(|_| StatusCode::NO_CONTENT.into_response()).await;
    for (structured, data, content_type) in [
        (false, "{}", "application/json"),
        (false, "tea", "application/octet-stream"),
        (false, "", "application/octet-stream"),
        (true, "tea", "application/cloudevents+json"),
    ] {
        let event = Event { data: data.into(), ..Event::default() };
        world.push_event(world.handler(structured), event).await.expect("a response");
        let (_, _, headers, _) = world.received.lock().pop().expect("a request");
        assert_eq!(headers["content-type"], content_type);
        assert_eq!(headers["webhook-request-origin"], "weft");
    }
    world.node.stop().await;
}

#[tokio::test]
async fn rate_limit_pauses_the_url_and_is_not_a_failure() {
    let world = World::start(|_| (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "3600")]).into_response()).await;
    let error = world.push(world.handler(false)).await.expect_err("a rate limit");
    assert!(!error.sent, "{}", error.reason);
    let pause = world.pauses.get("default", &world.handler(false)).expect("a pause");
    assert!(pause.until > Instant::now() + Duration::from_secs(3_000));
    let other = HandlerRecord { service: format!("http://{}/other", world.address), ..world.handler(false) };
    assert!(world.pauses.get("default", &other).is_none());
    world.node.stop().await;
}

#[tokio::test]
async fn only_the_current_handler_of_a_group_gets_its_signatures() {
    let world = World::start(|_| StatusCode::NO_CONTENT.into_response()).await;
    let keys = SigningKeys { keys: vec![vec![1; 24].into(), vec![2; 24].into()] };
    let handler = Some(world.handler(true));
    let signing_keys = Some(keys.clone());
    let bind = BindHandler { topic: world.topic.0, group: "g".into(), handler, signing_keys, ..BindHandler::default() };
    world.node.propose(Command::BindHandler(bind)).await;
    let mut view = world.node.registry.view();
    view.wait_for(|view| view.registry.handled_groups().any(|(_, handler)| handler.structured))
        .await
        .expect("the node runs");

    let replaced = world.invocation(world.handler(false), Event::default());
    assert!(world.webhooks.signing_keys(&replaced).is_err_and(|error| !error.sent));
    let current = world.invocation(world.handler(true), Event::default());
    assert_eq!(world.webhooks.signing_keys(&current).expect("it is bound"), Some(keys.clone()));

    world.webhooks.handle(current, &Trace::default(), Some(&keys)).await.expect("a response");
    world.push(world.handler(true)).await.expect("a response");
    let received = world.received.lock().clone();
    assert_eq!(received[0].2["webhook-signature"].to_str().expect("text").matches("v1,").count(), 2);
    assert!(!received[1].2.contains_key("webhook-signature"));
    world.node.stop().await;
}
