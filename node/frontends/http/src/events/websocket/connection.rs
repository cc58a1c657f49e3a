//! A WebSocket connection with write timeouts, detection of dead clients, and close reasons.

use std::time::Duration;

use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::StatusCode;
use tokio::time::{Instant, timeout};
use weft_api::Problem;
use weft_net::budget::MemoryGrant;
use weft_proto::v1::Error;

use crate::body::reserve;

/// The interval between pings, which detect dead clients and stop proxies from closing an idle connection.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// A client that sends nothing for this long, not even a pong, is considered dead.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// A client that does not read a frame within this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for each step of closing a connection.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a client's frame. Up to twice this size is read, so that the client gets a descriptive error.
const FRAME_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a close reason: a control frame's 125 bytes (RFC 6455 §5.5) minus the status code.
const REASON_BYTES_MAX: usize = 123;

/// The result of axum's WebSocket extractor.
pub(super) type Upgrade = Result<WebSocketUpgrade, WebSocketUpgradeRejection>;

/// Returns the request's upgrade, with frame size limits applied.
///
/// # Errors
/// Returns 400 if the request is not a WebSocket handshake.
pub(super) fn require_upgrade(upgrade: Upgrade) -> Result<WebSocketUpgrade, Problem> {
    let reject = |rejection: WebSocketUpgradeRejection| {
        let message = format!("this path requires WebSocket: {}", rejection.body_text());
        Problem::from_http_status(StatusCode::BAD_REQUEST, message)
    };
    Ok(upgrade.map_err(reject)?.max_message_size(2 * FRAME_BYTES_MAX).max_frame_size(2 * FRAME_BYTES_MAX))
}

/// The reason for closing a connection.
pub(super) enum CloseReason {
    /// The client sent a close frame that reports no error.
    Closed,
    /// The client is unreachable, vanished without a close frame, or reported an error in it.
    Gone,
    /// The node is shutting down.
    ShuttingDown,
    /// The client is sent this error.
    Failed(Box<Problem>),
}

impl From<Problem> for CloseReason {
    fn from(problem: Problem) -> CloseReason {
        CloseReason::Failed(Box::new(problem))
    }
}

impl From<Error> for CloseReason {
    fn from(error: Error) -> CloseReason {
        Problem::from(error).into()
    }
}

/// The sending half of a connection.
pub(super) struct FrameWriter {
    sink: SplitSink<WebSocket, Message>,
    /// Memory reserved for data that the client has not yet read.
    grant: MemoryGrant,
    ping_at: Instant,
}

/// The receiving half of a connection.
pub(super) struct FrameReader(SplitStream<WebSocket>);

pub(super) fn split(socket: WebSocket, grant: MemoryGrant) -> (FrameWriter, FrameReader) {
    let (sink, stream) = socket.split();
    (FrameWriter { sink, grant, ping_at: Instant::now() + PING_INTERVAL }, FrameReader(stream))
}

impl FrameWriter {
    /// Returns when the next ping is due.
    pub(super) fn ping_at(&self) -> Instant {
        self.ping_at
    }

    pub(super) async fn ping_if_due(&mut self) -> Result<(), CloseReason> {
        if Instant::now() < self.ping_at {
            return Ok(());
        }
        self.ping_at = Instant::now() + PING_INTERVAL;
        self.write(Message::Ping(Bytes::new())).await
    }

    /// Sends a JSON document and waits until it is written. `queued_bytes` is the other data waiting for this client,
    /// which is reserved too.
    pub(super) async fn send(&mut self, document: Vec<u8>, queued_bytes: usize) -> Result<(), CloseReason> {
        reserve(&mut self.grant, document.len() + queued_bytes)?;
        let text = String::from_utf8(document).expect("JSON is written as UTF-8");
        self.write(Message::text(text)).await
    }

    /// Closes the connection, and sends the client the reason if it is still reachable.
    pub(super) async fn close(mut self, end: CloseReason) {
        let (code, reason) = match end {
            CloseReason::Closed | CloseReason::Gone => {
                // Flushes the reply to the client's close frame, if it sent one.
                let _ = timeout(CLOSE_TIMEOUT, self.sink.close()).await;
                return;
            }
            CloseReason::ShuttingDown => {
                (close_code::AWAY, "this node is stopping: reconnect to another node".to_owned())
            }
            CloseReason::Failed(problem) => {
                let details = problem.json();
                let frame = serde_json::json!({"type": "problem", "problem": details});
                if timeout(CLOSE_TIMEOUT, self.send(frame.to_string().into(), 0)).await.is_err() {
                    return;
                }
                (code(problem.status()), details["detail"].as_str().unwrap_or_default().to_owned())
            }
        };
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].into();
        // If this fails, the client has already disconnected.
        let _ = timeout(CLOSE_TIMEOUT, self.write(Message::Close(Some(CloseFrame { code, reason })))).await;
    }

    async fn write(&mut self, message: Message) -> Result<(), CloseReason> {
        let written = timeout(WRITE_TIMEOUT, self.sink.send(message)).await;
        written.map_err(|_| CloseReason::Gone)?.map_err(|_| CloseReason::Gone)
    }
}

/// Maps an HTTP status to a WebSocket close code. Source: RFC 6455 §7.4.1, and IANA's registry of codes.
fn code(status: StatusCode) -> u16 {
    match status {
        StatusCode::PAYLOAD_TOO_LARGE => close_code::SIZE,
        StatusCode::TOO_MANY_REQUESTS => close_code::AGAIN,
        StatusCode::SERVICE_UNAVAILABLE => close_code::AWAY,
        status if status.is_client_error() => close_code::POLICY,
        _ => close_code::ERROR,
    }
}

/// Whether a client's close code means that it failed. Libraries send 1011 after an exception, and 1009 for an oversized event.
fn reports_error(code: u16) -> bool {
    matches!(code, close_code::PROTOCOL..=close_code::ERROR)
}

impl FrameReader {
    /// Returns the payload of the next text or binary frame.
    ///
    /// # Errors
    /// Fails if the client has closed the connection or is unreachable, or if the frame is too large.
    pub(super) async fn next(&mut self) -> Result<Bytes, CloseReason> {
        loop {
            let data = match timeout(SILENCE_MAX, self.0.next()).await {
                // The library replies to pings during the next read.
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => continue,
                Ok(Some(Ok(Message::Close(Some(frame))))) if reports_error(frame.code) => {
                    return Err(CloseReason::Gone);
                }
                Ok(Some(Ok(Message::Close(_)))) => return Err(CloseReason::Closed),
                Ok(Some(Ok(message))) => message.into_data(),
                _ => return Err(CloseReason::Gone),
            };
            if data.len() <= FRAME_BYTES_MAX {
                return Ok(data);
            }
            let message = format!("the frame has {} bytes: send at most {FRAME_BYTES_MAX}", data.len());
            return Err(Problem::from_http_status(StatusCode::PAYLOAD_TOO_LARGE, message).into());
        }
    }
}
