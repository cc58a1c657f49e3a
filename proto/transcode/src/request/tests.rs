//! Building a request message from the path, the query and the body.

use prost::Message;
use prost_reflect::DescriptorPool;
use weft_proto::v1;

use crate::{Api, FieldError, weft};

fn transcode<M: Message + Default>(method: &str, target: &str, body: &str) -> Result<M, FieldError> {
    let pool = DescriptorPool::decode(v1::DESCRIPTORS).expect("good descriptors");
    let api = Api::new(&pool, weft::PACKAGE, weft::ROUTES).expect("a good table");
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let found = api.find(method, path).expect("a path of the API");
    found.message(query, body.as_bytes()).map(|message| M::decode(&*message.encode_to_vec()).expect("decodes"))
}

#[test]
fn path_query_and_body_fill_one_message() {
    let topic = transcode("PATCH", "/v1/topics/orders?namespace=eu", r#"{"dedupWindowMs": 5}"#);
    let expected = v1::ConfigureTopicRequest {
        name: "orders".into(),
        namespace: "eu".into(),
        dedup_window_ms: Some(5),
        ..Default::default()
    };
    assert_eq!(topic, Ok(expected));
    let group = transcode::<v1::ConfigureGroupRequest>("PATCH", "/v1/topics/orders/groups/mail", r#"{"paused": true}"#);
    let group = group.expect("a message");
    assert_eq!((&*group.topic, &*group.group, group.settings.and_then(|it| it.paused)), ("orders", "mail", Some(true)));
    let paused = |verb: &str| {
        let target = format!("/v1/schedules/nightly:{verb}");
        transcode::<v1::PauseScheduleRequest>("POST", &target, "").map(|request| request.paused)
    };
    assert_eq!((paused("pause"), paused("resume")), (Ok(true), Ok(false)));
    let methods =
        transcode::<v1::ConfigureServiceRequest>("PATCH", "/v1/services/a.B", r#"{"idempotentMethods": ["a.B/Get"]}"#);
    assert_eq!(methods.map(|it| (it.set_idempotent_methods, it.set_call_keys)), Ok((true, false)));
    let described = transcode::<v1::ConfigureServiceRequest>("PATCH", "/v1/services/a.B", r#"{"descriptors": "AAE="}"#);
    assert_eq!(described.map(|it| (it.set_descriptors, it.descriptors.to_vec())), Ok((true, vec![0, 1])));
    let ticket = transcode::<v1::TicketRequest>("GET", "/v1/topics/t/partitions/3/tickets/18446744073709551615", "");
    assert_eq!(ticket.map(|it| (it.partition, it.ticket)), Ok((3, u64::MAX)));
}

#[test]
fn errors_name_the_invalid_parameter() {
    let wrong = |method, target: &str, body: &str| {
        let fault = transcode::<v1::CreateTopicRequest>(method, target, body).expect_err(target);
        (fault.path, fault.reason)
    };
    let (path, reason) = wrong("GET", "/v1/topics?name=a", "");
    assert_eq!(path, "name");
    assert!(reason.ends_with("there are namespace, pageSize, pageToken"), "{reason}");
    let (path, reason) = wrong("GET", "/v1/topics/t/partitions/x/tickets/1", "");
    assert_eq!((&*path, &*reason), ("partition", "\"x\" is not a valid whole number from 0 to 4294967295"));
    let (path, reason) = wrong("PATCH", "/v1/topics/a", r#"{"name": "b"}"#);
    assert_eq!(path, "name");
    assert!(reason.contains("\"a\""), "{reason}");
    let (_, reason) = wrong("GET", "/v1/topics", "{}");
    assert!(reason.contains("use query parameters"), "{reason}");
}
