//! Sends a rejected client the reason, in its own protocol and at minimal cost.
//!
//! Source: RFC 9113 §7.

use bytes::{BufMut, BytesMut};
use h2::Reason;
use http::StatusCode;
use tokio::io::AsyncWriteExt;
use weft_host::{Io, hang_up};

const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// Sends the mandatory SETTINGS frame, then a GOAWAY with last stream ID 0, so that the client can safely retry all its
/// requests.
pub(super) async fn send_goaway(io: Box<dyn Io>, reason: Reason, message: &str) {
    send_and_close(io, &goaway(reason, message)).await;
}

/// Sends an HTTP/1.1 error without reading the request. This also serves a TLS client on a plaintext port, whose
/// library then reports that the server does not use TLS.
pub(super) async fn send_http1_error(io: Box<dyn Io>, status: StatusCode, message: &str) {
    let bytes = message.len() + 1;
    let head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: {bytes}\r\n"
    );
    send_and_close(io, format!("{head}\r\n{message}\n").as_bytes()).await;
}

pub(super) async fn send_and_close(mut io: Box<dyn Io>, last: &[u8]) {
    // These few bytes fit into a new connection's send buffer, so a failure means that the client has disconnected.
    if io.write_all(last).await.is_ok() {
        hang_up(&mut io).await;
    }
}

fn goaway(reason: Reason, message: &str) -> BytesMut {
    let mut frames = BytesMut::new();
    head(&mut frames, 0, SETTINGS);
    head(&mut frames, 8 + message.len(), GOAWAY);
    frames.put_u32(0);
    frames.put_u32(reason.into());
    frames.put_slice(message.as_bytes());
    frames
}

/// Appends the header of a frame on stream 0.
fn head(frames: &mut BytesMut, length: usize, kind: u8) {
    frames.put_uint(length as u64, 3);
    frames.put_u8(kind);
    frames.put_u8(0);
    frames.put_u32(0);
}
