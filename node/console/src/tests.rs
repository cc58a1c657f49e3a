//! Tests of the console's pages, forms and access checks, against a fake backend.

mod diagnosis;
mod fake;
mod forms;
mod pending;

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt, Full};

use super::*;
use fake::{FakeBackend, HOSTILE, TOKEN};

/// The paths of all pages, each with text that it must contain if the cluster has data.
const PAGES: [(&str, &str); 38] = [
    ("", "The disk of weft-3 is full"),
    ("", "7.0 GiB"),
    ("/topics", "payments"),
    ("/topics/orders", "customer-1250"),
    ("/topics/orders/events", "The newest 50 of 4\u{202f}902 events"),
    ("/topics/orders/events?partition=2&offset=1201", "customer-1201"),
    ("/topics/orders/events?since=2026-12-20T08:00", "customer-1199"),
    ("/groups", "billing"),
    ("/groups", "href=\"/console/groups/kafka?group=%3Cscript%3Ealert%28%27x%27%29%3C%2Fscript%3E\">&lt;script&gt;"),
    ("/groups?q=payments", "<td class=\"n\">977</td>"),
    ("/topics/orders", "<td class=\"n\">913</td>"),
    ("/groups/kafka?group=%3Cscript%3Ealert('x')%3C/script%3E", "<dt>Lag</dt><dd>977</dd>"),
    ("/groups/kafka?group=%3Cscript%3Ealert('x')%3C/script%3E", "orders: 0, 1"),
    ("/groups/orders/billing", "card refused"),
    ("/groups/orders/billing", "<dt>In flight</dt><dd>24</dd>"),
    ("/services", "thrift:Stock"),
    ("/services/shop.Cart", "connection refused"),
    ("/services/shop.Cart", "<dt>UNAVAILABLE</dt><dd>34</dd>"),
    ("/services/shop.Cart/call/shop.Cart/Get", "&quot;items&quot;: [\n    {\n"),
    ("/flow", "shop.Audit"),
    ("/flow", "Service calls"),
    ("/flow?within=200ms", "consumers needed"),
    ("/flow/orders/billing?within=200ms", "Consumers needed for a p99 of 200 ms: <strong>4</strong>"),
    ("/schedules", "0 8 * * *"),
    ("/schedules/wake", "good morning"),
    ("/handlers", "waiting for an instance"),
    ("/observers", "dashboard"),
    ("/map", "<svg class=\"map\""),
    ("/map", "<title>source /shop</title>"),
    ("/topics/orders/events?format=xml", "&lt;data&gt;tea"),
    ("/topics/orders/events?format=xml", "/events/3/1250?format=xml"),
    ("/topics/orders/events/1/1201?format=xml", "&lt;data&gt;tea"),
    ("/topics/orders/events/1/1201", "espresso"),
    ("/topics/orders/events/1/1201", "/console/why?about=orders%2F1%2F1201"),
    ("/topics/orders/events/1/1202", "&quot;order&quot;: 18"),
    ("/why?about=node+n1", "node:n1 is owned"),
    ("/why?about=orders/3", "did not respond (shard 3, epoch 8)"),
    ("/topics/orders", "/console/why?about=orders%2F3"),
];

/// The browser's address.
const FROM: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 5_000);

struct TestResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

async fn send(fake: &Arc<FakeBackend>, request: http::request::Builder, form: &str) -> TestResponse {
    let console = Console::new(fake.clone(), Vec::new());
    if !fake.is_empty {
        fake::incident::record(&console);
    }
    send_to(&console, request, form).await
}

async fn send_to(console: &Console, request: http::request::Builder, form: &str) -> TestResponse {
    let request = request.header("host", "127.0.0.1:7403").body(Full::new(Bytes::from(form.to_owned()))).unwrap();
    let (parts, body) = console.respond(request, FROM, CancellationToken::new()).await.into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    TestResponse { status: parts.status, headers: parts.headers, body: without_labels(&body) }
}

/// Removes the labels of table cells, so that a test can match a row by its values.
fn without_labels(html: &str) -> String {
    let mut parts = html.split(" data-label=\"");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |html, part| html + part.split_once('"').unwrap().1)
}

async fn get(fake: &Arc<FakeBackend>, path: &str) -> TestResponse {
    send(fake, Request::get(format!("/console{path}")), "").await
}

async fn post(fake: &Arc<FakeBackend>, path: &str, form: &str) -> TestResponse {
    let request = Request::post(format!("/console{path}"));
    send(fake, request.header("origin", "http://127.0.0.1:7403").header("sec-fetch-site", "same-origin"), form).await
}

fn fake_cluster(is_empty: bool) -> Arc<FakeBackend> {
    Arc::new(FakeBackend::new(is_empty))
}

#[tokio::test]
async fn every_page_renders_its_data_with_security_headers() {
    for (path, word) in PAGES {
        let got = get(&fake_cluster(false), path).await;
        assert_eq!(got.status, StatusCode::OK, "{path}: {}", got.body);
        assert!(got.body.contains(word), "{path} has no {word:?}: {}", got.body);
        assert_eq!(got.body.matches("<h1>").count(), 1, "{path}");
        assert_eq!(got.body.matches("method=\"post\"").count(), got.body.matches("name=\"once\"").count(), "{path}");
        assert!(got.body.contains("Namespace <strong>default<") && got.body.contains(">eu</a>"), "{path}");
        assert!(got.body.len() < 100 << 10, "{path} has {} bytes", got.body.len());
        assert!(!got.body.contains("<script>") && !got.body.contains("style=\""), "{path}: {}", got.body);
        assert_eq!(got.headers[header::X_CONTENT_TYPE_OPTIONS], "nosniff", "{path}");
        let policy = got.headers[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
        assert!(policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"), "{path}: {policy}");
        assert!(!policy.contains("inline") && !policy.contains("eval"), "{path}: {policy}");
    }
}

#[tokio::test]
async fn empty_pages_suggest_next_command() {
    for (path, command) in [
        ("/topics", "weft topic create"),
        ("/topics/orders", "weft publish orders"),
        ("/groups", "weft subscribe"),
        ("/groups/orders/billing", "weft subscribe orders --group billing"),
        ("/services", "weft service register"),
        ("/services/shop.Cart", "weft service register shop.Cart"),
        ("/schedules", "weft schedule create"),
        ("/handlers", "weft handler bind"),
        ("/observers", "weft subscribe"),
        ("/map", "weft handler bind"),
        ("/map", "weft-caller"),
        ("/flow", "weft subscribe orders --group billing"),
        ("/flow/orders/billing", "No measurements"),
        ("/topics/orders/events", "No events."),
        ("", "healthy"),
    ] {
        let got = get(&fake_cluster(true), path).await;
        assert_eq!(got.status, StatusCode::OK, "{path}");
        assert!(got.body.contains(command), "{path} has no {command:?}: {}", got.body);
    }
}

#[tokio::test]
async fn unreadable_topic_is_not_shown_as_empty() {
    let got = get(&fake_cluster(false), "/topics/payments").await;
    assert_eq!(got.status, StatusCode::OK);
    assert!(got.body.contains("There is no role that allows it."), "{}", got.body);
    assert!(!got.body.contains("This topic is empty"), "{}", got.body);
}

#[tokio::test(start_paused = true)]
async fn the_map_reads_events_once_in_a_minute() {
    let fake = fake_cluster(false);
    let console = Console::new(fake.clone(), Vec::new());
    let query = Query::new(&http::Uri::from_static("/console/map"));
    for (after_s, reads) in [(0, true), (59, false), (2, true)] {
        tokio::time::advance(std::time::Duration::from_secs(after_s)).await;
        console.page(&query).await;
        assert_eq!(std::mem::take(&mut *fake.browsed.lock()) > 0, reads, "after {after_s} s");
    }
}

#[tokio::test]
async fn escapes_event_content() {
    for path in ["/topics/orders/events/1/1200", "/topics/orders", "/groups/orders/billing", "/map"] {
        let got = get(&fake_cluster(false), path).await;
        assert!(!got.body.contains(HOSTILE), "{path}");
        assert!(got.body.contains("&lt;script&gt;alert('x')&lt;/script&gt;"), "{path}: {}", got.body);
    }
}

#[tokio::test]
async fn missing_objects_and_invalid_parameters_get_error_pages() {
    for (path, expected) in [
        ("/topics/none", "There is no topic default/none"),
        ("/groups/orders/none", "There is no group none"),
        ("/services/none", "There is no service default/none"),
        ("/schedules/none", "There is no schedule"),
        ("/flow/orders/none", "There is no group none"),
        ("/services/shop.Cart/call/shop.Cart/None", "shop.Cart has no method None"),
        ("/topics/orders/events/1/x", "has no event 1/x"),
        ("/nothing", "This page does not exist"),
    ] {
        let got = get(&fake_cluster(false), path).await;
        assert_eq!(got.status, StatusCode::NOT_FOUND, "{path}");
        assert!(got.body.contains(expected) && got.body.contains("<h1>Not Found</h1>"), "{path}: {}", got.body);
    }
    for wrong in [
        "topics/orders/events?offset=7",
        "topics/orders/events?partition=x",
        "topics/orders/events?since=yesterday",
        "topics/orders/events?format=yaml",
        "flow?within=soon",
    ] {
        let got = get(&fake_cluster(false), &format!("/{wrong}")).await;
        assert_eq!(got.status, StatusCode::BAD_REQUEST, "{wrong}: {}", got.body);
    }
}

#[tokio::test]
async fn forms_apply_change_and_redirect() {
    for (path, form, change, next) in [
        (
            "/topics/orders/publish",
            "key=a&data=one%0D%0Atwo",
            "publish orders one\ntwo",
            "/topics/orders/events/2/1201",
        ),
        ("/groups/orders/billing/pause", "paused=true", "billing paused=true", "/groups/orders/billing"),
        ("/groups/orders/billing/pause", "paused=false", "billing paused=false", "/groups/orders/billing"),
        ("/schedules/wake/pause", "paused=true", "schedule wake paused=true", "/schedules/wake"),
        ("/schedules/wake/fire", "", "fire wake", "/topics/orders/events/1/1217"),
    ] {
        let fake = fake_cluster(false);
        let got = post(&fake, path, form).await;
        assert_eq!(got.status, StatusCode::SEE_OTHER, "{path}: {}", got.body);
        assert_eq!(got.headers[header::LOCATION], format!("/console{next}"), "{path}");
        assert_eq!(*fake.changes.lock(), [change], "{path}");
    }
}

#[tokio::test]
async fn parked_events_are_retried_or_dropped() {
    let listed = get(&fake_cluster(false), "/groups/orders/billing").await.body;
    assert!(
        listed.contains("value=\"0/1\"") && listed.contains("/orders.billing.parked/events/0/2\">3/1002<"),
        "{listed}"
    );
    for (action, changes) in [
        ("retry", &["retry_parked orders billing 0/1 0/2"][..]),
        ("drop", &["skip orders.billing.parked billing 0/1 0/2"][..]),
    ] {
        let fake = fake_cluster(false);
        let form = format!("event=0/1&event=0%2F2&do={action}");
        let asked = post(&fake, "/groups/orders/billing/parked", &form).await.body;
        assert!(asked.contains("2 events of group billing?") && fake.changes.lock().is_empty(), "{asked}");
        let form = form + "&confirmed=yes";
        let got = post(&fake, "/groups/orders/billing/parked", &form).await;
        let next = format!("/console/groups/orders/billing?by=parked-{action}&affected=2&unaffected=0");
        assert_eq!(got.headers[header::LOCATION], next, "{action}: {}", got.body);
        assert_eq!(*fake.changes.lock(), changes, "{action}");
    }
    for wrong in ["do=retry", "event=1&do=drop"] {
        let fake = fake_cluster(false);
        assert_eq!(
            post(&fake, "/groups/orders/billing/parked", wrong).await.status,
            StatusCode::BAD_REQUEST,
            "{wrong}"
        );
        assert!(fake.changes.lock().is_empty(), "{wrong}");
    }
}

#[tokio::test]
async fn call_form_invokes_method_and_shows_outcome() {
    let fake = fake_cluster(false);
    let get = "/services/shop.Cart/call/shop.Cart/Get?namespace=eu";
    let got = post(&fake, get, "timeout=5&message=%7B%22id%22%3A%0D%0A%22c7%22%7D").await;
    assert_eq!(got.status, StatusCode::OK, "{}", got.body);
    assert_eq!(*fake.changes.lock(), ["/v1/call/shop.Cart/Get?timeout=5s&namespace=eu {\"id\":\n\"c7\"}"]);
    assert!(got.body.contains("&quot;c7&quot;}</textarea>"), "the form keeps the request: {}", got.body);
    assert!(got.body.contains("&quot;note&quot;: &quot;&lt;script&gt;") && !got.body.contains(HOSTILE), "{}", got.body);
    assert!(!got.body.contains("data-live"), "a live update would discard the response");

    let refused = post(&fake, get, "timeout=5&message=none").await.body;
    assert!(refused.contains("NOT_FOUND") && refused.contains("no cart &lt;script&gt;"), "{refused}");
    let watched = post(&fake, "/services/shop.Cart/call/shop.Cart/Watch", "timeout=5&message=").await.body;
    assert!(watched.contains("&quot;count&quot;: 1") && watched.contains("&quot;count&quot;: 2"), "{watched}");

    let made = fake.changes.lock().len();
    for wrong in ["timeout=0", "timeout=61", "message=x"] {
        assert_eq!(post(&fake, get, wrong).await.status, StatusCode::BAD_REQUEST, "{wrong}");
    }
    assert_eq!(fake.changes.lock().len(), made, "nothing was called");
}

#[tokio::test]
async fn suggests_cli_call_for_service_without_reflection() {
    let fake = fake_cluster(false);
    let got = get(&fake, "/services/shop.Audit").await.body;
    assert!(got.contains("there is no gRPC reflection") && got.contains("--proto"), "{got}");
}

#[tokio::test]
async fn rejects_cross_site_posts() {
    let fake = fake_cluster(false);
    for path in ["/console/topics/orders/publish", "/console/services/shop.Cart/call/shop.Cart/Get"] {
        let request = || Request::post(path);
        for request in [
            request(),
            request().header("origin", "http://evil.example").header("sec-fetch-site", "cross-site"),
            request().header("origin", "http://127.0.0.1:8080").header("sec-fetch-site", "same-site"),
        ] {
            let got = send(&fake, request, "data=x&message=&timeout=5").await;
            assert_eq!(got.status, StatusCode::FORBIDDEN, "{}", got.body);
        }
    }
    assert!(fake.changes.lock().is_empty());
}

#[tokio::test]
async fn a_foreign_host_learns_no_namespace() {
    let got = send(&fake_cluster(false), Request::get("/console").header("host", "other.example"), "").await;
    assert!(got.status == StatusCode::MISDIRECTED_REQUEST && !got.body.contains(">eu<"), "{}", got.body);
}

#[tokio::test]
async fn sign_in_grants_permissions_of_token() {
    let mut fake = FakeBackend::new(false);
    fake.visitor = Viewer::Anonymous;
    let fake = Arc::new(fake);
    let shut = get(&fake, "/topics?namespace=eu").await;
    assert_eq!(shut.status, StatusCode::UNAUTHORIZED);
    assert!(
        shut.body.contains("value=\"/console/topics?namespace=eu\"") && !shut.body.contains("payments"),
        "{}",
        shut.body
    );
    let wrong = post(&fake, "/sign-in", "token=x").await;
    assert!(
        wrong.status == StatusCode::UNAUTHORIZED && wrong.body.contains("the token is not known"),
        "{}",
        wrong.body
    );
    assert!(!wrong.headers.contains_key(header::SET_COOKIE));

    let form = format!("token={TOKEN}&next=%2Fconsole%2Ftopics");
    let entered = post(&fake, "/sign-in", &form).await;
    assert_eq!(
        (entered.status, &entered.headers[header::LOCATION]),
        (StatusCode::SEE_OTHER, &"/console/topics".parse().unwrap())
    );
    let cookie = format!("weft-token-7403={TOKEN}; Path=/console; HttpOnly; SameSite=Strict");
    assert_eq!(entered.headers[header::SET_COOKIE], cookie);
    let within_tls = Request::post("/console/sign-in").header("origin", "https://127.0.0.1:7403");
    assert_eq!(send(&fake, within_tls, &form).await.headers[header::SET_COOKIE], format!("{cookie}; Secure"));
    assert_eq!(send(&fake, Request::post("/console/sign-in"), &form).await.status, StatusCode::FORBIDDEN);

    let with = |token: &str| Request::get("/console/topics").header("cookie", format!("a=b; weft-token-7403={token}"));
    let seen = send(&fake, with(TOKEN), "").await;
    assert!(
        seen.body.contains("payments") && seen.body.contains("alice") && seen.body.contains("Sign out"),
        "{}",
        seen.body
    );
    let over = send(&fake, with("another"), "").await;
    assert!(over.status == StatusCode::UNAUTHORIZED && over.body.contains("the token is not known"), "{}", over.body);
    let left = post(&fake, "/sign-out", "").await;
    assert!(
        left.headers[header::SET_COOKIE].to_str().unwrap().starts_with("weft-token-7403=; ")
            && left.status == StatusCode::SEE_OTHER
    );
    assert_eq!(post(&fake, "/topics/orders/publish", "data=x").await.status, StatusCode::UNAUTHORIZED);
    assert!(fake.changes.lock().is_empty());
}

#[tokio::test]
async fn rejects_form_over_limit() {
    let fake = fake_cluster(false);
    let got = post(&fake, "/topics/orders/publish", &format!("data={}", "x".repeat(300 << 10))).await;
    assert_eq!(got.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(fake.changes.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn live_page_streams_changes_up_to_stream_limit() {
    let console = Console::new(fake_cluster(false), Vec::new());
    let follow = |closing: &CancellationToken| {
        let request = Request::get("/console/topics").header("accept", "text/event-stream");
        console.respond(request.body(Full::<Bytes>::default()).unwrap(), FROM, closing.clone())
    };
    let closing = CancellationToken::new();
    let mut body = follow(&closing).await.into_body();
    let first = body.frame().await.expect("an event").unwrap().into_data().unwrap();
    assert!(first.starts_with(b"data: <h1>Topics</h1>") && first.ends_with(b"\n\n"), "{first:?}");
    closing.cancel();
    assert!(body.frame().await.is_none(), "it ends with the connection");
    drop(body);

    let mut open = Vec::new();
    let refused = loop {
        let response = follow(&CancellationToken::new()).await;
        if response.status() != StatusCode::OK {
            break response.status();
        }
        open.push(response);
    };
    assert_eq!((open.len(), refused), (16, StatusCode::SERVICE_UNAVAILABLE));
    open.pop();
    assert_eq!(follow(&CancellationToken::new()).await.status(), StatusCode::OK, "a slot is free again");
}

#[tokio::test]
async fn live_updates_require_authorization() {
    let mut fake = FakeBackend::new(false);
    fake.visitor = Viewer::Anonymous;
    let request = Request::get("/console/topics").header("accept", "text/event-stream").header("host", "127.0.0.1");
    let request = request.body(Full::<Bytes>::default()).unwrap();
    let response = Console::new(Arc::new(fake), Vec::new()).respond(request, FROM, CancellationToken::new()).await;
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "event: reload\ndata:\n\n");
}
