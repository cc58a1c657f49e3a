//! Tests of the rewriting of address lists.

use http::uri::Authority;
use tokio::io::AsyncWriteExt;

use super::*;
use crate::sniff::PREFACE;

const DATA: u8 = 0x0;
const SETTINGS: u8 = 0x4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A literal field with indexing and a new name, as gRPC's C core encodes it. The value has at most 254 bytes.
fn field(name: &str, value: &str) -> Vec<u8> {
    let length = if value.len() < 127 { vec![value.len() as u8] } else { vec![127, (value.len() - 127) as u8] };
    [&[0x40, name.len() as u8], name.as_bytes(), &length, value.as_bytes()].concat()
}

fn request(stream: u32, authority: &str) -> Vec<u8> {
    let block = [field(":path", "/a.B/c:1,d:2"), field(":authority", authority), vec![0x83, 0x86]].concat();
    frame(HEADERS, END_HEADERS, stream, &block)
}

fn scanned(input: &[u8], chunk_bytes: usize) -> Vec<u8> {
    let mut output = input.to_vec();
    let mut scanner = FrameScanner::default();
    output.chunks_mut(chunk_bytes).all(|chunk| scanner.scan(chunk));
    output
}

#[test]
fn lists_become_valid_and_other_authorities_stay() {
    let long = "10.0.0.1:7400,".repeat(12);
    let long_rewritten = format!("10.0.0.1:7400,{}", "10.0.0.1-7400,".repeat(11));
    let cases = [
        ("a:1,b:2", "a:1,b-2"),
        ("a:1%2Cb:2", "a:1-2Cb-2"),
        ("a%3A1%2Cb%3A2", "a-3A1-2Cb-3A2"),
        ("[::1]:1,[::2]:2", "[::1]:1,---2--2"),
        ("%5B::1%5D:1", "-5B:-1-5D-1"),
        (&long, &long_rewritten),
        ("a:1", "a:1"),
        ("a,b:1", "a,b:1"),
        ("[fe80::1%25eth0]:1", "[fe80::1%25eth0]:1"),
    ];
    for (sent, expected) in cases {
        assert!(expected.parse::<Authority>().is_ok(), "{expected}");
        // A body that looks like a request stays as it is.
        let body = frame(DATA, 0, 1, &request(1, sent));
        let connection = |authority| {
            [frame(SETTINGS, 0, 0, &[]), request(1, authority), body.clone(), request(3, authority)].concat()
        };
        for chunk_bytes in [1, 7, 1_000] {
            assert_eq!(scanned(&connection(sent), chunk_bytes), connection(expected), "{sent}");
        }
    }
}

#[test]
fn scanning_ends_after_an_ordinary_first_request() {
    assert!(!FrameScanner::default().scan(&mut request(1, "a:1")));
    assert!(FrameScanner::default().scan(&mut request(1, "a:1,b:2")));
}

#[tokio::test]
async fn h2_accepts_a_list_and_later_references_to_it() {
    let (mut client, server) = tokio::io::duplex(4_096);
    // Dynamic table entries 62 and 63 are the authority and the path of the first request.
    let second = frame(HEADERS, END_HEADERS, 3, &[0x80 | 62, 0x80 | 63, 0x83, 0x86]);
    let frames = [frame(SETTINGS, 0, 0, &[]), request(1, "a:1,b:2"), second].concat();
    client.write_all(&frames).await.expect("the pipe has capacity");
    let io = weft_net::http2::MeteredIo::new(Box::new(AuthorityListIo::new(Box::new(server)))).after(PREFACE);
    let mut connection = h2::server::handshake(io).await.expect("a handshake");
    for _ in 0..2 {
        let (request, _) = connection.accept().await.expect("a request").expect("it is valid");
        assert_eq!(request.uri().host(), Some("a"));
    }
}

#[test]
fn fuzz_frames() {
    weft_fuzz::run(&[request(1, "a:1,b:2"), request(1, "[::1]:1%2C[::2]:2")], |input| {
        let output = scanned(input, usize::MAX);
        assert_eq!(output, scanned(input, 1), "chunk boundaries do not matter");
        assert!(input.iter().zip(&output).all(|(old, new)| old == new || (b":[]%".contains(old) && *new == b'-')));
    });
}
