//! Sends a rejected client the reason, in its own protocol and at minimal cost.
//!
//! Source: RFC 9113 §7.

use std::future::poll_fn;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use h2::Reason;
use http::StatusCode;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout, timeout_at};
use weft_host::{Io, hang_up};
use weft_tls::PrefixedIo;

use super::sniff::PREFACE;

const GOAWAY: u8 = 7;
/// How long a connection whose requests are all reset stays open. This also limits how often its client reconnects.
const RESETTING_TIME: Duration = Duration::from_secs(2);
/// The number of requests after which such a connection is closed.
const RESETS_MAX: u32 = 100;
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails a connection's handshake with a GOAWAY whose last stream ID is 0, so that the client can safely retry all its requests.
///
/// After a SETTINGS frame, gRPC libraries would count the connection as established, and reconnect without backoff instead of trying
/// another node. The GOAWAY is sent twice, because SDKs read the reason from the second frame.
pub(super) async fn send_goaway(io: Box<dyn Io>, reason: Reason, message: &str) {
    send_and_close(io, &goaway(reason, message).repeat(2)).await;
}

/// Resets the requests of a client that has sent its preface. Unlike a GOAWAY, which gRPC libraries retry, that fails each call with
/// `reason`.
pub(super) async fn reset_requests(io: Box<dyn Io>, reason: Reason, header_bytes_max: u32) -> Option<()> {
    let deadline = Instant::now() + RESETTING_TIME;
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(RESETS_MAX)
        .max_header_list_size(header_bytes_max)
        .handshake::<_, Bytes>(PrefixedIo::new(Bytes::from_static(PREFACE), io));
    let mut connection = timeout_at(deadline, handshake).await.ok()?.ok()?;
    for _ in 0..RESETS_MAX {
        let Ok(accepted) = timeout_at(deadline, connection.accept()).await else { break };
        let (_request, mut respond) = accepted?.ok()?;
        respond.send_reset(reason);
    }

    connection.abrupt_shutdown(reason);
    timeout(GOAWAY_TIMEOUT, poll_fn(|cx| connection.poll_closed(cx))).await.ok()?.ok()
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
