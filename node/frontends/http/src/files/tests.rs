//! Tests of uploads and downloads against a single-node cluster.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use weft_broker::forward::testing::{TestNode, node};
use weft_broker::sessions::polled::{SharedConsumers, SubscriptionOpener};
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_host::testing::MemoryDisk;

use super::*;
use crate::events::{self, EventsState};

mod tus;

/// Longer than any step of these tests should take.
const TIMEOUT: Duration = Duration::from_secs(120);
const FILES: &str = "/v1/topics/t/files";
const FILE_BYTES_MAX: u64 = 4 << 20;

struct TestFrontend {
    node: TestNode,
    router: Router,
}

/// Builds a router with fresh state on `node`. A second one acts like another node with the same topics.
fn router(node: &TestNode) -> Router {
    router_for(node, &[])
}

fn router_for(node: &TestNode, origins: &[String]) -> Router {
    let stop = CancellationToken::new();
    let forward = node.forward.clone();
    let registry = node.registry.clone();
    let host = node.host.clone();
    let config = EventsConfig { file_bytes_max: bytesize::ByteSize(FILE_BYTES_MAX), ..EventsConfig::default() };
    let sessions = SessionManager::new(
        forward,
        registry,
        config,
        host,
        ReplyInboxes::default(),
        stop.clone(),
        weft_auth::AuditLog::default(),
    );
    let opener = || SubscriptionOpener { sessions: sessions.clone(), tasks: node.tasks.clone() };
    let memory = MemoryBudget::new(64 << 20, Gauge::default());
    let transfers = FilesState { files: FileStore::new(opener()), memory: memory.clone() };
    let consumers = SharedConsumers::new(opener(), stop.clone());
    let events = EventsState {
        sessions: sessions.clone(),
        consumers,
        documents: Default::default(),
        memory,
        body_bytes_max: 64 << 10,
        stop,
    };
    routes(transfers, origins).merge(events::routes(events))
}

impl TestFrontend {
    /// Starts a node with the topic `t`.
    async fn start() -> TestFrontend {
        let node = node(&MemoryDisk::default()).await;
        node.topic(3).await;
        TestFrontend { router: router(&node), node }
    }

    async fn send(
        &self,
        request: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> (StatusCode, HeaderMap, Bytes) {
        let (method, uri) = request.split_once(' ').expect("a method and a path");
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(body.into()).expect("good");
        let response =
            timeout(TIMEOUT, self.router.clone().oneshot(request)).await.expect("in time").expect("a response");
        let (head, body) = response.into_parts();
        let body = timeout(TIMEOUT, body.collect()).await.expect("in time").expect("it is whole").to_bytes();
        (head.status, head.headers, body)
    }

    async fn json(
        &self,
        request: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> (StatusCode, HeaderMap, Value) {
        let (status, headers, body) = self.send(request, headers, body).await;
        (status, headers, serde_json::from_slice(&body).unwrap_or_default())
    }

    /// Returns the files that have been announced to subscribers.
    async fn announced(&self) -> Vec<Value> {
        let request = "GET /v1/topics/t/events?filter=type%3Ddev.weft.file";
        let events = self.json(request, &[], "").await.2;
        events.as_array().expect("a page").iter().map(|event| event["data"].clone()).collect()
    }
}

/// Generates non-repeating content, so that misplaced bytes are detected.
fn file(bytes: usize) -> Vec<u8> {
    (0..bytes as u64).map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as u8).collect()
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[tokio::test]
async fn a_file_comes_back_whole_and_in_parts() {
    let frontend = TestFrontend::start().await;
    let sent = file(1_300_000);
    let headers =
        [("content-type", "text/html"), ("content-disposition", "attachment; filename*=UTF-8''%C3%BCber.html")];
    let (status, headers, stored) = frontend.json(&format!("POST {FILES}"), &headers, sent.clone()).await;
    assert_eq!(status, StatusCode::CREATED, "{stored}");
    assert_eq!(
        (&stored["size"], &stored["chunks"], &stored["name"]),
        (&json!(1_300_000), &json!(3), &json!("über.html"))
    );
    let announced = frontend.announced().await;
    assert_eq!((announced.len(), &announced[0]["id"], &announced[0]["sha256"]), (1, &stored["id"], &stored["sha256"]));

    let get = format!("GET {}", header(&headers, "location"));
    let (status, headers, read) = frontend.send(&get, &[], "").await;
    assert!(status == StatusCode::OK && read == sent, "{} bytes came back", read.len());
    assert_eq!(header(&headers, "x-content-type-options"), "nosniff");
    assert!(header(&headers, "content-disposition").starts_with("attachment; "), "{headers:?}");
    assert_eq!(header(&headers, "content-type"), "text/html");
    let tag = header(&headers, "etag").to_owned();
    assert_eq!(tag.trim_matches('"'), stored["sha256"]);
    assert_eq!(frontend.send(&get, &[("if-none-match", &tag)], "").await.0, StatusCode::NOT_MODIFIED);
    let head = frontend.send(&get.replace("GET", "HEAD"), &[], "").await;
    assert_eq!((header(&head.1, "content-length"), head.2.len()), ("1300000", 0));

    for (range, part) in
        [("bytes=0-9", 0..10), ("bytes=524280-524300", 524_280..524_301), ("bytes=-7", 1_299_993..1_300_000)]
    {
        let (status, headers, read) = frontend.send(&get, &[("range", range)], "").await;
        assert!(status == StatusCode::PARTIAL_CONTENT && read == sent[part.clone()], "{range}");
        assert_eq!(header(&headers, "content-range"), format!("bytes {}-{}/1300000", part.start, part.end - 1));
    }
    let (status, headers, _) = frontend.send(&get, &[("range", "bytes=1300000-")], "").await;
    assert_eq!((status.as_u16(), header(&headers, "content-range")), (416, "bytes */1300000"));
    let changed = [("range", "bytes=0-9"), ("if-range", "\"another\"")];
    assert_eq!(frontend.send(&get, &changed, "").await.0, StatusCode::OK);

    let (_, headers, empty) = frontend.json(&format!("POST {FILES}?name=none"), &[], "").await;
    assert_eq!((&empty["size"], &empty["media_type"]), (&json!(0), &json!("application/octet-stream")));
    let (status, _, read) = frontend.send(&format!("GET {}", header(&headers, "location")), &[], "").await;
    assert_eq!((status, read.len()), (StatusCode::OK, 0));
    frontend.node.stop().await;
}

#[tokio::test]
async fn upload_resumes_on_another_node() {
    let mut frontend = TestFrontend::start().await;
    let sent = file(2_000_000);
    // Create the upload with tus headers.
    let headers =
        [("upload-length", "2000000"), ("upload-metadata", "filename Li4vYS5iaW4="), ("tus-resumable", "1.0.0")];
    let (status, headers, _) = frontend.send(&format!("POST {FILES}"), &headers, "").await;
    assert_eq!((status, header(&headers, "upload-offset")), (StatusCode::CREATED, "0"));
    let upload = header(&headers, "location").to_owned();
    let (_, _, problem) = frontend.json(&format!("GET {}", upload.replace("uploads", "files")), &[], "").await;
    assert_eq!(problem["status"], 409, "{problem}");

    // The connection breaks.
    let broken: Vec<Result<Bytes, io::Error>> =
        vec![Ok(sent[..700_001].to_vec().into()), Err(io::Error::other("it was cut"))];
    let patch = format!("PATCH {upload}");
    let body = Body::from_stream(futures::stream::iter(broken));
    let (status, headers, _) = frontend.send(&patch, &[("upload-offset", "0")], body).await;
    assert_eq!((status, header(&headers, "upload-offset")), (StatusCode::BAD_REQUEST, "700001"));
    frontend.router = router(&frontend.node);
    let (status, headers, _) = frontend.send(&format!("HEAD {upload}"), &[], "").await;
    let found = ["upload-offset", "upload-length", "upload-complete"].map(|name| header(&headers, name).to_owned());
    assert_eq!((status, found), (StatusCode::OK, ["700001", "2000000", "?0"].map(str::to_owned)));
    let (status, headers, problem) = frontend.json(&patch, &[("upload-offset", "700000")], "x").await;
    assert_eq!((status, header(&headers, "upload-offset")), (StatusCode::CONFLICT, "700001"), "{problem}");

    let piece = sent[700_001..1_500_000].to_vec();
    let (status, headers, _) = frontend.send(&patch, &[("upload-offset", "700001")], piece).await;
    assert_eq!((status, header(&headers, "upload-offset")), (StatusCode::NO_CONTENT, "1500000"));
    assert_eq!(frontend.announced().await.len(), 0, "an incomplete file is not announced");
    let (status, _, stored) = frontend.json(&patch, &[("upload-offset", "1500000")], sent[1_500_000..].to_vec()).await;
    assert_eq!((status, &stored["name"]), (StatusCode::OK, &json!("a.bin")), "{stored}");
    for id in [&upload.replace("uploads", "files"), &format!("/v1/files/{}", stored["id"].as_str().expect("an id"))] {
        let (_, headers, read) = frontend.send(&format!("GET {id}"), &[], "").await;
        assert!(read == sent, "{} bytes came back of {id}", read.len());
        assert_eq!(header(&headers, "etag").trim_matches('"'), stored["sha256"]);
    }
    // Retry the last request, as if its response had been lost.
    let (status, _, again) = frontend.json(&patch, &[("upload-offset", "2000000")], "").await;
    assert_eq!((status, &again["id"]), (StatusCode::OK, &stored["id"]));
    assert_eq!(frontend.announced().await.len(), 1);
    frontend.node.stop().await;
}

#[tokio::test]
async fn status_request_does_not_complete_upload() {
    let frontend = TestFrontend::start().await;
    let (_, headers, _) = frontend.send(&format!("POST {FILES}"), &[("upload-length", "5")], "").await;
    let upload = header(&headers, "location").to_owned();
    // The connection breaks after the last byte.
    let broken: Vec<Result<Bytes, io::Error>> = vec![Ok("hello".into()), Err(io::Error::other("it was cut"))];
    let body = Body::from_stream(futures::stream::iter(broken));
    let patch = format!("PATCH {upload}");
    assert_eq!(frontend.send(&patch, &[("upload-offset", "0")], body).await.0, StatusCode::BAD_REQUEST);
    for request in ["HEAD", "GET", "HEAD"] {
        let (_, headers, _) = frontend.send(&format!("{request} {upload}"), &[], "").await;
        assert_eq!((header(&headers, "upload-offset"), header(&headers, "upload-complete")), ("5", "?0"), "{request}");
    }
    assert_eq!(frontend.announced().await.len(), 0, "the upload is not complete");
    for _ in 0..2 {
        let (status, _, stored) = frontend.json(&patch, &[("upload-offset", "5")], "").await;
        assert_eq!((status, &stored["size"]), (StatusCode::OK, &json!(5)), "{stored}");
        let (_, headers, _) = frontend.send(&format!("HEAD {upload}"), &[], "").await;
        assert_eq!(header(&headers, "upload-complete"), "?1");
    }
    assert_eq!(frontend.announced().await.len(), 1);
    frontend.node.stop().await;
}

#[tokio::test]
async fn resuming_an_upload_fences_the_earlier_writer() {
    const FIRST: usize = CHUNK_BYTES;
    let frontend = TestFrontend::start().await;
    let bytes = FIRST + 1_000_000;
    let length = bytes.to_string();
    let (_, headers, _) = frontend.send(&format!("POST {FILES}"), &[("upload-length", &length)], "").await;
    let upload = header(&headers, "location").to_owned();
    let patch = format!("PATCH {upload}");
    let head = format!("HEAD {upload}");
    let (resume, wait) = tokio::sync::oneshot::channel::<()>();
    let rest = futures::stream::once(async move {
        let _ = wait.await;
        Ok::<_, io::Error>(Bytes::from(vec![b'a'; 1_000_000]))
    });
    let slow = futures::stream::iter([Ok(Bytes::from(vec![b'a'; FIRST]))]).chain(rest);
    let first = frontend.json(&patch, &[("upload-offset", "0")], Body::from_stream(slow));
    let second = async {
        let stored = async { while header(&frontend.send(&head, &[], "").await.1, "upload-offset") == "0" {} };
        timeout(TIMEOUT, stored).await.expect("its first chunk is stored");
        let from = FIRST.to_string();
        let response = frontend.json(&patch, &[("upload-offset", &from)], vec![b'b'; 1_000_000]).await;
        let _ = resume.send(());
        response
    };
    let ((first_status, _, problem), (status, _, stored)) = tokio::join!(first, second);
    assert_eq!(status, StatusCode::OK, "{stored}");
    assert_eq!(first_status, StatusCode::CONFLICT, "{problem}");
    assert!(problem["detail"].as_str().is_some_and(|it| it.contains("another request has resumed")), "{problem}");
    let (_, headers, read) = frontend.send(&format!("GET {}", upload.replace("uploads", "files")), &[], "").await;
    assert!(
        read[..FIRST].iter().all(|it| *it == b'a') && read[FIRST..].iter().all(|it| *it == b'b'),
        "the writers' data is interleaved"
    );
    assert_eq!(
        (read.len(), header(&headers, "etag").trim_matches('"')),
        (bytes, stored["sha256"].as_str().expect("one"))
    );
    assert_eq!(frontend.announced().await.len(), 1);
    frontend.node.stop().await;
}

#[tokio::test]
async fn forged_progress_event_is_not_an_upload() {
    let frontend = TestFrontend::start().await;
    let headers = [
        ("ce-specversion", "1.0"),
        ("ce-id", "1"),
        ("ce-source", "/x"),
        ("ce-type", "dev.weft.file.progress"),
        ("ce-partitionkey", "0123456789abcdef0123456789abcdef"),
        ("content-type", "application/json"),
    ];
    let forged = json!({"name": "a", "media_type": "t/h", "chunks": 0, "marks": [{"bytes": 5, "offset": i64::MAX}]});
    let (_, _, receipt) = frontend.json("POST /v1/topics/t/events", &headers, forged.to_string()).await;
    let topic = frontend.node.forward.view().registry.topic("default", "t").expect("it is there").id;
    let upload = format!("/v1/uploads/{topic}-{}-{}", receipt["partition"], receipt["offset"]);
    let (status, _, problem) = frontend.json(&format!("PATCH {upload}"), &[("upload-offset", "5")], "data").await;
    assert_eq!(status, StatusCode::NOT_FOUND, "{problem}");
    frontend.node.stop().await;
}

#[tokio::test]
async fn form_stores_files_with_text_fields() {
    let frontend = TestFrontend::start().await;
    let form = ("content-type", "multipart/form-data; boundary=x");
    let part = |head: &str, data: &str| format!("--x\r\ncontent-disposition: form-data; {head}\r\n\r\n{data}\r\n");
    let first = part("name=\"f\"; filename=\"..\\..\\a.txt\"\r\ncontent-type: text/plain", "one");
    let second = part("name=\"f\"; filename=\"b.txt\"", &"two".repeat(400_000));
    let unchosen = part("name=\"g\"; filename=\"\"\r\ncontent-type: application/octet-stream", "");
    let text = part("name=\"customer\"", "7");
    let post = format!("POST {FILES}");

    for wrong in [format!("{first}{second}"), format!("{first}--x\r\ncontent-disp"), format!("{text}{unchosen}--x--")] {
        let (status, headers, problem) = frontend.json(&post, &[form], wrong).await;
        assert_eq!((status, header(&headers, "content-type")), (StatusCode::BAD_REQUEST, "application/problem+json"));
        assert!(problem["detail"].as_str().is_some_and(|detail| detail.starts_with("the form ")), "{problem}");
    }
    assert_eq!(frontend.announced().await.len(), 0, "an incomplete form announces no file");

    let (status, _, stored) = frontend.json(&post, &[form], format!("{first}{second}{unchosen}{text}--x--\r\n")).await;
    assert_eq!(status, StatusCode::CREATED, "{stored}");
    let files = stored["files"].as_array().expect("files");
    let shown: Vec<_> = files.iter().map(|file| (&file["name"], &file["size"], &file["fields"]["customer"])).collect();
    assert_eq!(shown, [(&json!("a.txt"), &json!(3), &json!("7")), (&json!("b.txt"), &json!(1_200_000), &json!("7"))]);
    let get = format!("GET /v1/files/{}", files[1]["id"].as_str().expect("an id"));
    assert_eq!(frontend.send(&get, &[], "").await.2, "two".repeat(400_000));
    frontend.node.stop().await;
}

#[tokio::test]
async fn uploader_receives_handler_result() {
    let frontend = TestFrontend::start().await;
    let group = "/v1/topics/t/groups/scan";
    let next = format!("POST {group}/next?wait=20s&filter=type%3Ddev.weft.file");
    let post = format!("POST {FILES}?name=a.txt&ack=handled&groups=scan&timeout=20s");
    assert_eq!(frontend.json(&post, &[], "data").await.0, StatusCode::NOT_FOUND, "there is no such group yet");
    frontend.json(&next.replace("20s", "1ms"), &[], "").await;
    let upload = frontend.json(&post, &[("content-type", "text/plain")], "data");
    let handle = async {
        let events = frontend.json(&next, &[], "").await.2["events"].clone();
        assert_eq!(events[0]["event"]["data"]["name"], "a.txt", "{events}");
        let ack = json!({"tokens": [events[0]["token"]], "result": "clean"}).to_string();
        assert_eq!(frontend.send(&format!("POST {group}/ack"), &[], ack).await.0, StatusCode::NO_CONTENT);
    };
    let ((status, _, stored), ()) = tokio::join!(upload, handle);
    assert_eq!(
        (status, &stored["receipt"]["handled"][0]["result"]),
        (StatusCode::CREATED, &json!("clean")),
        "{stored}"
    );
    frontend.node.stop().await;
}

#[tokio::test]
async fn unhandled_upload_fails_with_its_file() {
    let frontend = TestFrontend::start().await;
    frontend.json("POST /v1/topics/t/groups/scan/next?wait=1ms", &[], "").await;
    let post = format!("POST {FILES}?name=a.txt&ack=handled&groups=scan&timeout=1ms");
    let (status, headers, problem) = frontend.json(&post, &[], "data").await;
    assert_eq!((status.as_u16(), &problem["file"]["receipt"]["ack"]), (504, &json!("committed")), "{problem}");
    assert_eq!(frontend.send(&format!("GET {}", header(&headers, "location")), &[], "").await.2, "data");
    frontend.node.stop().await;
}

#[tokio::test]
async fn rejects_data_if_awaited_group_is_unknown() {
    let frontend = TestFrontend::start().await;
    let (_, begun, shown) = frontend.json(&format!("POST {FILES}"), &[("upload-length", "4")], "").await;
    assert_eq!((&shown["offset"], &shown["length"], &shown["complete"]), (&json!(0), &json!(4), &json!(false)));
    let upload = header(&begun, "location");
    let patch = format!("PATCH {upload}?ack=handled&groups=none");
    let (status, _, problem) = frontend.json(&patch, &[("upload-offset", "0")], "da").await;
    assert_eq!((status.as_u16(), &problem["code"]), (404, &json!("UNKNOWN_GROUP")), "{problem}");
    let shown = frontend.send(&format!("HEAD {upload}"), &[], "").await.1;
    assert_eq!(header(&shown, "upload-offset"), "0");
    frontend.node.stop().await;
}

#[tokio::test]
async fn invalid_file_requests_get_problem_details() {
    let frontend = TestFrontend::start().await;
    let large = vec![0; FILE_BYTES_MAX as usize + 1];
    let length = (FILE_BYTES_MAX + 1).to_string();
    let cases: [(&str, &[(&str, &str)], &[u8], u16, &str); 10] = [
        ("POST /v1/topics/none/files", &[], b"", 404, "there is no topic named"),
        ("POST /v1/topics/t/files", &[], &large, 413, "events.file_bytes_max"),
        ("POST /v1/topics/t/files", &[("upload-length", &length)], b"", 413, "events.file_bytes_max"),
        ("POST /v1/topics/t/files", &[("upload-length", "2"), ("upload-complete", "?1")], b"abc", 400, "2 bytes"),
        ("POST /v1/topics/t/files", &[("upload-length", "4"), ("upload-complete", "?1")], b"abc", 400, "3 bytes"),
        ("POST /v1/topics/t/files", &[("content-type", "multipart/form-data")], b"", 400, "the form"),
        ("POST /v1/topics/t/files?nam=a", &[], b"", 400, "is not a parameter of this request"),
        ("PATCH /v1/uploads/1-0-0", &[], b"", 400, "Upload-Offset"),
        ("GET /v1/files/1-0-999", &[], b"", 404, "there is no file"),
        ("GET /v1/files/report.pdf", &[], b"", 404, "there is no file"),
    ];
    for (request, headers, body, status, part) in cases {
        let (actual, headers, problem) = frontend.json(request, headers, body.to_vec()).await;
        assert_eq!(actual.as_u16(), status, "{request}: {problem}");
        assert!(problem["detail"].as_str().expect("a detail").contains(part), "{request}: {problem}");
        assert_eq!(header(&headers, "content-type"), "application/problem+json");
    }
    let unannounced = futures::stream::iter(vec![Ok::<_, io::Error>(Bytes::from(large))]);
    let (status, _, problem) = frontend.json(&format!("POST {FILES}"), &[], Body::from_stream(unannounced)).await;
    assert_eq!((status.as_u16(), &problem["limit_max"]), (413, &json!(FILE_BYTES_MAX)), "{problem}");
    assert_eq!(frontend.announced().await.len(), 0);
    frontend.node.stop().await;
}

#[tokio::test]
async fn form_field_is_never_changed_silently() {
    let frontend = TestFrontend::start().await;
    let part = |disposition: &str, value: &[u8]| {
        [format!("--b\r\ncontent-disposition: form-data; {disposition}\r\n\r\n").as_bytes(), value, b"\r\n"].concat()
    };
    let file = part("name=\"file\"; filename=\"a\"", b"data");
    let repeated = [part("name=\"tag\"", b"1"), part("name=\"tag\"", b"2")].concat();
    for (fields, expected) in [(repeated, "more than once"), (part("name=\"tag\"", b"\xff"), "not UTF-8")] {
        let form = [&fields[..], &file, b"--b--\r\n"].concat();
        let headers = [("content-type", "multipart/form-data; boundary=b")];
        let (status, _, problem) = frontend.json(&format!("POST {FILES}"), &headers, form).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{problem}");
        assert!(problem["detail"].as_str().is_some_and(|detail| detail.contains(expected)), "{problem}");
    }
    frontend.node.stop().await;
}
