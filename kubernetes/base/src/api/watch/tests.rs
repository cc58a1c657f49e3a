//! Tests of a watch against a server with scripted responses.

use std::convert::Infallible;

use http::{Request, Response};
use k8s_openapi::api::core::v1::Namespace;
use kube::ResourceExt;
use kube::api::PartialObjectMeta;
use kube::client::Body;
use serde_json::{Value, json};

use super::*;

type Reply = (u16, Value);

/// Returns the names of the objects that a watch reports, if the server gives these replies in order and then none.
fn watch_of(replies: impl IntoIterator<Item = Reply>) -> BoxStream<'static, Event<String>> {
    let mut replies = Vec::from_iter(replies).into_iter();
    let server = tower::service_fn(move |_: Request<Body>| {
        let reply = replies.next();
        async move {
            let Some((status, body)) = reply else { return std::future::pending().await };
            let body = Body::from(format!("{body}\n").into_bytes());
            Ok::<_, Infallible>(Response::builder().status(status).body(body).expect("a valid status"))
        }
    });
    let api = Api::<PartialObjectMeta<Namespace>>::all(Client::new(server, "default"));
    follow(Box::new(move || changes(api.clone())), |object| object.name_any())
}

fn object(name: &str) -> Value {
    json!({"metadata": {"name": name, "resourceVersion": "2"}})
}

fn page(name: &str, next: &str) -> Reply {
    (200, json!({"metadata": {"resourceVersion": "1", "continue": next}, "items": [object(name)]}))
}

fn change(kind: &str, object: &Value) -> Reply {
    (200, json!({"type": kind, "object": object}))
}

fn failure(code: u16) -> Reply {
    (code, json!({"kind": "Status", "status": "Failure", "message": "no", "code": code}))
}

fn listed(names: &[&str]) -> Event<String> {
    Event::Listed(names.iter().map(|name| (*name).to_owned()).collect())
}

fn failed(code: u16) -> Event<String> {
    Event::Failed(ApiError::Status { code, message: "no".into() })
}

/// Returns the events of the next hour.
async fn events(watch: BoxStream<'static, Event<String>>) -> Vec<Event<String>> {
    watch.take_until(sleep(Duration::from_secs(3_600))).collect().await
}

#[tokio::test(start_paused = true)]
async fn a_list_is_reported_only_when_it_is_complete() {
    let replies = [page("a", "more"), failure(500), page("b", "more"), page("c", ""), change("DELETED", &object("b"))];
    assert_eq!(events(watch_of(replies)).await, [failed(500), listed(&["b", "c"]), Event::Deleted("b".into())]);
}

#[tokio::test(start_paused = true)]
async fn every_failure_is_followed_by_a_list() {
    for code in [403, 503, 504] {
        let replies = [page("a", ""), failure(code), page("b", "")];
        assert_eq!(events(watch_of(replies)).await, [listed(&["a"]), failed(code), listed(&["b"])]);
    }
    let replies = [page("a", ""), change("ADDED", &json!({"metadata": 7})), page("b", "")];
    let [_, Event::Failed(_), last] = &events(watch_of(replies)).await[..] else { panic!("the object was skipped") };
    assert_eq!(*last, listed(&["b"]));
}

#[tokio::test(start_paused = true)]
async fn an_expired_version_is_not_a_failure() {
    for expired in [failure(410), change("ERROR", &failure(410).1)] {
        assert_eq!(events(watch_of([page("a", ""), expired, page("b", "")])).await, [listed(&["a"]), listed(&["b"])]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_watch_backs_off_although_its_lists_succeed() {
    let watch = watch_of((0..100).flat_map(|_| [page("a", ""), failure(403)]));
    let events = watch.take_until(sleep(Duration::from_secs(60))).count().await;
    assert!((10..40).contains(&events), "{events} events in a minute");
}
