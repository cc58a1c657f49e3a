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

/// A client is asked so often whether it is there. Proxies end what is silent, too.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// One that has said nothing for so long has gone.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// One that does not take an event for so long is cut off.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may take to hear that it is over.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of one frame of a client; one that has twice as many is not read to its end.
const FRAME_BYTES_MAX: usize = 256 << 10;
/// Bytes of the reason for an end. Source: RFC 6455 §5.5, without the code.
const REASON_BYTES_MAX: usize = 123;

/// What the extractor says of a request.
pub(super) type Upgrade = Result<WebSocketUpgrade, WebSocketUpgradeRejection>;

/// The upgrade that a request wants.
///
/// # Errors
/// 400: it wants none.
pub(super) fn wanted(upgrade: Upgrade) -> Result<WebSocketUpgrade, Problem> {
    let wrong = |wrong: WebSocketUpgradeRejection| {
        let message = format!("this path requires WebSocket: {}", wrong.body_text());
        Problem::of_http(StatusCode::BAD_REQUEST, message)
    };
    Ok(upgrade.map_err(wrong)?.max_message_size(2 * FRAME_BYTES_MAX).max_frame_size(2 * FRAME_BYTES_MAX))
}

/// Why a connection is over.
pub(super) enum End {
    /// The client sent a close frame that reports no error.
    Closed,
    /// The client is unreachable, vanished without a close frame, or reported an error in it.
    Gone,
    /// The node is shutting down.
    Leaving,
    /// The client is sent this error.
    Wrong(Box<Problem>),
}

impl From<Problem> for End {
    fn from(problem: Problem) -> End {
        End::Wrong(Box::new(problem))
    }
}

impl From<Error> for End {
    fn from(error: Error) -> End {
        Problem::from(error).into()
    }
}

/// Where frames to the client go.
pub(super) struct Out {
    sink: SplitSink<WebSocket, Message>,
    /// What waits for the client.
    grant: MemoryGrant,
    ping_at: Instant,
}

/// Where those of the client come from.
pub(super) struct In(SplitStream<WebSocket>);

pub(super) fn split(socket: WebSocket, grant: MemoryGrant) -> (Out, In) {
    let (sink, stream) = socket.split();
    (Out { sink, grant, ping_at: Instant::now() + PING_INTERVAL }, In(stream))
}

impl Out {
    /// When there is to be a ping.
    pub(super) fn ping_at(&self) -> Instant {
        self.ping_at
    }

    pub(super) async fn ping_if_due(&mut self) -> Result<(), End> {
        if Instant::now() < self.ping_at {
            return Ok(());
        }
        self.ping_at = Instant::now() + PING_INTERVAL;
        self.write(Message::Ping(Bytes::new())).await
    }

    /// Sends a document of JSON, and waits until the connection takes it. `more`: bytes that wait for the client beside it.
    pub(super) async fn send(&mut self, document: Vec<u8>, more: usize) -> Result<(), End> {
        reserve(&mut self.grant, document.len() + more)?;
        let text = String::from_utf8(document).expect("JSON is written as UTF-8");
        self.write(Message::text(text)).await
    }

    /// Tells the client why it is over, and closes.
    pub(super) async fn close(mut self, end: End) {
        let (code, reason) = match end {
            End::Closed | End::Gone => {
                // Flushes the reply to the client's close frame, if it sent one.
                let _ = timeout(CLOSE_TIMEOUT, self.sink.close()).await;
                return;
            }
            End::Leaving => (close_code::AWAY, "this node is stopping: reconnect to another node".to_owned()),
            End::Wrong(problem) => {
                let shown = problem.json();
                let frame = serde_json::json!({"type": "problem", "problem": shown});
                if timeout(CLOSE_TIMEOUT, self.send(frame.to_string().into(), 0)).await.is_err() {
                    return;
                }
                (code(problem.status()), shown["detail"].as_str().unwrap_or_default().to_owned())
            }
        };
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].into();
        // Who does not take it has gone.
        let _ = timeout(CLOSE_TIMEOUT, self.write(Message::Close(Some(CloseFrame { code, reason })))).await;
    }

    async fn write(&mut self, message: Message) -> Result<(), End> {
        let written = timeout(WRITE_TIMEOUT, self.sink.send(message)).await;
        written.map_err(|_| End::Gone)?.map_err(|_| End::Gone)
    }
}

/// What WebSocket has for an HTTP status. Source: RFC 6455 §7.4.1, and IANA's registry of codes.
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

impl In {
    /// The next frame with something in it.
    ///
    /// # Errors
    /// The client has gone, or sends too much at once.
    pub(super) async fn next(&mut self) -> Result<Bytes, End> {
        loop {
            let data = match timeout(SILENCE_MAX, self.0.next()).await {
                // The library replies to pings during the next read.
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => continue,
                Ok(Some(Ok(Message::Close(Some(frame))))) if reports_error(frame.code) => return Err(End::Gone),
                Ok(Some(Ok(Message::Close(_)))) => return Err(End::Closed),
                Ok(Some(Ok(message))) => message.into_data(),
                _ => return Err(End::Gone),
            };
            if data.len() <= FRAME_BYTES_MAX {
                return Ok(data);
            }
            let message = format!("the frame has {} bytes: send at most {FRAME_BYTES_MAX}", data.len());
            return Err(Problem::of_http(StatusCode::PAYLOAD_TOO_LARGE, message).into());
        }
    }
}
