//! Conversion yields the same value or an error.

use super::*;

const CBOR: &str = "application/cbor";
const JSON: &str = "application/json";
const MSGPACK: &str = "application/msgpack";
const XML: &str = "application/xml";

#[test]
fn resolves_cbor_string_references() {
    assert_eq!(text(to(CBOR, b"\xd9\x01\x00\x82\x65hello\xd8\x19\x00", JSON)), r#"["hello","hello"]"#);
    // Short strings get no index, and an inner namespace has its own indexes.
    let nested = b"\xd9\x01\x00\x84\x62ab\x63one\xd9\x01\x00\x82\x63two\xd8\x19\x00\xa1\xd8\x19\x00\x01";
    assert_eq!(text(to(CBOR, nested, JSON)), r#"["ab","one",["two","two"],{"one":1}]"#);
}

#[test]
fn string_references_cannot_exhaust_memory() {
    let mut cbor = [&b"\xd9\x01\x00\x9f\x79\xff\xff"[..], &[b'a'; 0xffff]].concat();
    cbor.extend(b"\xd8\x19\x00".repeat(10_000));
    cbor.push(0xff);
    let peak = allocation_counter::measure(|| assert!(to(CBOR, &cbor, MSGPACK).is_err())).bytes_max;
    assert!(peak < 2 * CONVERTED_BYTES_MAX as u64, "{peak}");
}

#[test]
fn rejects_lossy_conversions() {
    let ours = |kind: &str, content: &str| format!(r#"<a xmlns:weft="urn:weft:data" weft:type="{kind}">{content}</a>"#);
    let long_integer = ours("number", "99999999999999999999");
    let text_in_array = ours("array", "lost<item/>");
    let cases: [(&str, &[u8], &str, &str); 14] = [
        (CBOR, b"\xa2\x01\x61a\x611\x61b", JSON, "duplicate key"),
        (MSGPACK, b"\x82\x01\xa1a\xa11\xa1b", JSON, "duplicate key"),
        (MSGPACK, b"\x82\xc3\x01\xa4true\x02", JSON, "duplicate key"),
        (JSON, br#"{"a":1,"a":2}"#, CBOR, "duplicate key"),
        (JSON, br#"[{"a":1,"a":2}]"#, MSGPACK, "duplicate key"),
        (CBOR, b"\xd8\x19\x00", JSON, "string reference"),
        (CBOR, b"\x82\xd8\x1c\x80\xd8\x1d\x00", JSON, "tag 29"),
        (CBOR, b"\xd8\x1e\x82\x01\x03", MSGPACK, "tag 30"),
        (CBOR, b"\xf7", JSON, "unsupported value"),
        (JSON, b"[0.12345678901234567890123]", CBOR, "64 bits"),
        (JSON, b"9007199254740993.0", MSGPACK, "64 bits"),
        (JSON, b"1e-400", XML, "64 bits"),
        (XML, long_integer.as_bytes(), JSON, "not a valid number"),
        (XML, text_in_array.as_bytes(), JSON, "does not fit"),
    ];
    let mut changed = Vec::new();
    for (from, data, wanted, expected) in cases {
        match to(from, data, wanted) {
            Ok(_) => changed.push(expected),
            Err(why) => assert!(why.contains(expected), "{why}"),
        }
    }
    assert_eq!(changed, [""; 0]);
}

#[test]
fn preserves_representable_values() {
    assert_eq!(to(CBOR, b"\xa2\x01\x61a\x611\x61b", MSGPACK), Ok(b"\x82\x01\xa1a\xa11\xa1b".to_vec()));
    let floats = to(JSON, "[0.10000000000000001,2.50000000000000000000,0.0e-999,5e-324,-1.5E+3]", CBOR);
    assert_eq!(text(to(CBOR, floats.expect("each is a float"), JSON)), "[0.1,2.5,0.0,5e-324,-1500.0]");
    assert_eq!(text(to(XML, "<a b=\"1\">\u{A0}</a>", JSON)), "{\"a\":{\"@b\":\"1\",\"#text\":\"\u{A0}\"}}");
    assert_eq!(to(XML, "\u{FEFF}<a>1</a>", JSON), Ok(to(XML, "<a>1</a>", JSON).expect("it is XML")));
    assert_eq!(to(JSON, "\u{FEFF}[1]", CBOR), Ok(b"\x81\x01".to_vec()));
}

#[test]
fn does_not_drop_unknown_protobuf_fields() {
    let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("the descriptors are valid");
    let message = pool.get_message_by_name("weft.v1.PublishRequest").expect("the API has it");
    // One event, with a field of number 15.
    let data = Bytes::from_static(b"\x22\x02\x78\x01");
    let converted = convert(&data, "application/protobuf", &accept(JSON), Some(&message));
    assert!(converted.unconverted_reason.is_some_and(|why| why.contains("field number 15")));
}
