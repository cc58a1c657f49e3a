//! Tests of interim responses, raw request targets and keep-alive timeouts.

use weft_net::http1::{InterimResponses, RawTarget};

use super::*;
use crate::HttpResponseSink;
use crate::proxy::buffered::Body;

const RAW_TARGET_GOLDEN: &str = "08ac0212072f3f713d2532321a00220e0a073a6d6574686f64120347455422100a073a74617267657412052f3f713d2222140a04686f7374120c73686f702e6578616d706c65310100000000000000d00502";

/// Starts an instance that sends `response` after each request head. Returns the number of connections.
fn serve_bytes(net: &MemoryNet, response: &'static str) -> Arc<AtomicUsize> {
    let mut listener = net.take(80);
    let connections = Arc::<AtomicUsize>::default();
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Some(mut io) = listener.recv().await {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut received = Vec::new();
                while let Ok(byte) = io.read_u8().await {
                    received.push(byte);
                    if received.ends_with(b"\r\n\r\n") {
                        io.write_all(response.as_bytes()).await.expect("a write");
                    }
                }
            });
        }
    });
    connections
}

/// Returns the statuses of all responses to a request.
async fn statuses(node: &MeshTestNode<Http1Pool>, body: Bytes) -> Vec<u16> {
    let interim = InterimResponses::default();
    let queue = interim.clone();
    let calls = node.calls.clone();
    let response = crate::start_response(|mut client: HttpResponseSink| async move {
        client.forward_interim(queue);
        let call = CallSpec {
            caller: Caller::anonymous(),
            client: "",
            namespace: "",
            service: SERVICE,
            method: "GET",
            deadline: None,
            idempotent: false,
            once: false,
            key: None,
            hops: 0,
        };
        let mut head = request(Method::GET, "/");
        head.0.headers_mut().insert(CONTENT_LENGTH, body.len().into());
        calls.proxy(&call, &head, Body(Some(body)), &mut client).await
    });
    let last = response.await.expect("a response").status();
    std::iter::from_fn(|| interim.pop()).map(|it| it.status()).chain([last]).map(|status| status.as_u16()).collect()
}

#[tokio::test]
async fn interim_responses_cross_links() {
    const RESPONSES: &str = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n\
                             HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
    let (net, near, far) = pair::<Http1Pool>(2).await;
    serve_bytes(&net, RESPONSES);
    // A small request is one frame, and a large one has its own stream.
    for body in [Bytes::new(), vec![b'x'; 70_000].into()] {
        assert_eq!(statuses(&far, body.clone()).await, [102, 103, 200]);
        assert_eq!(statuses(&near, body).await, [102, 103, 200]);
    }
}

#[test]
fn an_expectation_is_forwarded() {
    let mut headers = http::HeaderMap::from_iter([(http::header::EXPECT, HeaderValue::from_static("100-continue"))]);
    crate::strip_hop_by_hop(&mut headers, false);
    assert_eq!(headers.len(), 1);
}

#[test]
fn raw_target_crosses_links() {
    let mut head = request(Method::GET, "/?q=%22");
    let target = RawTarget("/?q=\"".into());
    head.0.extensions_mut().insert(target.clone());
    let bytes = whole_call(InstanceId(300), &Caller::anonymous(), &head, None, 1, [].iter()).concat();
    assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), RAW_TARGET_GOLDEN);
    let HttpRequest(decoded) = request_of(&mut CallHead::decode(&*bytes).expect("a frame")).expect("a request");
    assert_eq!(decoded.extensions().get(), Some(&target));
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_not_reused_near_the_instances_timeout() {
    const SILENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";
    const ANNOUNCED: &str = "HTTP/1.1 204 No Content\r\nkeep-alive: timeout=10\r\n\r\n";
    for (response, idle_ms, expected) in
        [(SILENT, 500, 1), (SILENT, 990, 2), (ANNOUNCED, 8_000, 1), (ANNOUNCED, 9_500, 2)]
    {
        let (net, node) = home().await;
        let connections = serve_bytes(&net, response);
        send(&node, Method::POST, "/", "").await.expect("a response");
        tokio::time::sleep(Duration::from_millis(idle_ms)).await;
        send(&node, Method::POST, "/", "").await.expect("a response");
        assert_eq!(connections.load(Ordering::Relaxed), expected, "{response:?} after {idle_ms} ms");
    }
}
