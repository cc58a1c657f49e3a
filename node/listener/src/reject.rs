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

/// Sends SETTINGS, which every server sends first, and a GOAWAY that says that no stream was looked at: what the client
/// has sent may be sent elsewhere.
pub(super) async fn refuse(io: Box<dyn Io>, reason: Reason, message: &str) {
    say(io, &goaway(reason, message)).await;
}

/// Answers a request of HTTP/1.1 that nobody reads. So is told who has begun with TLS where there is none, too: its library takes
/// the first bytes for what they are, and says that no TLS is spoken here.
pub(super) async fn refuse_http1(io: Box<dyn Io>, status: StatusCode, message: &str) {
    let bytes = message.len() + 1;
    let head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: {bytes}\r\n"
    );
    say(io, format!("{head}\r\n{message}\n").as_bytes()).await;
}

pub(super) async fn say(mut io: Box<dyn Io>, last: &[u8]) {
    // A new connection has room for so little: who does not take it has gone.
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

/// A frame's head, on the connection's own stream.
fn head(frames: &mut BytesMut, length: usize, kind: u8) {
    frames.put_uint(length as u64, 3);
    frames.put_u8(kind);
    frames.put_u8(0);
    frames.put_u32(0);
}
