//! Connection state, rejected credentials, pausing and closing.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use weft_sdk::{Client, ConnectionState, Connector, ErrorCode, PauseSwitch, Tls, Token, event};

use crate::fake::{Fake, Fault, Log, TOPIC};
use crate::{TIMEOUT, client};

async fn fake_with_events(count: u32) -> Fake {
    let fake = Fake::start(Log::default(), Fault::None).await;
    let producer = client(&[&fake]).await.producer(TOPIC).open().await.unwrap();
    for number in 0..count {
        producer.push(event(number.to_string(), "")).await.unwrap();
    }
    producer.close().await.unwrap();
    fake
}

/// Starts a server that rejects every request as unauthenticated. Returns its address and the last token that it got.
async fn rejecting_server() -> (String, watch::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (tokens, last_token) = watch::channel(String::new());
    let reject = tower::service_fn(move |request: Request<Body>| {
        if let Some(token) = request.headers().get("weft-token") {
            tokens.send_replace(token.to_str().unwrap().to_owned());
        }
        let details = ErrorDetails::with_error_info("UNAUTHENTICATED", "weft", HashMap::<String, String>::new());
        let status = Status::with_error_details(Code::Unauthenticated, "unknown token", details);
        std::future::ready(Ok::<_, Infallible>(status.into_http::<Body>()))
    });
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(reject, TcpListenerStream::new(listener)));
    (address, last_token)
}

#[tokio::test]
async fn rejected_credentials_are_retried_with_backoff() {
    let (address, _) = rejecting_server().await;
    let attempts = Arc::new(AtomicU32::new(0));
    let counted = attempts.clone();
    let connector = Connector::new(move |address| {
        counted.fetch_add(1, Ordering::Relaxed);
        TcpStream::connect(address)
    });
    let began = std::time::Instant::now();
    let client = Client::builder().servers([address]).connector(connector).start().unwrap();
    while attempts.load(Ordering::Relaxed) < 4 {
        assert!(began.elapsed() < TIMEOUT, "the client has given up");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(began.elapsed() >= Duration::from_millis(150), "three pauses of at least 25, 50 and 100 ms");
    assert_eq!(client.state(), ConnectionState::Connecting);
}

#[tokio::test]
async fn a_role_with_groups_is_not_sent_to_a_node_that_would_drop_them() {
    let old = Fake::start(Log::default(), Fault::Release("0.6.0", 6)).await;
    let client = Client::builder().servers([old.address.to_string()]).connect().await.unwrap();
    let role = weft_sdk::Role { name: "billing".into(), groups: vec!["billing".into()], ..Default::default() };
    let error = client.access().set_role(role).await.unwrap_err();
    assert!(error.to_string().contains("naming groups needs feature level 7"), "{error}");
}

#[tokio::test]
async fn an_old_cluster_is_rejected_unless_the_client_accepts_any_release() {
    for (release, level) in [("0.5.0", 5), ("0.6.0", 5), ("0.1.0", 1)] {
        let old = Fake::start(Log::default(), Fault::Release(release, level)).await;
        let builder =
            Client::builder().servers([old.address.to_string()]).timeout(2 * TIMEOUT).connect_timeout(TIMEOUT);
        let error = tokio::time::timeout(TIMEOUT, builder.clone().connect()).await.unwrap().err().unwrap();
        assert_eq!(error.code(), ErrorCode::FeatureLevel);
        let message = error.to_string();
        assert!(message.contains(release) && message.contains("`weft cluster upgrade finalize`"), "{message}");

        let tool = builder.any_release().connect().await.unwrap();
        assert_eq!(tool.cluster().version().await.unwrap().feature_level, level);
    }
}

#[tokio::test]
async fn a_node_that_does_not_know_its_level_is_skipped() {
    let starting = Fake::start(Log::default(), Fault::Release("0.6.0", 0)).await;
    let ready = Fake::start(Log::default(), Fault::Release("0.7.0", 7)).await;
    assert_eq!(client(&[&starting, &ready]).await.connected_to(), Some(ready.address.to_string()));
}

#[tokio::test]
async fn a_channel_follows_its_token_file() {
    let (address, last_token) = rejecting_server().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "weft_old").unwrap();
    let token = Token::follow(&file).unwrap();
    let channel = weft_sdk::channel(&address, &Tls::default(), Some(token), TIMEOUT).await.unwrap();
    std::fs::write(&file, "weft_new").unwrap();
    let mut topics = weft_proto::v1::topics_client::TopicsClient::new(channel);
    let follow = async {
        while *last_token.borrow() != "weft_new" {
            topics.list_topics(weft_proto::v1::ListTopicsRequest::default()).await.unwrap_err();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, follow).await.unwrap();
}

#[tokio::test]
async fn a_callback_that_panics_gets_all_states_and_does_not_end_the_client() {
    let log = Log::default();
    let breaking = Fake::start(log.clone(), Fault::BreakAfter(1)).await;
    let healthy = Fake::start(log, Fault::None).await;
    let (states, mut received) = mpsc::unbounded_channel();
    let builder = Client::builder().servers([&breaking, &healthy].map(|fake| fake.address.to_string()));
    let builder = builder.timeout(TIMEOUT).connect_timeout(TIMEOUT).on_state_change(move |state, cause| {
        states.send((state, cause.is_some())).unwrap();
        assert_ne!(state, ConnectionState::Reconnecting, "the application's bug");
    });
    let client = builder.connect().await.unwrap();
    client.send(TOPIC, event("a", "")).await.unwrap().await.unwrap();
    drop(client);

    use ConnectionState::{Closed, Connected, Reconnecting};
    for expected in [(Connected, false), (Reconnecting, true), (Connected, false), (Closed, false)] {
        assert_eq!(tokio::time::timeout(TIMEOUT, received.recv()).await.unwrap(), Some(expected));
    }
}

#[tokio::test]
async fn a_consumer_can_start_paused() {
    let fake = fake_with_events(300).await;
    let switch = PauseSwitch::new();
    switch.pause();
    let mut consumer = client(&[&fake]).await.consumer([TOPIC], "g").paused_by(&switch).open().await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(50), consumer.next()).await.is_err());
    switch.resume();
    tokio::time::timeout(TIMEOUT, consumer.next()).await.unwrap().unwrap();
}

#[tokio::test]
async fn cancelling_the_wait_for_a_batch_loses_nothing() {
    let fake = fake_with_events(5).await;
    let mut consumer = client(&[&fake]).await.consumer([TOPIC], "g").open().await.unwrap();
    let unfilled = consumer.next_batch(6, Duration::MAX);
    assert!(tokio::time::timeout(Duration::from_millis(50), unfilled).await.is_err());
    assert_eq!(consumer.next_batch(3, TIMEOUT).await.unwrap().len(), 3);
    assert_eq!(consumer.next_batch(2, TIMEOUT).await.unwrap().len(), 2);
}

#[tokio::test]
async fn closing_a_consumer_without_a_node_times_out() {
    let fake = fake_with_events(1).await;
    let is_down = Arc::new(AtomicBool::new(false));
    let (relays, mut started) = mpsc::unbounded_channel();
    let down = is_down.clone();
    let connector = Connector::new(move |address| {
        let is_down = down.load(Ordering::Relaxed);
        let relays = relays.clone();
        async move {
            if is_down {
                return Err(std::io::ErrorKind::ConnectionRefused.into());
            }
            let mut node = TcpStream::connect(address).await?;
            let (near, mut far) = tokio::io::duplex(1 << 16);
            relays.send(tokio::spawn(async move { tokio::io::copy_bidirectional(&mut far, &mut node).await })).unwrap();
            Ok(near)
        }
    });
    let builder = Client::builder().servers([fake.address.to_string()]).connector(connector);
    let client = builder.timeout(TIMEOUT).connect_timeout(TIMEOUT).connect().await.unwrap();
    let mut consumer = client.consumer([TOPIC], "g").open().await.unwrap();
    let delivery = consumer.next().await.unwrap();

    is_down.store(true, Ordering::Relaxed);
    started.recv().await.unwrap().abort();
    tokio::time::pause();
    delivery.handle.voided().await;
    delivery.handle.ack();
    let closed = tokio::time::timeout(TIMEOUT, consumer.close()).await.unwrap();
    assert_eq!(closed.unwrap_err().code(), ErrorCode::Deadline);
}
