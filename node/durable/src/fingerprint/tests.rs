//! Tests of which requests count as the same.

use weft_proto::internal::v1::{CallHead, StoredCall};
use weft_thrift_wire::Kind;

use super::*;
use crate::request::copy_headers;

fn call(protocol: CallProtocol, headers: &[(&str, &str)], body: &[u8]) -> BufferedCall {
    let head = CallHead {
        protocol: protocol.into(),
        path: "/bank/transfers?to=7".into(),
        headers: copy_headers(headers.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()))),
        body: Bytes::copy_from_slice(body),
        ..CallHead::default()
    };
    BufferedCall::from_stored(StoredCall { head: Some(head), method: "POST".into(), ..StoredCall::default() })
}

pub(crate) fn http(headers: &[(&str, &str)]) -> BufferedCall {
    call(CallProtocol::Http, headers, b"10")
}

#[test]
fn the_method_the_query_the_routing_key_and_the_body_are_part_of_the_request() {
    let changes: [fn(&mut BufferedCall); 4] = [
        |call| call.options.method = "PUT".into(),
        |call| call.head.path.push('1'),
        |call| call.options.key = Some(0),
        |call| call.head.body = "11".into(),
    ];
    for change in changes {
        let mut other = http(&[]);
        change(&mut other);
        assert_ne!(fingerprint(&http(&[]), &[]), fingerprint(&other, &[]));
    }
}

#[test]
fn the_order_of_protobuf_map_entries_does_not_matter() {
    let same = |first: &[u8], second: &[u8]| {
        let grpc = |message: &[u8]| {
            call(CallProtocol::Unspecified, &[], &[&[0, 0, 0, 0, message.len() as u8], message].concat())
        };
        fingerprint(&grpc(first), &[]) == fingerprint(&grpc(second), &[])
    };
    let a = b"\x1a\x06\x0a\x01a\x12\x01x".as_slice();
    let b = b"\x1a\x06\x0a\x01b\x12\x01y".as_slice();
    let nested = |first: &[u8], second: &[u8]| [b"\x0a\x10", first, second].concat();
    assert!(same(&[a, b].concat(), &[b, a].concat()));
    assert!(same(&nested(a, b), &nested(b, a)));
    assert!(!same(&[a, b].concat(), b"\x1a\x06\x0a\x01a\x12\x01y\x1a\x06\x0a\x01b\x12\x01x"), "swapped values");
    assert!(!same(b"\x0a\x01a\x0a\x01b", b"\x0a\x01b\x0a\x01a"), "a list of strings");
}

#[test]
fn the_order_of_thrift_maps_and_sets_does_not_matter() {
    let thrift = |value: Tree| {
        let body = Tree::Struct(vec![(1, value)]).write(Protocol::Binary);
        fingerprint(&call(CallProtocol::Thrift, &[("protocol", "binary")], &body), &[])
    };
    let items = |order: [i32; 2]| order.map(Tree::I32).to_vec();
    let map =
        |order: [i32; 2]| Tree::Map(Kind::I32, Kind::I32, order.map(|it| (Tree::I32(it), Tree::I32(-it))).to_vec());
    assert_eq!(thrift(map([1, 2])), thrift(map([2, 1])));
    assert_ne!(thrift(map([1, 2])), thrift(map([1, 3])));
    assert_eq!(thrift(Tree::Set(Kind::I32, items([1, 2]))), thrift(Tree::Set(Kind::I32, items([2, 1]))));
    assert_ne!(thrift(Tree::List(Kind::I32, items([1, 2]))), thrift(Tree::List(Kind::I32, items([2, 1]))));
}

#[test]
fn fuzz_protobuf_sorting() {
    weft_fuzz::run(&[b"\x0a\x10\x1a\x06\x0a\x01b\x12\x01y\x1a\x06\x0a\x01a\x12\x01x\x10\x07".to_vec()], |input| {
        let mut sorted = input.to_vec();
        sort_protobuf(&mut sorted, 0);
        let mut original = input.to_vec();
        original.sort_unstable();
        sorted.sort_unstable();
        assert_eq!(sorted, original, "bytes only change their places");
    });
}
