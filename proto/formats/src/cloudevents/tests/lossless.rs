//! A CloudEvent is delivered with the values that it was published with.

use serde_json::{Value, json};
use weft_batch::{Batch, Limits, Packer};

use super::*;

fn structured(members: &str) -> String {
    format!(
        "content-type: application/cloudevents+json\n\n{{\"specversion\":\"1.0\",\"id\":\"1\",\"source\":\"s\",\"type\":\"t\",{members}}}"
    )
}

/// Publishes a request, and returns the stored event and the document that a reader receives.
fn round_trip(request: &str) -> (Event, Value) {
    let mut packer = Packer::new(Limits::default());
    packer.push(&read_text(request).expect(request)[0], 1_800_000_000_000).expect("it fits");
    let batch = Batch::parse(packer.finish(None, None).expect("it has an event")).expect("it was just packed");
    let event = batch.decode(0).expect("it was just packed");
    let mut document = Vec::new();
    write_json(&delivered(&event), &mut document);
    (event, serde_json::from_slice(&document).expect("it is JSON"))
}

#[test]
fn keeps_the_time() {
    let cases = [
        ("1970-01-01T00:00:00Z", 0),
        ("1970-01-01T00:00:00.0005Z", 0),
        ("1969-12-31T23:59:59Z", -1_000),
        ("1969-12-31T23:59:59.9995Z", -1),
        ("0001-01-01T00:00:00Z", -62_135_596_800_000),
        ("2018-04-05T17:31:00.123456789Z", 1_522_949_460_123),
        ("2016-12-31T23:59:60Z", 1_483_228_799_000),
    ];
    for (time, time_ms) in cases {
        let (event, document) = round_trip(&structured(&format!("\"time\":\"{time}\"")));
        assert_eq!((event.time_ms, &document["time"], document.get(HEADERS)), (time_ms, &json!(time), None));
    }
}

#[test]
fn a_delivery_time_before_1970_means_now() {
    assert_eq!(round_trip(&structured(r#""weftdeliverat":"1960-01-01T00:00:00Z""#)).0.deliver_at_ms, 0);
}

#[test]
fn untyped_base64_stays_base64() {
    // " 12 ", "12", "{}", "tea" and a byte that is not UTF-8.
    for data in ["IDEyIA==", "MTI=", "e30=", "dGVh", "/w=="] {
        let (_, document) = round_trip(&structured(&format!("\"data_base64\":\"{data}\"")));
        assert_eq!(document["data_base64"], data, "{document}");
        assert_eq!((document.get("datacontenttype"), document.get(HEADERS)), (None, None));
    }
}

#[test]
fn untyped_text_is_not_trimmed_to_a_json_scalar() {
    assert_eq!(round_trip("host: here\n\n 12 ").1["data"], " 12 ");
    assert_eq!(round_trip("host: here\n\n{\"a\":1}\n").1["data"], json!({"a": 1}));
}

#[test]
fn ignores_a_byte_order_mark_before_json() {
    assert_eq!(round_trip("content-type: application/json\n\n\u{FEFF}{\"a\":1}").1["data"], json!({"a": 1}));
    assert_eq!(round_trip(&structured("\"data\":1").replace("\n\n", "\n\n\u{FEFF}")).1["data"], 1);
    assert_eq!(round_trip("content-type: text/plain\n\n\u{FEFF}a").1["data"], "\u{FEFF}a");
}

#[test]
fn rejects_a_header_that_has_two_values() {
    let error = read_text(&structured(r#""a":"1","weftheaders":"{\"a\":\"2\"}""#)).expect_err("one would be lost");
    assert!(error.to_string().contains("`a` appears twice"), "{error}");
}
