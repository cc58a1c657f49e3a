//! Tests of group seek, and of forms that are repeated or rejected.

use super::*;

/// Returns the hidden fields of a page, as a form.
fn hidden_fields(body: &str) -> String {
    let fields = body.split("type=\"hidden\" name=\"").skip(1).map(|rest| {
        let parts: Vec<_> = rest.splitn(4, '"').collect();
        format!("{}={}", parts[0], parts[2])
    });
    fields.collect::<Vec<_>>().join("&")
}

#[tokio::test]
async fn a_seek_states_its_effect_and_waits_for_a_confirmation() {
    let seek = "/groups/orders/billing/seek";
    for (form, replays, skips, offsets) in [
        ("to=earliest&partition=&offset=&time=", "4\u{202f}800", "0", "{0: 0, 1: 0, 2: 0, 3: 0}"),
        ("to=now", "0", "102", "{0: 1200, 1: 1217, 2: 1234, 3: 1251}"),
        ("to=offset&partition=2&offset=+1210", "0", "10", "{2: 1210}"),
        ("to=offset&partition=2&offset=9999", "0", "34", "{2: 1234}"),
        ("to=time&time=1970-01-01T00:01", "4", "0", "{0: 1199, 1: 1199, 2: 1199, 3: 1199}"),
    ] {
        let fake = fake_cluster(false);
        let asked = post(&fake, seek, form).await.body;
        assert!(
            asked.contains(&format!("replays <strong>{replays} events</strong> and skips <strong>{skips} ")),
            "{asked}"
        );
        assert!(fake.changes.lock().is_empty(), "{form}");
        let got = post(&fake, seek, &hidden_fields(&asked)).await;
        assert_eq!(got.status, StatusCode::SEE_OTHER, "{form}: {}", got.body);
        assert_eq!(*fake.changes.lock(), [format!("seek billing {offsets}")]);
    }

    let fake = fake_cluster(false);
    let stale = post(&fake, seek, "offsets=2-1100&confirmed=99/0").await.body;
    assert!(stale.contains("the group has moved") && stale.contains("100 events"), "{stale}");
    let recreated = post(&fake, seek, "topic_id=999&offsets=2-1200&confirmed=999/999").await;
    assert!(recreated.body.contains("created again"), "{}", recreated.body);
    let internal = post(&fake, "/groups/orders.billing.parked/billing/seek", "offsets=0-9&confirmed=9/9").await;
    assert_rejected(&internal, "cannot be moved", "group billing of orders");
    assert!(fake.changes.lock().is_empty());
}

#[tokio::test]
async fn a_kafka_group_is_reset_and_deleted() {
    let fake = fake_cluster(false);
    let seek = format!("/groups/kafka/seek?group={}", query::encoded(HOSTILE));
    let asked = post(&fake, &seek, "topic=orders&to=offset&partition=1&offset=17").await.body;
    assert!(asked.contains("replays <strong>83 events") && !asked.contains(HOSTILE), "{asked}");
    assert_eq!(post(&fake, &seek, &hidden_fields(&asked)).await.status, StatusCode::SEE_OTHER);
    let got = post(&fake, "/groups/kafka/delete?group=..%2Fa", "confirmed=yes").await;
    assert_eq!(got.headers[header::LOCATION], "/console/groups");
    assert_eq!(*fake.changes.lock(), ["seek Kafka orders {1: 17}", "delete Kafka ../a"]);
}

#[tokio::test]
async fn each_form_of_a_page_runs_once() {
    let fake = fake_cluster(false);
    let console = Console::new(fake.clone(), Vec::new());
    let form = hidden_fields(&send_to(&console, Request::get("/console/schedules/wake"), "").await.body);
    let submit = async |action: &str| {
        let request =
            Request::post(format!("/console/schedules/wake/{action}")).header("sec-fetch-site", "same-origin");
        send_to(&console, request, &form).await
    };
    assert_eq!(submit("fire").await.status, StatusCode::SEE_OTHER);
    assert_rejected(&submit("fire").await, "already submitted", "Publish now");
    assert_eq!(submit("pause").await.status, StatusCode::SEE_OTHER);
    assert_eq!(*fake.changes.lock(), ["fire wake", "schedule wake paused=false"]);
}

#[tokio::test]
async fn a_viewer_who_only_reads_is_offered_no_action() {
    let fake = Arc::new(FakeBackend { is_restricted: true.into(), ..FakeBackend::new(false) });
    for (path, _) in PAGES {
        let body = get(&fake, path).await.body;
        for action in ["method=\"post\"", "type=\"checkbox\"", "Tap live calls", "/call/"] {
            assert!(!body.contains(action), "{path} has {action}: {body}");
        }
    }
}

/// Checks that a page has one error and the input, and that no live update will replace them.
fn assert_rejected(got: &TestResponse, error: &str, input: &str) {
    let TestResponse { status, body, .. } = got;
    assert!(status.is_client_error(), "{status}: {body}");
    let (_, content) = body.split_once("<main").unwrap();
    let notes: Vec<_> =
        content.split("role=\"alert\"").skip(1).map(|rest| rest.split("</p>").next().unwrap()).collect();
    assert!(matches!(notes[..], [note] if note.contains(error)), "no {error:?}: {body}");
    assert!(body.contains(input) && !body.contains(HOSTILE) && !body.contains("data-live"), "no {input:?}: {body}");
}

#[tokio::test]
async fn a_rejected_post_keeps_its_input() {
    let seek = "/groups/orders/billing/seek";
    let call = "/services/shop.Cart/call/shop.Cart/Get";
    let kafka = |action: &str| format!("/groups/kafka/{action}?group={}", query::encoded(HOSTILE));
    for (path, form, error, input) in [
        (kafka("seek").as_str(), "topic=payments&to=now&offset=5", "does not apply", "value=\"payments\" selected"),
        (kafka("delete").as_str(), "", "to confirm", "Delete group"),
        ("/topics/orders/publish", "key=%22%3Ea&data=", "no data", "name=\"key\" value=\"&quot;&gt;a\""),
        ("/topics/payments/publish", "data=%0A%3C/textarea%3E", "no role", "\n\n&lt;/textarea&gt;</textarea>"),
        ("/topics/gone/publish", "data=tea", "no topic", "<textarea name=\"data\">\ntea</textarea>"),
        (seek, "to=offset&offset=-1", "Offset &quot;-1&quot;", "value=\"offset\" selected"),
        (seek, "to=offset&partition=1", "is empty", "value=\"1\""),
        (seek, "to=now&offset=5", "does not apply", "value=\"5\""),
        (seek, "to=time&time=soon", "not a valid time", "value=\"soon\""),
        (seek, "to=now&partition=4294967296", "Partition", "value=\"4294967296\""),
        (seek, "partition=3", "Choose a position", "value=\"3\""),
        ("/groups/orders/billing/parked", "event=0/1&event=x&do=retry", "Select 1 to", "value=\"0/1\" checked"),
        (call, "timeout=5&metadata=no+colon", "metadata", "\nno colon</textarea>"),
        (call, "timeout=99&message=mine", "Invalid timeout", "\nmine</textarea>"),
    ] {
        let fake = fake_cluster(false);
        assert_rejected(&post(&fake, path, form).await, error, input);
        assert!(fake.changes.lock().is_empty(), "{path} {form}");
    }
}

#[tokio::test]
async fn a_rejected_query_keeps_its_input() {
    for (path, error, input) in [
        ("/topics/orders/events?key=a&filter=colour", "filter at character", "value=\"colour\""),
        ("/topics/orders/events?key=a&partition=9", "Partition 9 does not exist", "value=\"a\""),
        ("/topics/orders/events?key=a&before=x", "position in this link", "value=\"a\""),
        ("/topics/orders/events?offset=7", "requires a partition", "value=\"7\""),
        ("/topics/payments/events?key=a", "no role", "value=\"a\""),
        ("/flow?within=soon", "not a valid duration", "value=\"soon\""),
        ("/flow/orders/billing?within=soon", "not a valid duration", "value=\"soon\""),
        ("/why?about=nothing", "no such subject", "value=\"nothing\""),
        ("/topics?q=ord&namespace=a+b", "namespace", "value=\"ord\""),
    ] {
        assert_rejected(&get(&fake_cluster(false), path).await, error, input);
    }
}

#[tokio::test]
async fn a_wrong_token_does_not_lose_the_requested_page() {
    let fake = Arc::new(FakeBackend { visitor: Viewer::Anonymous, ..FakeBackend::new(false) });
    let got = post(&fake, "/sign-in", "token=wrong-token&next=%2Fconsole%2Fgroups").await;
    assert_rejected(&got, "not known", "value=\"/console/groups\"");
    assert!(!got.body.contains("wrong-token"));
}

#[tokio::test]
async fn a_key_is_published_with_its_spaces() {
    let fake = fake_cluster(false);
    post(&fake, "/topics/orders/publish", "key=a+&data=new").await;
    assert_eq!(fake.published.lock().take().expect("an event was published").key, "a ");
}
