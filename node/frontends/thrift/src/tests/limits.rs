//! The limits of the frontend, in virtual time.

use bytesize::ByteSize;
use tokio::time::{Instant, sleep, timeout};
use weft_mesh::testing::THRIFT_BYTES_MAX;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A frontend in front of one instance that echoes.
async fn echoing(config: ThriftConfig) -> (MeshTestNode<ThriftPool>, ThriftListener) {
    let (net, node) = home(&[80]).await;
    serve(&net, 80, Transport::Framed);
    let frontend = frontend(&node, config);
    (node, frontend)
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_calls_is_closed() {
    let (_node, frontend) = echoing(ThriftConfig { idle_timeout: 10 * SECOND, ..ThriftConfig::default() }).await;
    let mut client = Client::connect(&frontend, Transport::Framed);
    for _ in 0..3 {
        sleep(9 * SECOND).await;
        assert_eq!(client.invoke("echo", TEA).await, Ok(()));
    }
    let began = Instant::now();
    assert_eq!(client.next().await, None);
    assert_eq!((began.elapsed().as_secs(), frontend.inner.metrics.ended_count(CloseReason::Idle)), (10, 1));
}

#[tokio::test(start_paused = true)]
async fn closes_connection_that_does_not_read_its_response() {
    let (_node, frontend) = echoing(ThriftConfig { write_timeout: 10 * SECOND, ..ThriftConfig::default() }).await;
    let mut client = Client::connect(&frontend, Transport::Framed);
    client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "echo", 1, &string(1 << 20)))).await;
    let metrics = &frontend.inner.metrics;
    sleep(9 * SECOND).await;
    assert!(metrics.ended_count(CloseReason::Stalled) == 0 && metrics.memory_bytes.get() > 1 << 20);
    sleep(2 * SECOND).await;
    assert_eq!((metrics.ended_count(CloseReason::Stalled), metrics.memory_bytes.get()), (1, 0));
    assert_eq!(client.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn message_over_memory_budget_closes_only_its_connection() {
    let (_node, frontend) = echoing(ThriftConfig { memory_max: ByteSize::mib(4), ..ThriftConfig::default() }).await;
    let [mut greedy, mut other] = [(); 2].map(|()| Client::connect(&frontend, Transport::Framed));
    greedy.send(&Envelope::Framed.wrap(call(Protocol::Binary, "echo", 1, &string(5 << 20)))).await;
    assert_eq!((greedy.next().await, frontend.inner.metrics.ended_count(CloseReason::Memory)), (None, 1));
    assert_eq!(other.invoke("echo", &string(1 << 20)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn one_connection_too_many_waits_until_another_ends() {
    let (_node, frontend) = echoing(ThriftConfig { connections_max: 1, ..ThriftConfig::default() }).await;
    let (first, first_far) = duplex(1 << 10);
    let (second, second_far) = duplex(1 << 10);
    frontend.serve(Box::new(Port(vec![second_far, first_far])), "Echo".into(), CancellationToken::new());
    let [mut first, mut second] = [first, second].map(|io| Client::over(io, Transport::Framed));
    assert_eq!(first.invoke("echo", TEA).await, Ok(()));
    assert!(timeout(10 * SECOND, second.invoke("echo", TEA)).await.is_err());
    drop(first);
    assert_eq!(second.outcome().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn oversized_http_request_leaves_connection_open() {
    let (_node, frontend) =
        echoing(ThriftConfig { message_bytes_max: ByteSize::kib(100), ..ThriftConfig::default() }).await;
    let mut client = Client::connect(&frontend, Transport::Http);
    let request = |bytes| Http::request("h", "/Echo", &call(Protocol::Binary, "echo", 1, &string(bytes)));
    client.send(&request(200 << 10)).await;
    let error = client.outcome().await.expect_err("an exception");
    assert!(error.starts_with("TOO_LARGE: ") && error.contains("thrift.message_bytes_max"), "{error}");
    client.send(&request(10)).await;
    assert_eq!(client.outcome().await, Ok(()));
    // A chunk over the limit arrives before any message head, so the error can only be an HTTP status.
    client.send(b"POST /Echo HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nfffff\r\n").await;
    let envelope = client.next().await.expect("a response").envelope;
    assert!(matches!(envelope, Envelope::Http(Http { status: 413, keep_alive: false, .. })), "{envelope:?}");
}

#[tokio::test(start_paused = true)]
async fn a_body_that_is_far_too_large_or_not_sent_yet_is_not_waited_for() {
    let (_node, frontend) =
        echoing(ThriftConfig { message_bytes_max: ByteSize::kib(100), ..ThriftConfig::default() }).await;
    for (length, more) in [(200 << 10, "Expect: 100-continue\r\n"), (1 << 31, ""), (u64::MAX, "")] {
        let mut client = Client::connect(&frontend, Transport::Http);
        client.send(format!("POST /Echo HTTP/1.1\r\nContent-Length: {length}\r\n{more}\r\n").as_bytes()).await;
        let envelope = client.next().await.expect("a response").envelope;
        assert!(matches!(envelope, Envelope::Http(Http { status: 413, keep_alive: false, .. })), "{envelope:?}");
        assert_eq!(client.next().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn message_limit_applies_to_instance_connections() {
    let (net, node) = home(&[]).await;
    let frontend = frontend(&node, ThriftConfig { message_bytes_max: ByteSize::mib(32), ..ThriftConfig::default() });
    let mut client = Client::connect(&frontend, Transport::Framed);
    serve(&net, 80, Transport::Framed);
    for (protocol, code) in [(ThriftProtocol::Binary, "OUTCOME_UNKNOWN: "), (ThriftProtocol::Compact, "TOO_LARGE: ")] {
        let thrift = thrift_format(ThriftTransport::Framed, protocol);
        instances(&node, &[InstanceRecord { thrift, ..record(1, node.id(), 80) }]);
        assert_eq!(client.invoke("echo", &string(THRIFT_BYTES_MAX - 100)).await, Ok(()), "{protocol:?}");
        let error = client.invoke("echo", &string(THRIFT_BYTES_MAX + 1)).await.expect_err("too large");
        assert!(error.starts_with(code) && error.contains("thrift.message_bytes_max"), "{error}");
    }
    assert_eq!(*node.failed.lock(), [], "the instance is not to blame");
}

#[tokio::test(start_paused = true)]
async fn a_call_has_its_clients_deadline_or_its_services_or_the_listeners() {
    let (net, node) = home(&[80]).await;
    let _silent = net.take(80);
    let frontend = frontend(&node, ThriftConfig { call_timeout: 5 * SECOND, ..ThriftConfig::default() });
    let mut client = Client::connect(&frontend, Transport::Header);
    for (named, timeout_ms, seconds) in [(None, 0, 5), (None, 2_000, 2), (None, 9_000, 9), (Some("7000"), 2_000, 7)] {
        node.configure(|service| service.timeout_ms = timeout_ms);
        let info = Vec::from_iter(named.map(|named: &str| ("weft-timeout-ms".into(), named.to_owned().into())));
        let envelope = Envelope::Header(Header { info, ..Header::default() });
        let began = Instant::now();
        client.send(&envelope.wrap(call(Protocol::Binary, "echo", 1, TEA))).await;
        assert!(client.outcome().await.is_err_and(|message| message.starts_with("DEADLINE: ")));
        assert_eq!(began.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_stops_waits_for_its_calls() {
    let (net, node) = home(&[80]).await;
    let mut silent = net.take(80);
    let stop = CancellationToken::new();
    let frontend = frontend(&node, ThriftConfig { call_timeout: 5 * SECOND, ..ThriftConfig::default() });
    let mut client = Client::connect_to(&frontend, Transport::Framed, "Echo", stop.clone());
    let began = Instant::now();
    client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "echo", 1, TEA))).await;
    let _called = silent.recv().await;
    stop.cancel();
    assert_eq!(frontend.finished(began + SECOND).await, 1);
    assert!(client.outcome().await.is_err_and(|message| message.starts_with("DEADLINE: ")));
    drop(client);
    assert_eq!((frontend.finished(began + 60 * SECOND).await, began.elapsed().as_secs()), (0, 5));
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_stops_announces_the_close_to_a_busy_http_client() {
    let (net, node) = home(&[80]).await;
    serve(&net, 80, Transport::Framed);
    let stop = CancellationToken::new();
    let frontend = frontend(&node, ThriftConfig::default());
    let [mut busy, mut idle] = [(); 2].map(|()| Client::connect_to(&frontend, Transport::Http, "Echo", stop.clone()));
    sleep(10 * SECOND).await;
    let request = Http::request("h", "/Echo", &call(Protocol::Binary, "echo", 1, TEA));
    busy.send(&request).await;
    assert!(matches!(busy.next().await.expect("a response").envelope, Envelope::Http(http) if http.keep_alive));

    let began = Instant::now();
    stop.cancel();
    assert_eq!((idle.next().await.is_none(), began.elapsed().as_secs()), (true, 0));
    drop(idle);
    assert_eq!(frontend.finished(began + SECOND).await, 1);
    busy.send(&request).await;
    assert!(matches!(busy.next().await.expect("a response").envelope, Envelope::Http(http) if !http.keep_alive));
    drop(busy);
    assert_eq!((frontend.finished(began + 60 * SECOND).await, began.elapsed().as_secs()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_does_not_delay_the_stop() {
    let large = Envelope::Framed.wrap(call(Protocol::Binary, "echo", 1, &string(1 << 20)));
    // One client reads no response, and the other sends half a call.
    for sent in [&large[..], &large[..100]] {
        let (_node, frontend) = echoing(ThriftConfig::default()).await;
        let stop = CancellationToken::new();
        let mut client = Client::connect_to(&frontend, Transport::Framed, "Echo", stop.clone());
        client.send(sent).await;
        stop.cancel();
        assert_eq!(frontend.finished(Instant::now() + 4 * SECOND).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_serves_the_connections_in_the_backlog() {
    let (_node, frontend) = echoing(ThriftConfig::default()).await;
    let (near, far) = duplex(1 << 10);
    let mut client = Client::over(near, Transport::Http);
    client.send(&Http::request("h", "/Echo", &call(Protocol::Binary, "echo", 1, TEA))).await;
    let stop = CancellationToken::new();
    stop.cancel();
    frontend.serve(Box::new(Port(vec![far])), "Echo".into(), stop);

    assert_eq!(frontend.finished(Instant::now() + 4 * SECOND).await, 0);
    assert_eq!(timeout(Duration::ZERO, client.outcome()).await, Ok(Ok(())));
}
