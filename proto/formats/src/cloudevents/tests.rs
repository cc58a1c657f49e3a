//! Round trips and errors in each mode of the HTTP binding.

use std::collections::BTreeMap;

use http::{HeaderName, HeaderValue};
use proptest::prelude::*;

use super::*;

mod lossless;

/// A request as text: headers, an empty line, the body.
fn request(text: &str) -> (HeaderMap, Bytes) {
    let (head, body) = text.split_once("\n\n").unwrap_or((text, ""));
    let mut headers = HeaderMap::new();
    for line in head.lines() {
        let Some((name, value)) = line.split_once(':') else { continue };
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name.trim()), HeaderValue::from_str(value.trim())) {
            headers.append(name, value);
        }
    }
    (headers, Bytes::copy_from_slice(body.as_bytes()))
}

fn read_text(text: &str) -> Result<Vec<Event>, CloudEventError> {
    let (headers, body) = request(text);
    read(&headers, body)
}

fn write_batch<'a>(events: impl IntoIterator<Item = DeliveredEvent<'a>>, document: &mut Vec<u8>) {
    document.push(b'[');
    for (index, delivered) in events.into_iter().enumerate() {
        if index > 0 {
            document.push(b',');
        }
        write_json(&delivered, document);
    }
    document.push(b']');
}

fn delivered(event: &Event) -> DeliveredEvent<'_> {
    DeliveredEvent {
        namespace: "default",
        topic: "orders",
        partition: 3,
        offset: 17,
        epoch: 2,
        attempt: Some(1),
        event,
    }
}

fn headers(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Each example of the specification's JSON format (section 3.2): its document, and the same event in binary mode.
const EXAMPLES: [(&str, &str); 6] = [
    (
        r#"{"specversion":"1.0","type":"com.example.someevent","source":"/mycontext","id":"A234-1234-1234",
            "time":"2018-04-05T17:31:00Z","comexampleextension1":"value","comexampleothervalue":5,
            "datacontenttype":"application/vnd.apache.thrift.binary","data_base64":"YmFzZTY0"}"#,
        "ce-specversion: 1.0\nce-type: com.example.someevent\nce-source: /mycontext\nce-id: A234-1234-1234
ce-time: 2018-04-05T17:31:00Z\nce-comexampleextension1: value\nce-comexampleothervalue: 5
content-type: application/vnd.apache.thrift.binary\n\nbase64",
    ),
    (
        r#"{"specversion":"1.0","type":"com.example.someevent","source":"/mycontext","id":"B234-1234-1234",
            "time":"2018-04-05T17:31:00Z","comexampleextension1":"value","comexampleothervalue":5,
            "unsetextension":null,"datacontenttype":"application/xml","data":"<much wow=\"xml\"/>"}"#,
        "ce-specversion: 1.0\nce-type: com.example.someevent\nce-source: /mycontext\nce-id: B234-1234-1234
ce-time: 2018-04-05T17:31:00Z\nce-comexampleextension1: value\nce-comexampleothervalue: 5
content-type: application/xml\n\n<much wow=\"xml\"/>",
    ),
    (
        r#"{"specversion":"1.0","type":"com.example.someevent","source":"/mycontext","subject":null,
            "id":"C234-1234-1234","time":"2018-04-05T17:31:00Z","comexampleextension1":"value","comexampleothervalue":5,
            "datacontenttype":"application/json","data" : {"appinfoA" : "abc", "appinfoB" : 123, "appinfoC" : true}}"#,
        "ce-specversion: 1.0\nce-type: com.example.someevent\nce-source: /mycontext\nce-id: C234-1234-1234
ce-time: 2018-04-05T17:31:00Z\nce-comexampleextension1: value\nce-comexampleothervalue: 5
content-type: application/json\n\n{\"appinfoA\" : \"abc\", \"appinfoB\" : 123, \"appinfoC\" : true}",
    ),
    (
        r#"{"specversion":"1.0","type":"com.example.someevent","source":"/mycontext","subject":null,
            "id":"C234-1234-1234","time":"2018-04-05T17:31:00Z","comexampleextension1":"value","comexampleothervalue":5,
            "datacontenttype":"application/json","data" : 1.5}"#,
        "ce-specversion: 1.0\nce-type: com.example.someevent\nce-source: /mycontext\nce-id: C234-1234-1234
ce-time: 2018-04-05T17:31:00Z\nce-comexampleextension1: value\nce-comexampleothervalue: 5
content-type: application/json\n\n1.5",
    ),
    (
        r#"{"specversion":"1.0","type":"com.example.someevent","source":"/mycontext","subject":null,
            "id":"D234-1234-1234","time":"2018-04-05T17:31:00Z","comexampleextension1":"value","comexampleothervalue":5,
            "data":"I'm just a string"}"#,
        "ce-specversion: 1.0\nce-type: com.example.someevent\nce-source: /mycontext\nce-id: D234-1234-1234
ce-time: 2018-04-05T17:31:00Z\nce-comexampleextension1: value\nce-comexampleothervalue: 5
content-type: application/json\n\n\"I'm just a string\"",
    ),
    (
        r#"{"specversion":"1.0","type":"com.example.someevent","source":"/mycontext","id":"D234-1234-1234",
            "data_base64":"eyAieHl6IjogMTIzIH0="}"#,
        "ce-specversion: 1.0\nce-type: com.example.someevent\nce-source: /mycontext\nce-id: D234-1234-1234
ce-weftheaders: {%22weft-opaque-data%22:%22true%22}

{ \"xyz\": 123 }",
    ),
];

#[test]
fn specification_examples_parse_equally_in_each_mode() {
    for (document, binary) in EXAMPLES {
        let [event] = &read_text(binary).expect(binary)[..] else { panic!("{binary} is not one event") };
        let structured = read_text(&format!("content-type: application/cloudevents+json; charset=UTF-8\n\n{document}"));
        assert_eq!(structured.as_deref(), Ok(std::slice::from_ref(event)), "{document}");
    }
    let batch: Vec<&str> = EXAMPLES.iter().map(|(document, _)| *document).collect();
    let batch = read_text(&format!("content-type: application/cloudevents-batch+json\n\n[{}]", batch.join(",")));
    let each: Vec<Event> = EXAMPLES.iter().flat_map(|(_, binary)| read_text(binary).expect(binary)).collect();
    assert_eq!(batch, Ok(each));
    assert_eq!(read_text("content-type: application/cloudevents-batch+json\n\n[]"), Ok(Vec::new()));
}

#[test]
fn every_attribute_has_its_field() {
    let read = read_text(
        "ce-specversion: 1.0\nce-id: 7\nce-source: /shop\nce-type: order.placed\nce-subject: Euro%20%E2%82%AC%20%F0%9F%98%80
ce-time: 2018-04-05T19:31:00.25+02:00\nce-partitionkey: customer-7\nce-dataschema: /orders.json\nce-note: \"an \\\"old\\\" client\"
ce-weftttl: 60\nce-weftdeliverat: 2030-01-01T00:00:00Z\nce-weftoffset: 17\ntraceparent: of-the-request
ce-weftheaders: {%22weft-reply-to%22:%22topic/a/b%22}\ncontent-type: text/plain\n\nhello",
    );
    let event = Event {
        key: "customer-7".into(),
        data: "hello".into(),
        id: "7".into(),
        source: "/shop".into(),
        r#type: "order.placed".into(),
        subject: "Euro € 😀".into(),
        datacontenttype: "text/plain".into(),
        time_ms: 1_522_949_460_250,
        headers: headers(&[
            ("dataschema", "/orders.json"),
            ("note", "an \"old\" client"),
            ("weft-reply-to", "topic/a/b"),
        ]),
        ttl_s: 60,
        deliver_at_ms: 1_893_456_000_000,
        ..Event::default()
    };
    assert_eq!(read, Ok(vec![event]));
}

#[test]
fn a_body_without_attributes_is_an_event_of_its_type() {
    let plain = Event { data: "a,b".into(), datacontenttype: "text/csv".into(), ..Event::default() };
    assert_eq!(read_text("content-type: text/csv\nhost: here\n\na,b"), Ok(vec![plain]));
}

#[test]
fn preserves_json_data_verbatim() {
    let data = r#"{"b": 12345678901234567890.10, "a":1e400, "b":"\u00e9"}"#;
    let document = format!(r#"{{"specversion":"1.0","id":"1","source":"s","type":"t","data": {data} }}"#);
    let read = read_text(&format!("content-type: application/cloudevents+json\n\n{document}")).expect("it is an event");
    assert_eq!(read[0].data, data);
    let mut written = Vec::new();
    write_json(&delivered(&read[0]), &mut written);
    assert!(String::from_utf8(written).expect("JSON is text").contains(&format!("\"data\":{data}")));
}

#[test]
fn deeply_nested_json_is_written_as_base64() {
    for (depth, member) in [(64, "\"data\":["), (65, "\"data_base64\":\"")] {
        let data = ["[".repeat(depth), r#""]\"["#.to_owned(), "\"".to_owned(), "]".repeat(depth)].concat();
        let event = Event { data: data.into(), datacontenttype: "application/json".into(), ..Event::default() };
        let mut written = Vec::new();
        write_json(&delivered(&event), &mut written);
        assert!(String::from_utf8(written).expect("text").contains(member), "{depth}");
    }
}

#[test]
fn fills_in_missing_required_attributes() {
    let event = Event { key: vec![0xff].into(), data: "one espresso".into(), ..Event::default() };
    let mut written = Vec::new();
    write_batch([delivered(&event), DeliveredEvent { attempt: None, ..delivered(&event) }], &mut written);
    let object = |attempt| {
        format!(
            r#"{{"specversion":"1.0","id":"default/orders/3/17","source":"weft:default/orders","type":"weft.event","weftkeybase64":"/w==","weftpartition":"3","weftoffset":"17","weftepoch":"2"{attempt},"datacontenttype":"text/plain","data":"one espresso"}}"#
        )
    };
    let expected = format!("[{},{}]", object(r#","weftattempt":"1""#), object(""));
    assert_eq!(String::from_utf8(written).expect("JSON is text"), expected);
}

#[test]
fn errors_name_the_attribute_and_the_remedy() {
    const ONE: &str = "content-type: application/cloudevents+json\n\n";
    const BATCH: &str = "content-type: application/cloudevents-batch+json\n\n";
    let good = r#"{"specversion":"1.0","id":"1","source":"s","type":"t"}"#;
    let with = |member: &str| format!("{ONE}{},{member}}}", good.trim_end_matches('}'));
    let table = [
        (
            "ce-id: 7\n\n".to_owned(),
            "`specversion` is missing: a CloudEvent has specversion (1.0), id, source and type",
        ),
        (
            format!("{BATCH}[{good},{{\"specversion\":\"1.0\",\"id\":\"2\"}}]"),
            "event 2: `source` is missing: a CloudEvent has",
        ),
        (
            format!("{BATCH}[{good},7]"),
            "an array of CloudEvents in JSON: event 2: invalid type: integer `7`, expected an object",
        ),
        (
            format!("{BATCH}{good}"),
            "is not an array of CloudEvents in JSON: invalid type: map, expected an array of events",
        ),
        (format!("{BATCH}[{}]", vec!["0"; 1_001].join(",")), "more than 1000 events: send it in parts"),
        (format!("{ONE}{good}]"), "is not a CloudEvent in JSON: trailing characters at line 1"),
        (with(r#""time":"yesterday""#), "`time` is yesterday: use a time such as 2018-04-05T17:31:00Z"),
        (with(r#""id":"2""#), "`id` appears twice"),
        (with(r#""data":1,"data_base64":"""#), "`data` conflicts with other data"),
        (with(r#""data_base64":"?""#), "`data_base64` is not base64"),
        (
            with(r#""datacontenttype":"text/plain","data":{}"#),
            "`data` is not a string, but datacontenttype is text/plain",
        ),
        (with(r#""deep":{"a":1}"#), "`deep` is not a string, number or boolean: send it as data"),
        (with(r#""partitionkey":"a","weftkeybase64":"YQ==""#), "`weftkeybase64` is a second key"),
        (with(r#""weftttl":"soon""#), "`weftttl` is soon: use whole seconds, 0 to 4294967295"),
        ("ce-specversion: 0.3\n\n".to_owned(), "`specversion` is 0.3: only 1.0 is supported"),
        (
            "ce-trace-id: 1\n\n".to_owned(),
            "`trace-id` is not a valid attribute name: use lower-case letters and digits",
        ),
        ("ce-id: 1\nce-id: 2\n\n".to_owned(), "`id` appears twice: send one header per attribute"),
        ("ce-id: %C0%A0\n\n".to_owned(), "`id` is not UTF-8, percent-encoded"),
        (
            "content-type: application/cloudevents+avro\n\n".to_owned(),
            "is application/cloudevents+avro: send application/cloudevents+json",
        ),
    ];
    for (text, expected) in table {
        let error = read_text(&text).expect_err(&text).to_string();
        assert!(error.contains(expected), "{text}\n{error}\nis not\n{expected}");
    }
    let extensions: Vec<String> = (0..=attributes::PARSED_HEADERS_MAX).map(|index| format!("\"x{index}\":0")).collect();
    let error = read_text(&with(&extensions.join(","))).expect_err("too many extensions").to_string();
    assert!(error.contains("at most 64 extensions"), "{error}");
}

/// Events that have all required attributes, so that a round trip adds nothing.
fn any_event() -> impl Strategy<Value = Event> {
    let data = prop_oneof![
        (Just("application/json"), "\\{\"[a-z]{1,4}\": ?-?[1-9][0-9]{0,30}\\.[0-9]\\}")
            .prop_map(|(t, d)| (t, d.into_bytes())),
        (Just("application/json"), Just(b"{ not json".to_vec())),
        (Just("text/plain; charset=utf-8"), "\\PC{0,9}").prop_map(|(t, d)| (t, d.into_bytes())),
        (Just("text/plain; charset=latin1"), prop::collection::vec(any::<u8>(), 0..9)),
        (Just("image/png"), prop::collection::vec(any::<u8>(), 0..9)),
    ];
    let header = prop_oneof!["[a-z0-9]{1,5}", Just("id".to_owned()), Just("weftoffset".to_owned()), "\\PC{1,5}"];
    let headers = prop::collection::btree_map(header, any::<String>(), 0..5);
    let names = (any::<String>(), "\\PC{1,9}", "\\PC{1,9}", "\\PC{1,9}");
    let key = prop::collection::vec(any::<u8>(), 0..5);
    let times = (-62_167_219_200_000..253_402_207_200_000_i64, 0..253_402_207_200_000_i64, any::<u32>());
    (names, key, data, headers, times).prop_map(
        |((subject, id, source, kind), key, (content_type, data), headers, times)| Event {
            key: key.into(),
            data: data.into(),
            id,
            source,
            r#type: kind,
            subject,
            datacontenttype: content_type.to_owned(),
            time_ms: times.0,
            headers,
            ttl_s: times.2,
            deliver_at_ms: times.1,
            ..Event::default()
        },
    )
}

proptest! {
    #[test]
    fn events_round_trip(events in prop::collection::vec(any_event(), 1..4)) {
        let mut documents = Vec::new();
        write_batch(events.iter().map(delivered), &mut documents);
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(JSON_BATCH))]);
        prop_assert_eq!(read(&headers, documents.into()), Ok(events.clone()));
        for event in events {
            let mut headers = HeaderMap::new();
            write_headers(&delivered(&event), &mut headers);
            prop_assert_eq!(read(&headers, event.data.clone()), Ok(vec![event]));
        }
    }
}

#[test]
fn binary_mode_omits_a_key_that_is_too_long_for_a_header() {
    for (byte, name) in [(b'k', "ce-partitionkey"), (0xff, "ce-weftkeybase64")] {
        for (bytes, is_sent) in [(weft_batch::KEY_BYTES_MAX, true), (weft_batch::KEY_BYTES_MAX + 1, false)] {
            let mut headers = HeaderMap::new();
            write_headers(&delivered(&Event { key: vec![byte; bytes].into(), ..Event::default() }), &mut headers);
            assert_eq!(headers.contains_key(name), is_sent);
        }
    }
}

#[test]
fn fuzz_cloudevents() {
    let structured = |document: &str| format!("content-type: application/cloudevents+json\n\n{document}");
    let mut seeds: Vec<Vec<u8>> = EXAMPLES.iter().map(|(document, _)| structured(document).into_bytes()).collect();
    seeds.extend(EXAMPLES.iter().map(|(_, binary)| binary.as_bytes().to_vec()));
    let batch = format!("content-type: application/cloudevents-batch+json\n\n[{},{}]", EXAMPLES[0].0, EXAMPLES[2].0);
    seeds.push(batch.into_bytes());
    weft_fuzz::run(&seeds, |input| {
        let Ok(events) = read_text(&String::from_utf8_lossy(input)) else { return };
        let mut documents = Vec::new();
        write_batch(events.iter().map(delivered), &mut documents);
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(JSON_BATCH))]);
        let again = read(&headers, documents.into()).expect("the written batch parses");
        assert_eq!(again.len(), events.len());
    });
}
