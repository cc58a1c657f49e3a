//! Tests of states, problems, charts and event search.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::*;

#[tokio::test]
async fn degraded_services_and_groups_are_shown_with_their_causes() {
    for (path, expected) in [
        ("", "href=\"/console/services/shop.Cart\">shop.Cart</a>"),
        ("", "No consumers are connected, and the lag has grown to"),
        ("", "The calls of weft-3 are missing"),
        ("", "<span class=\"state bad\">not running</span></td><td class=\"n\">95"),
        ("", "Error rate, last 60 minutes: peak 43%"),
        ("/services", "<span class=\"state bad\">many errors</span>"),
        (
            "/services",
            "<td class=\"n\">400</td><td class=\"n\">57%</td><td class=\"n\">7.0 ms</td><td class=\"n\">42 ms</td>",
        ),
        ("/services/shop.Cart", "ejected</span><small>by weft-1, weft-2: 5 consecutive failures"),
        ("/services/shop.Cart", "<td>version=v2</td><td class=\"n\">1</td><td class=\"n\">50%</td>"),
        ("/services/shop.Cart", "<td>Get</td>"),
        ("/services/shop.Cart", "<dt>Waiting</dt><dd>719</dd></div><div><dt>In progress</dt><dd>12</dd>"),
        ("/services/shop.Cart", "Latency, last 60 minutes"),
        ("/services/shop.Audit", "<dt>Moving</dt><dd><span class=\"state warning\">1</span>"),
        ("/groups", "<span class=\"state bad\">no consumers, lag growing</span>"),
        ("/groups/orders/search", "Lag, last 60 minutes"),
        ("/groups/orders/billing", "No history yet."),
        ("", "Its offsets have not advanced in the last minute, with a lag of 977 events."),
        ("", "Open for 95 s. The readers of its partitions wait"),
        ("/topics/orders", "Open Kafka transactions"),
        ("", "Its dead-letter topic has grown by 30 events in the last 5 minutes."),
        ("/topics/orders", "<span class=\"state bad\">stalled</span>"),
        ("/groups/kafka?group=%3Cscript%3Ealert('x')%3C/script%3E", "Lag, last 60 minutes: peak 977"),
        ("/services/shop.Cart", "<td>shop.Cart/Get</td><td class=\"n\">300</td><td class=\"n\">100%</td>"),
        ("/map", "(Kafka)</title><rect class=\"bad\""),
        ("/map", "<title>shop.Cart</title><rect class=\"bad\""),
        ("/map", "<td class=\"n\">399</td><td class=\"n\">57%</td>"),
    ] {
        let body = get(&fake_cluster(false), path).await.body;
        assert!(body.contains(expected) && !body.contains(HOSTILE), "{path} has no {expected:?}: {body}");
    }
    assert!(get(&fake_cluster(true), "").await.body.contains("No problems found"));
}

#[tokio::test]
async fn the_map_joins_callers_with_their_services_and_shows_any_plaintext() {
    let body = get(&fake_cluster(false), "/map").await.body;
    for expected in [
        "<g class=\"call good\"><title>shop.Cart calls storage/tcp:postgres: encrypted<",
        "<g class=\"call warning\"><title>shop.Cart calls storage/tcp:redis: plaintext from caller<",
        "<g class=\"call good failing\"><title>shop.Cart calls storage/tcp:vault: encrypted, 1 denied<",
        "<g class=\"call bypass\"><title>shop.Cart connects to 192.0.2.1 outside the mesh<",
        "<small>as cart-canary</small>",
    ] {
        assert!(body.contains(expected), "no {expected}: {body}");
    }
    assert!(!body.contains("stranger"), "that call does not touch this namespace");
}

#[tokio::test]
async fn tables_begin_with_the_worst_row_unless_another_order_is_requested() {
    for (path, first, second) in [
        ("/services/shop.Cart", "<td>version=v2<", "<td>version=v1<"),
        ("/services/shop.Cart?sort=subset", "<td>version=v1<", "<td>version=v2<"),
        ("/groups", ">search</a>", ">billing</a>"),
    ] {
        let body = get(&fake_cluster(false), path).await.body;
        assert!(body.find(first).unwrap() < body.find(second).unwrap(), "{path}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn records_history_without_open_pages() {
    let console = Console::new(fake_cluster(false), Vec::new());
    tokio::time::timeout(SAMPLE_INTERVAL * 7 / 2, console.record_history()).await.expect_err("it does not end");
    assert_eq!(console.history().points(&SeriesKey::Calls).iter().filter(|point| point.rate > 0.0).count(), 4);
}

#[tokio::test]
async fn history_and_problems_require_a_role() {
    let fake = Arc::new(FakeBackend { visitor: Viewer::Anonymous, ..FakeBackend::new(false) });
    let got = get(&fake, "").await;
    assert_eq!(got.status, StatusCode::UNAUTHORIZED);
    assert!(!got.body.contains("shop.Cart") && !got.body.contains("<figure"), "{}", got.body);
}

#[tokio::test]
async fn sampled_kafka_groups_need_permission() {
    let fake = fake_cluster(false);
    fake.is_restricted.store(true, Ordering::Relaxed);
    for path in ["", "/map"] {
        assert!(!get(&fake, path).await.body.contains("/groups/kafka"), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tap_collects_calls_while_its_page_is_open() {
    let fake = fake_cluster(false);
    let console = Console::new(fake.clone(), Vec::new());
    let view = async |method: &str| {
        let uri = format!("/console/services/shop.Cart/tap?method={method}").parse().unwrap();
        without_labels(&console.page(&Query::new(&uri)).await.content().into_string())
    };
    let open_taps = || Arc::strong_count(&fake.taps) - 1;
    assert!(view("0").await.contains("0 attempts since"));
    for _ in 0..3 {
        tokio::time::sleep(taps::IDLE_TIMEOUT / 2).await;
        let page = view("0").await;
        assert!(page.contains("63 attempts since") && page.contains("client-error</span></td><td>404<"), "{page}");
        assert!(page.contains("GET /10/") && !page.contains("GET /9/") && !page.contains(HOSTILE), "{page}");
        assert_eq!(open_taps(), 1);
    }
    let paused = view("0&paused=1").await;
    for method in 1..9 {
        assert_eq!(view(&method.to_string()).await.contains("which is the maximum"), method == 8);
    }

    fake.is_restricted.store(true, Ordering::Relaxed);
    let page = view("0").await;
    assert!(page.contains("no role that allows tap") && !page.contains("GET /"), "{page}");
    tokio::time::sleep(taps::IDLE_TIMEOUT * 2).await;
    assert_eq!(open_taps(), 0);

    fake.is_restricted.store(false, Ordering::Relaxed);
    assert!(paused.contains("GET /10/") && view("0&paused=1").await == paused, "a pause outlasts its tap");
}

#[tokio::test]
async fn silent_owners_are_not_mistaken_for_an_empty_topic() {
    let fake = fake_cluster(false);
    fake.owners_are_silent.store(true, Ordering::Relaxed);
    let topic = get(&fake, "/topics/orders").await.body;
    assert!(topic.contains("No response from the owners of 4 of 4 partitions"), "{topic}");
    assert!(topic.contains("<dt>Events</dt><dd>–</dd>") && !topic.contains("This topic is empty"), "{topic}");
    let group = get(&fake, "/groups/orders/billing").await.body;
    assert!(group.contains("<dt>Lag</dt><dd>–</dd>") && !group.contains("No parked events"), "{group}");
    assert!(!get(&fake, "/groups/orders/search").await.body.contains("No consumers are connected"));
    assert_eq!(get(&fake, "/topics/orders/events?key=a").await.status, StatusCode::SERVICE_UNAVAILABLE);
}

/// Follows a search to its end. Returns the events found, and the number of pages.
async fn search(fake: &Arc<FakeBackend>, parameters: &str) -> (Vec<String>, usize) {
    let mut next = Some(format!("/topics/orders/events?{parameters}"));
    let mut found = Vec::new();
    let mut pages = 0;
    while let Some(path) = next {
        let TestResponse { status, body, .. } = get(fake, &path).await;
        assert!(status == StatusCode::OK && !body.contains("data-live") && pages < 500, "{path}: {body}");
        let target = |rest: &str| rest.split('"').next().unwrap().replace("&amp;", "&");
        found.extend(body.split("href=\"/console/topics/orders/events/").skip(1).map(target));
        next = body.split_once("rel=\"next\" href=\"/console").map(|(_, rest)| target(rest));
        assert_eq!(body.contains("The search is complete"), next.is_none(), "{body}");
        pages += 1;
    }
    (found, pages)
}

#[tokio::test]
async fn a_search_returns_each_match_once() {
    let fake = fake_cluster(false);
    let (found, pages) = search(&fake, "key=customer-7").await;
    assert_eq!((found.len(), pages), (4, 1), "a key can be in any partition: {found:?}");
    assert_eq!(search(&fake, "key=customer-7&filter=type+%3D+other").await, (vec![], 1));

    let (found, pages) = search(&fake, "filter=header.tenant&since=2026-12-20T06:44:00").await;
    let since = |partition: u64| (1_040..1_200 + partition * 17).map(move |offset| format!("{partition}/{offset}"));
    assert_eq!((found.len(), found[0].as_str(), pages), (742, "3/1250", 15));
    assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), (0..4).flat_map(since).collect());

    let (found, _) = search(&fake, "filter=header.tenant&partition=0&offset=1198").await;
    assert_eq!(found, ["0/1199", "0/1198"]);
}

#[tokio::test]
async fn a_search_of_large_events_stops_at_its_limit_and_continues() {
    let fake = Arc::new(FakeBackend { event_bytes: 1 << 20, ..FakeBackend::new(false) });
    let first = get(&fake, "/topics/orders/events?key=customer-7&partition=0").await.body;
    assert!(
        first.contains("0 matches in the newest 56 events of partition 0. Not searched yet: 1\u{202f}144"),
        "{first}"
    );
    assert!(first.contains("1144 to 1199"), "{first}");
    assert_eq!(search(&fake, "key=customer-7&partition=0").await, (vec!["0/7".to_owned()], 22));
}
