//! Tests of the tunnel's frames.

use futures::FutureExt;
use tokio::io::duplex;
use tokio::sync::watch;
use weft_common::rng::SeededRng;

use super::*;

const GOLDEN: &[u8] =
    b"\xf7WT\x01\0\0\0\x0b\x0a\x01t\x12\x01n\x1a\x03d:1\x01\0\0\x02hi\0\0\0\x03\x0a\x01u\x01\0\0\x01!";

/// Returns the request, the data and the last token.
fn decode(mut input: &[u8]) -> io::Result<(TunnelRequest, Vec<u8>, String)> {
    let decoding = async {
        let request = read_request(&mut input).await?;
        let (mut io, control) = TunnelIo::new(input);
        let mut data = Vec::new();
        io.read_to_end(&mut data).await?;
        Ok((request, data, control.token.borrow().clone()))
    };
    decoding.now_or_never().expect("a slice never blocks")
}

#[test]
fn frames_keep_their_bytes() {
    let request =
        TunnelRequest { token: "t".into(), namespace: "n".into(), destination: "d:1".into(), ..Default::default() };
    assert_eq!(decode(GOLDEN).expect("it is valid"), (request, b"hi!".to_vec(), "u".into()));
    let complete: Vec<usize> = (0..GOLDEN.len()).filter(|length| decode(&GOLDEN[..*length]).is_ok()).collect();
    assert_eq!(complete, [19, 25, 32], "a tunnel can end only between frames");
    for start in [&PREFACE[..], GOLDEN] {
        let oversized = decode(&[start, &header(MESSAGE, REQUEST_BYTES_MAX + 1)].concat());
        assert_eq!(oversized.expect_err("it is rejected").kind(), io::ErrorKind::InvalidData);
    }
}

#[test]
fn descriptions_keep_their_bytes() {
    let request =
        TunnelRequest { agent_id: "i".into(), broker_address: "b".into(), captures: true, ..Default::default() };
    assert_eq!(request.encode_to_vec(), b"\x22\x01i\x2a\x01b\x30\x01");
    let response = TunnelResponse {
        is_tcp_service: true,
        captured_aliases: vec!["a".into()],
        own_ports: [(7, "w".into())].into(),
        ..Default::default()
    };
    assert_eq!(response.encode_to_vec(), b"\x20\x01\x2a\x01a\x32\x05\x08\x07\x12\x01w");
}

#[test]
fn name_aliases_keep_their_bytes() {
    let request = TunnelRequest { name_aliases: vec!["a:1".into()], ..Default::default() };
    let response = TunnelResponse { name_aliases: vec!["a:1".into()], ..Default::default() };
    assert_eq!(request.encode_to_vec(), b"\x3a\x03a:1");
    assert_eq!(response.encode_to_vec(), b"\x3a\x03a:1");
}

#[test]
fn fuzz_frames() {
    weft_fuzz::run(&[GOLDEN.to_vec()], |input| {
        if let Ok((_, data, token)) = decode(input) {
            assert!(input.starts_with(&PREFACE) && data.len() + token.len() < input.len());
        }
    });
}

#[tokio::test]
async fn renewals_and_fragments_change_no_byte() {
    for seed in 0..30 {
        let mut rng = SeededRng::new(seed);
        let data: Vec<u8> = (0..=rng.below(5_000)).map(|_| rng.below(256) as u8).collect();
        let (mut workload, inner) = duplex(1 + rng.below(900) as usize);
        let (outer, node) = duplex(1 + rng.below(70) as usize);
        let (tokens, token) = watch::channel(String::new());
        let (mut node, control) = TunnelIo::new(node);
        let client = async {
            for chunk in data.chunks(700) {
                tokens.send_replace("t".repeat(rng.below(300) as usize));
                workload.write_all(chunk).await?;
            }
            workload.shutdown().await?;
            let mut echo = Vec::new();
            workload.read_to_end(&mut echo).await.map(|_| echo)
        };
        let server = async {
            let mut received = Vec::new();
            node.read_to_end(&mut received).await?;
            node.write_all(&received).await?;
            node.shutdown().await
        };
        let (echo, ..) = tokio::try_join!(client, server, relay_to_node(inner, outer, token)).expect("no failure");
        assert_eq!((echo, &*control.token.borrow()), (data, &*tokens.borrow()), "seed {seed}");
    }
}
