//! Tests of the lists of pending events, delayed events and queued calls.

use super::*;

const ESCAPED: &str = "&lt;script&gt;alert('x')&lt;/script&gt;";

#[tokio::test]
async fn failed_events_are_listed_first_and_stay_text() {
    let fake = fake_cluster(false);
    let failed = get(&fake, "/groups/orders/billing").await.body;
    assert!(failed.contains(&format!("KeyError: {ESCAPED}")) && failed.contains("in 25 s"), "{failed}");
    assert!(!failed.contains("worker-1") && failed.contains("/billing?pending=all"), "{failed}");

    let all = get(&fake, "/groups/orders/billing?pending=all").await.body;
    assert!(all.contains("worker-1") && all.contains("KeyError") && !all.contains(HOSTILE), "{all}");
}

#[tokio::test]
async fn pending_events_are_retried_parked_or_skipped() {
    for (action, settlement) in [("retry", "retry_now"), ("park", "park"), ("skip", "skip")] {
        let fake = fake_cluster(false);
        let got =
            post(&fake, "/groups/orders/billing/pending", &format!("event=2/1200&event=3/7&do={action}&confirmed=yes"))
                .await;
        assert_eq!(
            got.headers[header::LOCATION],
            format!("/console/groups/orders/billing?by=pending-{action}&affected=2&unaffected=0")
        );
        assert_eq!(*fake.changes.lock(), [format!("{settlement} orders billing 2/1200 3/7")]);
    }
    for wrong in ["do=skip", "event=2/1200", "event=2/1200&do=drop", "event=2/1200&event=4294967296/1&do=skip"] {
        let fake = fake_cluster(false);
        let got = post(&fake, "/groups/orders/billing/pending", wrong).await;
        assert_eq!(got.status, StatusCode::BAD_REQUEST, "{wrong}");
        assert_eq!(got.body.contains("value=\"2/1200\" checked"), wrong.contains("2/1200"), "{wrong}");
        assert!(fake.changes.lock().is_empty(), "{wrong}");
    }
}

#[tokio::test]
async fn a_group_whose_event_keeps_failing_is_a_problem() {
    let fake = Arc::new(FakeBackend { has_failing_event: true, ..FakeBackend::new(false) });
    let page = get(&fake, "/groups/orders/billing").await.body;
    assert!(page.contains("state bad\">failing") && page.contains("Event 2/1200 has failed 7 times"), "{page}");
}

#[tokio::test]
async fn delayed_events_are_searched_and_listed_by_due_time() {
    let fake = fake_cluster(false);
    let first = get(&fake, "/topics/orders/delayed").await.body;
    assert!(first.contains(">1/8<") && first.contains(ESCAPED) && first.contains("?from=1%2F9"), "{first}");
    assert!(first.find(">1/8<") < first.find(">1/7<") && first.contains("reminder"), "{first}");
    let found = get(&fake, "/topics/orders/delayed?key=customer-7").await.body;
    assert!(found.contains("1 of 2 delayed events") && !found.contains(">1/8<"), "{found}");
    let last = get(&fake, "/topics/orders/delayed?from=1%2F9").await.body;
    assert!(last.contains(">1/9<") && last.contains("in 10 min") && !last.contains("next part"), "{last}");
}

#[tokio::test]
async fn queued_calls_are_listed() {
    let page = get(&fake_cluster(false), "/services/shop.Cart/queue").await.body;
    assert!(page.contains("The queue holds 731 requests") && page.contains(">Checkout<"), "{page}");
    assert!(page.contains(ESCAPED) && !page.contains(HOSTILE), "{page}");
}
