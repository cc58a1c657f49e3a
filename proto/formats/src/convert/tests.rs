//! Round trips and errors in each format.

use proptest::prelude::*;
use prost_reflect::DescriptorPool;

use super::value::Value;
use super::*;

mod lossless;

fn accept(text: &str) -> Accept {
    Accept::parse(text).expect(text)
}

/// Returns the converted data, or the reason for the failure.
fn to(content_type: &str, data: impl AsRef<[u8]>, wanted: &str) -> Result<Vec<u8>, String> {
    let converted = convert(&Bytes::copy_from_slice(data.as_ref()), content_type, &accept(wanted), None);
    match converted.unconverted_reason {
        None => Ok(converted.data.to_vec()),
        Some(why) => {
            assert_eq!((&converted.data[..], converted.content_type.as_str()), (data.as_ref(), content_type));
            Err(why)
        }
    }
}

fn text(result: Result<Vec<u8>, String>) -> String {
    result.map_or_else(|why| format!("kept: {why}"), |data| String::from_utf8(data).expect("it is text"))
}

#[test]
fn negotiates_the_most_preferred_type() {
    let xml = "application/xml";
    let table = [
        ("", "application/json", Negotiated::Unchanged),
        ("*/*", "image/png", Negotiated::Unchanged),
        ("text/html, image/*;q=0.5", "image/png", Negotiated::Unchanged),
        ("application/json", "application/geo+json", Negotiated::Unchanged),
        (
            "application/xml;q=0.5, application/cbor;q=0.9",
            "application/json",
            Negotiated::Format(Format::Cbor, "application/cbor"),
        ),
        (
            "application/X-MsgPack, application/cbor",
            "text/xml",
            Negotiated::Format(Format::MessagePack, "application/x-msgpack"),
        ),
        ("application/cbor;q=0, application/xml", "application/cbor", Negotiated::Format(Format::Xml, xml)),
        ("text/html, */*;q=0.1", "application/json", Negotiated::Unchanged),
        ("text/html, application/geo+json", "application/json", Negotiated::NotAcceptable),
    ];
    for (accepted, content_type, expected) in table {
        assert_eq!(accept(accepted).negotiate(content_type), expected, "{accepted} of {content_type}");
    }
    for bad in ["json", "application/json;q=2", "application/json;q=much", "*/json", "/", "a/b c"] {
        let error = Accept::parse(&format!("text/plain, {bad}")).expect_err(bad).to_string();
        assert!(error.starts_with(&format!("`{bad}` is not a valid accept value")), "{error}");
    }
}

#[test]
fn an_event_reads_the_same_in_each_format() {
    let json = r#"{"item":"tea & milk","count":2,"price":2.5,"tags":["hot"],"note":null,"to go":true,"more":{}}"#;
    let xml = to("application/json", json, "application/xml");
    let expected = concat!(
        r#"<data xmlns:weft="urn:weft:data"><item>tea &amp; milk</item><count weft:type="number">2</count>"#,
        r#"<price weft:type="number">2.5</price><tags weft:type="array"><item>hot</item></tags><note weft:type="null"></note>"#,
        r#"<member weft:name="to go" weft:type="boolean">true</member><more weft:type="object"></more></data>"#
    );
    assert_eq!(text(xml), expected);
    for format in ["application/xml", "application/msgpack", "application/cbor"] {
        let there = to("", json, format).expect(format);
        assert_eq!(text(to(format, there, "application/json")), json, "{format}");
    }
    assert_eq!(to("application/json", "[1,-1,\"a\"]", "application/cbor"), Ok(b"\x83\x01\x20\x61a".to_vec()));
    assert_eq!(to("application/json", "[1,-1,\"a\"]", "application/msgpack"), Ok(b"\x93\x01\xff\xa1a".to_vec()));
}

#[test]
fn foreign_xml_becomes_a_map() {
    let order = "<?xml version=\"1.0\"?>\n<!-- an order -->
        <order id=\"7\">\n <item>tea</item>\n <item><![CDATA[m<lk]]>&#33;</item>\n <price currency=\"EUR\">2.50</price>\n <empty/>\n</order>\n";
    let json =
        r##"{"order":{"@id":"7","item":["tea","m<lk!"],"price":{"@currency":"EUR","#text":"2.50"},"empty":""}}"##;
    assert_eq!(text(to("text/xml; charset=utf-8", order, "application/json")), json);
}

#[test]
fn bytes_and_integer_keys_convert_to_text_formats() {
    // {1: bytes, "at": tag 1 (seconds since 1970) of 5}
    let cbor = b"\xa2\x01\x42\xff\x00\x62at\xc1\x05";
    assert_eq!(text(to("application/cbor", cbor, "application/json")), r#"{"1":"/wA=","at":5}"#);
    assert_eq!(to("application/cbor", cbor, "application/msgpack"), Ok(b"\x82\x01\xc4\x02\xff\x00\xa2at\x05".to_vec()));
    assert!(text(to("application/cbor", cbor, "application/xml")).contains(r#"weft:type="bytes">/wA=<"#));
}

#[test]
fn unconvertible_data_is_unchanged_and_has_a_reason() {
    let deep = format!("{}{}", "[".repeat(102), "]".repeat(102));
    let many = format!("[{}0]", "0,".repeat(VALUES_MAX));
    let bomb = "<!DOCTYPE a [<!ENTITY b \"ha\"><!ENTITY c \"&b;&b;\">]><a>&c;</a>";
    let file = "<a>&passwords;</a>";
    let attributes: String = (0..300).map(|index| format!(" a{index}=\"\"")).collect();
    let table: [(&str, &[u8], &str, &str); 21] = [
        (
            "image/png",
            b"?",
            "application/json",
            "image/png cannot be converted to application/json: its format does not support conversion",
        ),
        (
            "",
            b"tea",
            "application/json",
            "data without a content type cannot be converted to application/json: its format",
        ),
        ("application/json", b"{", "application/xml", "EOF while parsing an object at line 1"),
        ("application/json", b"[1] 2", "application/cbor", "trailing characters"),
        (
            "application/json",
            b"{\"\\\"9\":[-99999999999999999999]}",
            "application/cbor",
            "-99999999999999999999 does not fit into 64 bits",
        ),
        ("application/json", b"\"\\u0000\"", "application/xml", "XML cannot represent the character \\u{0}"),
        ("application/json", b"{\"a\":1,\"a\":2}", "application/xml", "a map has a duplicate key"),
        ("application/json", deep.as_bytes(), "application/xml", "nested more than 100 deep"),
        ("application/json", many.as_bytes(), "application/xml", "more than 262144 values"),
        ("application/cbor", &[0x81; 200], "application/json", "nested more than 100 deep"),
        ("application/cbor", b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff", "application/json", "it is truncated"),
        ("application/cbor", b"\x01\x02", "application/json", "1 bytes follow its value"),
        ("application/cbor", b"\xfb\x7f\xf8\0\0\0\0\0\0", "application/json", "JSON cannot represent NaN"),
        ("application/cbor", b"\xa1\x80\x01", "application/json", "a map key is not a string, integer or boolean"),
        (
            "application/msgpack",
            b"\xdd\xff\xff\xff\xff",
            "application/json",
            "application/msgpack cannot be converted to",
        ),
        (
            "application/msgpack",
            b"\xd4\x01\x02",
            "application/json",
            "an extension type, which only MessagePack supports",
        ),
        ("application/xml", bomb.as_bytes(), "application/json", "it has a DTD, which is not supported"),
        (
            "application/xml",
            file.as_bytes(),
            "application/json",
            "it has the entity passwords, and custom entities are not supported",
        ),
        ("application/xml", b"<p>so <b>bold</b></p>", "application/json", "element p has text between its elements"),
        ("application/xml", b"<a><b></b>", "application/json", "element a is not closed"),
        ("application/protobuf", b"\x08\x01", "application/json", "no schema specifies its protobuf message type"),
    ];
    for (content_type, data, wanted, expected) in table {
        let why = to(content_type, data, wanted).expect_err(expected);
        assert!(why.contains(expected), "{why}\nis not\n{expected}");
    }
    let xml = format!("<a{attributes}/>");
    assert!(text(to("application/xml", xml, "application/json")).contains("more than 256 attributes"));
    let html = to("application/json", "1", "text/html").expect_err("HTML is not an output format");
    assert_eq!(html, "it is application/json, which cannot be converted to an accepted type");
}

#[test]
fn protobuf_converts_through_canonical_json() {
    let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("the descriptors are valid");
    let message = pool.get_message_by_name("weft.v1.Event").expect("there are events");
    let event = weft_proto::v1::Event { key: "k".into(), time_ms: 5, ..Default::default() };
    let data = Bytes::from(prost::Message::encode_to_vec(&event));
    let json = convert(&data, "application/x-protobuf", &accept("application/json"), Some(&message));
    assert_eq!((&json.data[..], json.unconverted_reason), (&br#"{"key":"aw==","timeMs":"5"}"#[..], None));
    let back = convert(&json.data, "application/json", &accept("application/protobuf"), Some(&message));
    assert_eq!((back.data, back.content_type.as_str()), (data, "application/protobuf"));
}

/// Values that every format can represent. Map keys are unique strings.
fn any_value() -> impl Strategy<Value = Value> {
    let number = any::<f64>().prop_filter("JSON has no others", |number| number.is_finite());
    let plain = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Bool),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::Unsigned),
        number.prop_map(Value::Float),
        "\\PC{0,6}|[ \n\r\t]{0,3}".prop_map(Value::Text),
    ];
    plain.prop_recursive(4, 32, 4, |inner| {
        let map = prop::collection::btree_map("[a-z:]{1,3}|\\PC{0,3}", inner.clone(), 0..4);
        prop_oneof![
            prop::collection::vec(inner, 0..4).prop_map(Value::List),
            map.prop_map(|map| Value::Map(map.into_iter().map(|(key, value)| (Value::Text(key), value)).collect())),
        ]
    })
}

proptest! {
    #[test]
    fn values_round_trip_through_every_format(value in any_value()) {
        let mut json = Output(Vec::new());
        json::write(&value, &mut json).expect("JSON can represent the value");
        prop_assert_eq!(json::read(&json.0), Ok(value));
        let formats = ["application/json", "application/msgpack", "application/cbor", "application/xml"];
        for from in formats {
            for by in formats {
                let here = to("application/json", &json.0, from).expect(from);
                let there = to(from, &here, by).expect(by);
                prop_assert_eq!(to(by, there, from), Ok(here), "{} by {}", from, by);
            }
        }
    }

    #[test]
    fn bytes_round_trip_through_binary_formats_and_xml(bytes in prop::collection::vec(any::<u8>(), 0..9)) {
        let value = Value::List(vec![Value::Bytes(bytes)]);
        let mut cbor = Output(Vec::new());
        cbor::write(&value, &mut cbor).expect("CBOR has bytes");
        for by in ["application/msgpack", "application/xml"] {
            let there = to("application/cbor", &cbor.0, by).expect(by);
            prop_assert_eq!(to(by, there, "application/cbor"), Ok(cbor.0.clone()));
        }
    }
}

#[test]
fn fuzz_formats() {
    let json = r#"{"item":"tea","n":[1,-2,2.5e3,true,null,"\u00e9"],"to go":{"a":{}}}"#;
    let formats = ["application/json", "application/msgpack", "application/cbor", "application/xml"];
    let mut seeds: Vec<Vec<u8>> = formats.map(|format| to("application/json", json, format).expect(format)).to_vec();
    seeds.push(b"<?xml version=\"1.0\"?><a b=\"c\"><d>&amp;&#9;</d><d/><![CDATA[ ]]></a>".to_vec());
    weft_fuzz::run(&seeds, |input| {
        for from in formats {
            for by in formats {
                let _ = to(from, input, by);
            }
        }
    });
}

#[test]
fn a_reason_is_short_whatever_a_parser_quotes() {
    let data = format!("<a></{}>", "b".repeat(200_000));
    let accept = Accept::parse("application/json").unwrap();
    let why = convert(&data.into(), "application/xml", &accept, None).unconverted_reason.unwrap();
    assert_eq!(why.chars().count(), REASON_CHARACTERS_MAX + 1, "{why}");
}

#[test]
fn finds_unsupported_output_types() {
    for (text, unwritten) in [
        ("", None),
        ("application/cbor, text/xml, image/*, */*", None),
        ("application/jsno", Some("application/jsno")),
        ("application/json, image/png", Some("image/png")),
    ] {
        assert_eq!(Accept::parse(text).unwrap().first_unsupported(), unwritten, "{text}");
    }
}
