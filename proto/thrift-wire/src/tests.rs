//! Tests with messages captured from real clients and servers, and with hostile ones.

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use serde_json::Value;

use super::*;

const VECTORS: &str = include_str!("../vectors/messages.json");

/// A captured message and its expected properties.
struct Captured {
    protocol: String,
    transport: String,
    kind: Option<u8>,
    method: String,
    bytes: Vec<u8>,
}

fn unhex(text: &Value) -> Vec<u8> {
    let text = text.as_str().expect("hex").as_bytes();
    let digit = |byte: u8| char::from(byte).to_digit(16).expect("a hex digit") as u8;
    text.chunks(2).map(|two| digit(two[0]) << 4 | digit(two[1])).collect()
}

fn vectors() -> Value {
    serde_json::from_str(VECTORS).expect("the vectors are JSON")
}

fn captured() -> Vec<Captured> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let all = vectors()["messages"].as_array().expect("a list").clone();
    let all = all.iter().map(|row| Captured {
        protocol: text(&row[0]),
        transport: text(&row[1]),
        kind: ["CALL", "REPLY", "EXCEPTION", "ONEWAY"].iter().position(|kind| row[3] == **kind).map(|at| at as u8 + 1),
        method: text(&row[4]),
        bytes: unhex(&row[5]),
    });
    all.collect()
}

/// Returns the first message in `bytes`, and the remaining bytes.
fn read(bytes: &[u8]) -> Result<(Message, BytesMut), Error> {
    let Opening::Thrift(transport) = detect(bytes)? else { return Err(Error::Unknown("TLS".into())) };
    let mut buffer = BytesMut::from(bytes);
    let message = MessageDecoder::new(transport, Limits::default()).next(&mut buffer)?;
    if !message.payload.is_empty() {
        MessageHeader::split(&message.payload)?;
    }
    Ok((message, buffer))
}

#[test]
fn decodes_every_captured_message() {
    let mut read_count = 0;
    for seen in captured() {
        let what = format!("{} {} {} {:?}", seen.protocol, seen.transport, seen.method, seen.kind);
        if seen.transport == "zlib" {
            // A connection is one zlib stream, so only its first message has the zlib header.
            assert!(
                !seen.bytes.starts_with(&[0x78]) || detect(&seen.bytes) == Ok(Opening::Zlib(ZlibLayer::Socket)),
                "{what}"
            );
            continue;
        }
        let Some(kind) = seen.kind else {
            assert!(
                seen.bytes.starts_with(b"HTTP/1.0 200"),
                "{what}: the answer to a oneway call ends with its connection"
            );
            continue;
        };
        let (message, rest) = read(&seen.bytes).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert!(rest.is_empty(), "{what}: {} bytes are left", rest.len());
        let (head, body) = MessageHeader::split(&message.payload).expect("a head");
        let protocol = match seen.protocol.as_str() {
            "binary" | "header-binary" | "header" => Protocol::Binary,
            "binary-nonstrict" => Protocol::OldBinary,
            "compact" | "header-compact" | "header-compact-zlib" => Protocol::Compact,
            "json" => Protocol::Json,
            other => panic!("{other} is new"),
        };
        assert_eq!((head.protocol, head.kind as u8), (protocol, kind), "{what}");
        let is_answer = matches!(head.kind, MessageType::Reply | MessageType::Exception);
        let method = if is_answer { seen.method.rsplit(':').next().unwrap_or_default() } else { &seen.method };
        assert_eq!(head.name, method, "{what}");
        assert_eq!(head.join(&body), message.payload, "{what}: written as it was read");
        if head.kind == MessageType::Exception {
            assert!(!Exception::read(protocol, &body).expect("an exception").message.is_empty(), "{what}");
        }
        read_count += 1;
    }
    assert!(read_count > 450, "only {read_count} messages were read");
}

#[test]
fn tells_zlib_and_sasl_from_the_transports_that_begin_alike() {
    assert_eq!(detect(b"\0\0\0\x20\x78\xda"), Ok(Opening::Zlib(ZlibLayer::Frames)));
    assert_eq!(detect(b"\0\0\0\x03xy"), Ok(Opening::Thrift(Transport::Unframed)));
    assert_eq!(detect(b"\0\0\0\x01x\x01"), Ok(Opening::Thrift(Transport::Unframed)));
    assert_eq!(detect(b"\x01\0\0\0\x05PLAIN"), Err(Error::Sasl));
    assert_eq!(detect(b"\x01\0\0\0\x80\x01"), Ok(Opening::Thrift(Transport::Framed)));
    assert_eq!(detect(b"\x01\0\0\0\x0f\xff"), Ok(Opening::Thrift(Transport::Header)));
}

#[test]
fn every_prefix_of_a_message_is_incomplete() {
    for seen in captured().iter().filter(|seen| seen.transport != "zlib") {
        for end in 0..seen.bytes.len() {
            let read = read(&seen.bytes[..end]);
            assert_eq!(read, Err(Error::Incomplete), "{} {} {end}", seen.protocol, seen.transport);
        }
    }
}

#[test]
fn decodes_consecutive_messages_byte_by_byte() {
    for seen in captured().iter().filter(|seen| seen.transport != "zlib" && seen.kind.is_some()) {
        let Ok(Opening::Thrift(transport)) = detect(&seen.bytes) else { panic!("{} is known", seen.transport) };
        let mut messages = MessageDecoder::new(transport, Limits::default());
        let mut buffer = BytesMut::new();
        let mut count = 0;
        for byte in seen.bytes.iter().chain(&seen.bytes) {
            buffer.extend_from_slice(&[*byte]);
            match messages.next(&mut buffer) {
                Ok(message) => {
                    assert_eq!(message, read(&seen.bytes).expect("it was read").0);
                    count += 1;
                }
                Err(error) => assert_eq!(error, Error::Incomplete, "{} {}", seen.protocol, seen.transport),
            }
        }
        assert_eq!((count, buffer.len()), (2, 0), "{} {}", seen.protocol, seen.transport);
    }
}

#[test]
fn rejects_malformed_messages() {
    for row in vectors()["refused"].as_array().expect("a list") {
        let refused = read(&unhex(&row[1])).map(|_| ());
        assert!(!matches!(refused, Ok(()) | Err(Error::Incomplete)), "{}: {refused:?}", row[0]);
    }
}

#[test]
fn rejects_fbthrift_compact_calls_in_their_own_protocol() {
    let call = |version: u8| [&[0x82, 1 << 5 | version, 7, 4][..], b"echo", &[0]].concat();
    assert_eq!(MessageHeader::read(&call(2)), Err(Error::Fbthrift));
    assert_eq!(MessageHeader::read(&call(2)[..5]), Err(Error::Incomplete));
    let exception = Exception { kind: ExceptionType::ProtocolError as i32, message: "no".into() };
    let mut answer = MessageHeader::refuse_fbthrift(&call(2), &exception).expect("an answer");
    assert_eq!(answer[1], 3 << 5 | 2);
    // Apart from the version, the reply is in the standard compact protocol.
    answer[1] -= 1;
    let (head, at) = MessageHeader::read(&answer).expect("a head");
    assert_eq!((head.kind, head.name, head.seqid), (MessageType::Exception, "echo", 7));
    assert_eq!(Exception::read(Protocol::Compact, &answer[at..]), Ok(exception.clone()));
    assert_eq!(MessageHeader::refuse_fbthrift(&call(1), &exception), None);
}

fn message(body: &[u8]) -> Vec<u8> {
    MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name: "m", seqid: 1 }.join(body)
}

#[test]
fn bombs_are_refused_by_their_first_bytes() {
    let booleans = message(&[15, 0, 1, 2, 0x7f, 0xff, 0xff, 0xff]);
    let refused = read(&booleans).map(|_| ());
    assert!(matches!(refused, Err(Error::TooLarge { what: "a container", .. })), "{refused:?}");
    let deep = message(&[12, 0, 1].repeat(64));
    assert_eq!(read(&deep).map(|_| ()), Err(Error::TooDeep(64)));
    let json = format!("[1,\"m\",1,0,{}", "{\"1\":".repeat(300));
    assert_eq!(read(json.as_bytes()).map(|_| ()), Err(Error::TooDeep(64)));
    let mut packer = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
    std::io::Write::write_all(&mut packer, &vec![0; 32 << 20]).expect("writing to memory cannot fail");
    let packed = packer.finish().expect("writing to memory cannot fail");
    let headers = [0x0f, 0xff, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1, 1, 0];
    let frame = [&((headers.len() + packed.len()) as u32).to_be_bytes(), headers.as_slice(), &packed].concat();
    let refused = read(&frame).map(|_| ());
    assert!(matches!(refused, Err(Error::TooLarge { what: "an unpacked message", .. })), "{refused:?}");
}

#[test]
fn rejects_malformed_http() {
    let refused = |head: &str| match read(format!("{head}\r\n\r\n").as_bytes()) {
        Err(Error::Http(reason)) => reason,
        other => panic!("{head}: {other:?}"),
    };
    assert!(refused("GET / HTTP/1.1").contains("not GET"));
    assert!(refused("POST / HTTP/1.1\r\nContent-Length: +5").contains("not a number"));
    assert!(refused("POST / HTTP/1.1\r\nContent-Length: 5\r\nTransfer-Encoding: chunked").contains("cannot have both"));
    assert!(refused("POST / HTTP/1.1\r\nTransfer-Encoding: gzip").contains("gzip"));
    assert!(refused("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nabc").contains("longer"));
    let large = read(b"POST / HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n").map(|_| ());
    assert!(matches!(large, Err(Error::TooLarge { .. })), "{large:?}");
}

#[test]
fn response_without_a_length_ends_with_its_connection() {
    let mut messages = MessageDecoder::new(Transport::Http, Limits::default());
    let mut buffer = BytesMut::new();
    buffer.extend_from_slice(b"HTTP/1.0 200 OK\r\nServer: x\r\n\r\nabc");
    assert_eq!(messages.next(&mut buffer), Err(Error::Incomplete));
    let message = messages.closed(&mut buffer).expect("it is whole");
    let http = Http { status: 200, headers: vec![("server".into(), "x".into())], ..Http::default() };
    assert_eq!(message, Message { payload: "abc".into(), envelope: Envelope::Http(http) });
}

#[test]
fn envelopes_are_read_as_they_were_written() {
    let payload = message(&[0]);
    let header = Header { flags: 1, seqid: 7, protocol: 0, info: vec![("service".into(), "shop.Cart".into())] };
    let http = Http { status: 200, keep_alive: true, ..Http::default() };
    let nested = Envelope::FramedHeader(header.clone());
    for envelope in [Envelope::Unframed, Envelope::Framed, Envelope::Header(header), nested, Envelope::Http(http)] {
        let (read, rest) = read(&envelope.wrap(payload.clone())).expect("a message");
        assert_eq!((read.payload, read.envelope, rest.len()), (payload.clone().into(), envelope, 0));
    }
    let (read, _) = read(&Http::request("a:1", "/cart", &payload)).expect("a request");
    let http = Http { path: "/cart".into(), keep_alive: true, ..Http::default() };
    assert_eq!((read.payload, read.envelope), (payload.into(), Envelope::Http(http)));
}

#[test]
fn theader_inside_http_keeps_binary_values_and_cannot_inject_http_headers() {
    let info: Headers = vec![
        ("trace".into(), Bytes::from_static(b"\xff\x00")),
        ("split".into(), "a\r\nx-injected: 1".into()),
        ("a: b\r\nc".into(), "d".into()),
        ("Content-Length".into(), "0".into()),
        ("user".into(), "alice".into()),
    ];
    let frame = Envelope::Header(Header { info: info.clone(), ..Header::default() }).wrap(message(&[0]));
    let (request, rest) = read(&Http::request_with_headers("a:1", "/", &info, &frame)).expect("a request");
    assert_eq!((request.payload, rest.len()), (message(&[0]).into(), 0));
    assert_eq!(request.envelope.header().map(|header| &header.info), Some(&info));
    assert_eq!(request.envelope.headers()[info.len()..], info[4..]);
}

#[test]
fn interim_responses_and_hop_by_hop_headers_are_skipped() {
    let response = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nConnection: X-Hop\r\nX-Hop: 1\r\nX-End: 2\r\n\
                    Content-Length: 3\r\n\r\nabc";
    let mut messages = MessageDecoder::new(Transport::Http, Limits::default());
    let response = messages.next(&mut BytesMut::from(response)).expect("a response");
    assert_eq!(response.payload, "abc");
    assert_eq!(response.envelope.headers(), [(Bytes::from("x-end"), Bytes::from("2"))]);
}

#[test]
fn the_same_struct_is_the_same_in_both_protocols() {
    // The library wrote each of these structs in binary and in compact.
    let written = |protocol: &str| -> Vec<Bytes> {
        let calls = captured()
            .into_iter()
            .filter(|seen| seen.protocol == protocol && seen.transport == "buffered" && seen.kind.is_some());
        let payloads: Vec<_> = calls.map(|seen| (seen.method.clone(), Bytes::from(seen.bytes))).collect();
        payloads
            .iter()
            .filter(|(method, _)| method == "m")
            .map(|(_, payload)| MessageHeader::split(payload).expect("a head").1)
            .collect()
    };
    let binary = written("binary");
    let compact = written("compact");
    assert_eq!((binary.len(), compact.len()), (5, 5));
    let to = |from, to, body: &Bytes| translate(from, to, body, Limits::default()).expect("it is a struct");
    for (binary, compact) in binary.iter().zip(&compact) {
        assert_eq!(to(Protocol::Binary, Protocol::Compact, binary), compact);
        // An empty map has no types in compact.
        let back = to(Protocol::Compact, Protocol::Binary, compact);
        assert_eq!(to(Protocol::Binary, Protocol::Compact, &back), compact);
        assert_eq!(back.len(), binary.len());
    }
    let json = translate(Protocol::Json, Protocol::Binary, &"{}".into(), Limits::default());
    assert_eq!(json, Err(Error::Untranslatable { from: "json", to: "binary" }));
}

proptest! {
    #[test]
    fn exceptions_are_read_as_they_were_written(kind: i32, message in ".*") {
        let exception = Exception { kind, message };
        for protocol in [Protocol::Binary, Protocol::OldBinary, Protocol::Compact, Protocol::Json] {
            let body = exception.write(protocol);
            prop_assert_eq!(Exception::read(protocol, &body), Ok(exception.clone()));
        }
    }
}

#[test]
fn fuzz_thrift_messages() {
    let seeds: Vec<Vec<u8>> = captured().into_iter().map(|seen| seen.bytes).collect();
    weft_fuzz::run(&seeds, |input| {
        let Ok((message, _)) = read(input) else { return };
        let Ok((head, body)) = MessageHeader::split(&message.payload) else { return };
        let _ = Exception::read(head.protocol, &body);
        for to in [Protocol::Binary, Protocol::Compact] {
            let Ok(there) = translate(head.protocol, to, &body, Limits::default()) else { continue };
            let back = translate(to, head.protocol, &there, Limits::default()).expect("translated output is valid");
            assert_eq!(translate(head.protocol, to, &back, Limits::default()), Ok(there));
        }
        message.envelope.wrap(message.payload.to_vec());
    });
}
