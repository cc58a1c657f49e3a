//! Tests of the OpenAPI document and of request validation.

use std::collections::BTreeSet;

use http::header::ACCEPT;

use super::response::ResponseFormat;
use super::*;

#[test]
fn the_document_has_all_routes_and_no_others() {
    let document: Value = serde_json::from_str(&DOCUMENT).expect("JSON");
    assert_eq!(document["info"]["version"], version());
    let described: BTreeSet<&str> = document["paths"].as_object().expect("paths").keys().map(String::as_str).collect();
    // The frontend's own routes are found by scanning the source files that build the routers.
    let router = concat!(include_str!("../lib.rs"), include_str!("../events/mod.rs"), include_str!("../files/mod.rs"));
    let own = router.split(".route(\"").skip(1).filter_map(|rest| rest.split('"').next());
    let own = own.filter(|path| path.starts_with("/v1/"));
    let served: BTreeSet<&str> = TABLE.operations().map(|operation| operation.route.path).chain(own).collect();
    assert_eq!(described, served);
}

#[test]
fn body_requires_json_content_type() {
    let check = |kind: &str, body: &[u8]| {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::try_from(kind).expect("a header"))]);
        check_json(&headers, body).map_err(|problem| problem.status().as_u16())
    };
    assert_eq!(check("application/json; charset=utf-8", b"{}"), Ok(()));
    assert_eq!(check("application/x-www-form-urlencoded", b""), Ok(()));
    assert_eq!(check("application/x-www-form-urlencoded", b"{}"), Err(415));
    assert_eq!(check("text/plain", b"{}"), Err(415));
}

#[test]
fn stream_is_a_list_only_if_client_accepts_only_json() {
    let form =
        |accept| ResponseFormat::from_accept(&HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]));
    assert_eq!(form("application/json"), ResponseFormat::List);
    for events in ["*/*", "text/event-stream", "application/json, text/event-stream", ""] {
        assert_eq!(form(events), ResponseFormat::Events, "{events}");
    }
}

#[test]
fn names_in_the_document_are_unique() {
    let document: Value = serde_json::from_str(&DOCUMENT).expect("JSON");
    let mut names = BTreeSet::new();
    let mut add = |kind: &str, name: String| assert!(names.insert(format!("{kind} {name}")), "duplicate {kind} {name}");
    for (path, operations) in document["paths"].as_object().expect("paths") {
        // OpenAPI forbids paths that differ only in the names of their parameters.
        add("path", path.split(['{', '}']).step_by(2).collect::<Vec<_>>().join("{}"));
        for operation in operations.as_object().expect("operations").values() {
            add("operation", operation["operationId"].to_string());
        }
    }

    // Two schemas with one name would be merged.
    let handwritten: Value = serde_json::from_str(REST).expect("JSON");
    for part in [handwritten, weft_transcode::document(&TABLE, Value::Null)] {
        part["components"]["schemas"].as_object().expect("schemas").keys().for_each(|name| add("schema", name.clone()));
    }
}
