//! Tests of group seek, and of forms that are rejected.

use super::*;

#[tokio::test]
async fn a_group_seeks_to_each_kind_of_position() {
    for (form, change) in [
        ("to=earliest&partition=&offset=&time=", "seek billing Earliest None 0 0"),
        ("to=now", "seek billing Now None 0 0"),
        ("to=offset&partition=2&offset=+17", "seek billing Offset Some(2) 17 0"),
        ("to=time&time=1970-01-01T00:01", "seek billing Time None 0 60000"),
    ] {
        let fake = fake_cluster(false);
        let got = post(&fake, "/groups/orders/billing/seek", form).await;
        assert_eq!(got.headers[header::LOCATION], "/console/groups/orders/billing?moved=1", "{form}: {}", got.body);
        assert_eq!(*fake.changes.lock(), [change]);
    }
}

#[tokio::test]
async fn a_kafka_group_is_reset_and_deleted() {
    let fake = fake_cluster(false);
    let got = post(&fake, "/groups/kafka/seek?group=..%2Fa", "topic=orders&to=offset&offset=17").await;
    assert_eq!(got.headers[header::LOCATION], "/console/groups/kafka?group=..%2Fa&moved=2");
    let got = post(&fake, "/groups/kafka/delete?group=..%2Fa", "confirmed=yes").await;
    assert_eq!(got.headers[header::LOCATION], "/console/groups");
    assert_eq!(*fake.changes.lock(), ["seek Kafka ../a orders Offset 17", "delete Kafka ../a"]);
}

/// Checks that a page has one error and the input, and that no live update will replace them.
fn assert_rejected(got: &TestResponse, error: &str, input: &str) {
    let TestResponse { status, body, .. } = got;
    assert!(status.is_client_error(), "{status}: {body}");
    let notes: Vec<_> = body.split("role=\"alert\"").skip(1).map(|rest| rest.split("</p>").next().unwrap()).collect();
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
        ("/groups/orders/billing/parked", "event=3/1001/0/1&event=x", "Select 1 to", "value=\"3/1001/0/1\" checked"),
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
        ("/topics/orders/events?key=a&before=x", "search position", "value=\"a\""),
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
