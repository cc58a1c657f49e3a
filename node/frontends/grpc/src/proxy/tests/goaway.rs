//! Tests of instances that send GOAWAY while a call is in flight. The frame names the last stream that they processed.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("it is short").to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, 0], payload].concat()
}

/// Serves HTTP/2 until a call's headers arrive, then sends GOAWAY with `last` as the last processed stream.
async fn send_goaway(mut io: DuplexStream, last: u32, code: u32) {
    let mut preface = [0; PREFACE_BYTES];
    io.read_exact(&mut preface).await.expect("a preface");
    io.write_all(&frame(SETTINGS, 0, &[])).await.expect("it reads");
    loop {
        let mut head = [0; 9];
        io.read_exact(&mut head).await.expect("a frame");
        let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        io.read_exact(&mut payload).await.expect("its payload");
        match head[3] {
            SETTINGS | PING if head[4] & ACK == 0 => {
                let payload = if head[3] == PING { &payload[..] } else { &[] };
                io.write_all(&frame(head[3], ACK, payload)).await.expect("it reads");
            }
            HEADERS => break,
            _ => {}
        }
    }
    let payload = [last.to_be_bytes(), code.to_be_bytes()].concat();
    io.write_all(&frame(GOAWAY, 0, &payload)).await.expect("it reads");
}

#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]
async fn retries_only_streams_that_goaway_reports_unprocessed() {
    let no_error = 0;
    let calm = 0xb;
    // The call is stream 1.
    for (last, code, runs) in [(0, no_error, true), (0, calm, true), (1, no_error, false), (1, calm, false)] {
        let (net, node) = node_with_instances(&[80], &[]).await;
        let mut incoming = net.take(80);
        let client = node.client().await;
        let calling = tokio::spawn(async move { call(&client, request("Unary"), "x").await.expect("a response") });
        let first = incoming.recv().await.expect("a connection");
        // Later connections reach a working instance.
        let instance = Instance::start(&net, 80);
        send_goaway(first, last, code).await;
        let answer = calling.await.expect("no panic");
        assert_eq!(instance.calls(), usize::from(runs), "last {last}, code {code}: {:?}", answer.status());
        match runs {
            true => assert_eq!(answer.status().code(), tonic::Code::Ok),
            false => assert_eq!(answer.code(), ErrorCode::OutcomeUnknown),
        }
    }
}
