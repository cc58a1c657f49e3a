//! Sends a body on an HTTP/2 stream with backpressure.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use h2::{Reason, SendStream};
use http::HeaderMap;

use super::SendWindow;

/// The maximum number of bytes that a stream takes from a shared window at a time.
const PART_BYTES_MAX: usize = 16 << 10;

/// The reason why a body cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodySendError {
    /// The peer reset the stream, or the connection closed.
    Gone,
    /// The peer granted no window before the timeout, or before other streams needed the capacity.
    Stalled,
}

impl From<h2::Error> for BodySendError {
    fn from(_: h2::Error) -> BodySendError {
        BodySendError::Gone
    }
}

/// The sending half of a stream. Dropping it before the end of the body resets the stream.
pub struct SendBody {
    stream: SendStream<Bytes>,
    timeout: Option<Duration>,
    /// The window shared with the connection's other streams, if any, and the bytes that this stream has taken from it.
    window: Option<Arc<SendWindow>>,
    sent: u64,
    ended: bool,
}

impl SendBody {
    /// Wraps a stream. `timeout` limits how long the peer can grant no window; `None` waits indefinitely.
    pub fn new(stream: SendStream<Bytes>, timeout: Option<Duration>) -> SendBody {
        SendBody { stream, timeout, window: None, sent: 0, ended: false }
    }

    /// Wraps a stream that shares `window` with others. It has no timeout, but is reset if it is stalled and others need the
    /// capacity.
    pub fn sharing(stream: SendStream<Bytes>, window: Arc<SendWindow>) -> SendBody {
        SendBody { stream, timeout: None, window: Some(window), sent: 0, ended: false }
    }

    /// Wraps a stream that ended with its headers.
    pub fn ended(stream: SendStream<Bytes>) -> SendBody {
        SendBody { stream, timeout: None, window: None, sent: 0, ended: true }
    }

    /// Waits indefinitely for the peer's window from now on.
    pub fn remove_timeout(&mut self) {
        self.timeout = None;
    }

    /// Returns whether the end of the stream has been sent.
    pub fn is_ended(&self) -> bool {
        self.ended
    }

    /// Sends `data` without copying, as flow control allows. `end` ends the stream.
    ///
    /// # Errors
    /// `Gone` or `Stalled`. The number of bytes sent is then unknown.
    pub async fn data(&mut self, mut data: Bytes, end: bool) -> Result<(), BodySendError> {
        while !data.is_empty() {
            let capacity_bytes = match self.ready_capacity(data.len()) {
                // Boxed, because every call holds and moves several of these futures, and few have to wait.
                0 => Box::pin(self.wait_for_capacity(data.len())).await?,
                capacity => capacity,
            };
            let part = data.split_to(capacity_bytes.min(data.len()));
            self.send(part, end && data.is_empty())?;
            if data.is_empty() {
                return Ok(());
            }
        }
        if end { self.send(Bytes::new(), true) } else { Ok(()) }
    }

    /// Ends the stream with trailers. Does nothing if it has already ended.
    ///
    /// # Errors
    /// `Gone` if the stream was reset or the connection closed.
    pub fn trailers(&mut self, trailers: HeaderMap) -> Result<(), BodySendError> {
        if std::mem::replace(&mut self.ended, true) {
            return Ok(());
        }
        Ok(self.stream.send_trailers(trailers)?)
    }

    /// Resets the stream, unless it has already ended.
    pub fn reset(&mut self, reason: Reason) {
        if !std::mem::replace(&mut self.ended, true) {
            self.stream.send_reset(reason);
        }
    }

    /// Polls for a reset by the peer or the loss of the connection.
    pub fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<BodySendError> {
        self.stream.poll_reset(cx).map(|_| BodySendError::Gone)
    }

    /// Returns whether the peer has reset the stream or disconnected.
    pub fn is_gone(&mut self) -> bool {
        poll_fn(|cx| self.poll_gone(cx)).now_or_never().is_some()
    }

    fn send(&mut self, data: Bytes, end: bool) -> Result<(), BodySendError> {
        self.stream.send_data(data, end)?;
        self.ended = end;
        Ok(())
    }

    /// Returns the capacity for a write of `bytes` that needs no wait, or 0.
    fn ready_capacity(&mut self, bytes: usize) -> usize {
        let Some(window) = &self.window else {
            self.stream.reserve_capacity(bytes);
            return self.stream.capacity();
        };
        // h2 gives a stream no capacity before its headers are written. A small request does not wait, so both leave in one write.
        if !window.take_small(self.sent + bytes as u64, bytes) {
            return 0;
        }
        self.sent += bytes as u64;
        bytes
    }

    async fn wait_for_capacity(&mut self, bytes: usize) -> Result<usize, BodySendError> {
        match self.window.clone() {
            Some(window) => self.wait_for_shared_window(&window, bytes).await,
            None => self.wait_for_stream_window(bytes).await,
        }
    }

    /// Waits until up to `bytes` are available in both the stream's window and the shared one.
    async fn wait_for_shared_window(&mut self, window: &SendWindow, bytes: usize) -> Result<usize, BodySendError> {
        let known_bytes = self.sent + bytes as u64;
        let mut needed = pin!(window.needed());
        loop {
            // Subscribe before checking, so that a window update in between is not missed.
            let grown = window.grown();
            let capacity_bytes = tokio::select! {
                biased;
                capacity_bytes = self.wait_for_stream_window(bytes.min(PART_BYTES_MAX)) => capacity_bytes?,
                () = &mut needed => break,
            };
            let taken = window.take(known_bytes, capacity_bytes.min(bytes));
            if taken > 0 {
                self.sent += taken as u64;
                return Ok(taken);
            }
            // Return the capacity that h2 assigned, so that other streams can use it.
            self.stream.reserve_capacity(0);
            tokio::select! {
                biased;
                () = grown => {}
                broken = poll_fn(|cx| self.poll_gone(cx)) => return Err(broken),
                () = &mut needed => break,
            }
        }
        self.reset(Reason::CANCEL);
        Err(BodySendError::Stalled)
    }

    /// Waits until the stream has capacity for some of `bytes`, and returns the capacity.
    async fn wait_for_stream_window(&mut self, bytes: usize) -> Result<usize, BodySendError> {
        let stream = &mut self.stream;
        let timeout = self.timeout;
        stream.reserve_capacity(bytes);
        if stream.capacity() > 0 {
            return Ok(stream.capacity());
        }
        let granted = poll_fn(|cx| {
            loop {
                match std::task::ready!(stream.poll_capacity(cx)) {
                    Some(Ok(0)) => {}
                    Some(Ok(capacity_bytes)) => return Poll::Ready(Ok(capacity_bytes)),
                    Some(Err(_)) | None => return Poll::Ready(Err(BodySendError::Gone)),
                }
            }
        });
        match timeout {
            Some(timeout) => tokio::time::timeout(timeout, granted).await.unwrap_or(Err(BodySendError::Stalled)),
            None => granted.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_small_request_does_not_wait_until_its_head_is_written() {
        let (near, _far) = tokio::io::duplex(1 << 10);
        // The connection is never polled, so nothing is written.
        let (sender, _connection) = h2::client::handshake(near).await.expect("the preface fits");
        let window = SendWindow::new(Arc::default());
        let is_taken = |bytes: usize| {
            let head = http::Request::post("http://instance/t.Echo/Unary").body(()).expect("it is a request");
            let (_response, stream) = sender.clone().send_request(head, false).expect("the connection is open");
            SendBody::sharing(stream, window.clone()).data(vec![0; bytes].into(), true).now_or_never().is_some()
        };
        assert_eq!([100, 16 << 10, (16 << 10) + 1].map(is_taken), [true, true, false]);
        window.take(1 << 20, 1 << 20);
        assert!(!is_taken(100), "the other end does not read");
    }
}
