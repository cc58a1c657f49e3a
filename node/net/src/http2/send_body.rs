//! Sends on an HTTP/2 stream, as fast as the other end takes it and no faster.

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

/// What is taken at once of a window that streams share.
const PART_BYTES_MAX: usize = 16 << 10;

/// Why no more can be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodySendError {
    /// The other end has reset the stream, or the connection is over.
    Gone,
    /// The other end made no room for longer than the timeout, or than others would wait.
    Stalled,
}

impl From<h2::Error> for BodySendError {
    fn from(_: h2::Error) -> BodySendError {
        BodySendError::Gone
    }
}

/// The sending half of a stream. Dropped before its end was sent, it resets the stream.
pub struct SendBody {
    stream: SendStream<Bytes>,
    timeout: Option<Duration>,
    /// Shared with the other streams of the connection, if there is one, and what this one has sent.
    window: Option<Arc<SendWindow>>,
    sent: u64,
    ended: bool,
}

impl SendBody {
    /// `timeout`: how long the other end may make no room at all; without one it may take its time.
    pub fn new(stream: SendStream<Bytes>, timeout: Option<Duration>) -> SendBody {
        SendBody { stream, timeout, window: None, sent: 0, ended: false }
    }

    /// One that leaves room to other streams of its connection. The other end may take its time, until others need the room:
    /// then it is reset.
    pub fn sharing(stream: SendStream<Bytes>, window: Arc<SendWindow>) -> SendBody {
        SendBody { stream, timeout: None, window: Some(window), sent: 0, ended: false }
    }

    /// One whose end was sent with its head.
    pub fn ended(stream: SendStream<Bytes>) -> SendBody {
        SendBody { stream, timeout: None, window: None, sent: 0, ended: true }
    }

    /// Whether its end has been sent.
    pub fn is_ended(&self) -> bool {
        self.ended
    }

    /// Sends `data`, in parts as the other end makes room. Nothing of it is copied. `end`: nothing follows.
    ///
    /// # Errors
    /// `Gone` or `Stalled`; how much went out is not known then.
    pub async fn data(&mut self, mut data: Bytes, end: bool) -> Result<(), BodySendError> {
        while !data.is_empty() {
            let room = match self.window.clone() {
                Some(window) => self.shared_room(&window, data.len()).await?,
                None => self.room(data.len()).await?,
            };
            let part = data.split_to(room.min(data.len()));
            self.send(part, end && data.is_empty())?;
            if data.is_empty() {
                return Ok(());
            }
        }
        if end { self.send(Bytes::new(), true) } else { Ok(()) }
    }

    /// Sends the trailers, which end the stream. One that has ended stays as it is.
    ///
    /// # Errors
    /// `Gone`.
    pub fn trailers(&mut self, trailers: HeaderMap) -> Result<(), BodySendError> {
        if std::mem::replace(&mut self.ended, true) {
            return Ok(());
        }
        Ok(self.stream.send_trailers(trailers)?)
    }

    /// Ends the stream with a reset. One that has ended stays as it is.
    pub fn reset(&mut self, reason: Reason) {
        if !std::mem::replace(&mut self.ended, true) {
            self.stream.send_reset(reason);
        }
    }

    /// Ready when the other end has reset the stream or left.
    pub fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<BodySendError> {
        self.stream.poll_reset(cx).map(|_| BodySendError::Gone)
    }

    /// Whether the other end has reset the stream or left.
    pub fn is_gone(&mut self) -> bool {
        poll_fn(|cx| self.poll_gone(cx)).now_or_never().is_some()
    }

    fn send(&mut self, data: Bytes, end: bool) -> Result<(), BodySendError> {
        self.stream.send_data(data, end)?;
        self.ended = end;
        Ok(())
    }

    /// Room for some of so many bytes that the other streams of the connection can spare.
    async fn shared_room(&mut self, window: &SendWindow, bytes: usize) -> Result<usize, BodySendError> {
        // h2 has no room for a stream before its head is written. Small requests do not wait for that: they leave in one write with it.
        if window.take_small(self.sent, bytes) {
            self.sent += bytes as u64;
            return Ok(bytes);
        }
        let mut needed = pin!(window.needed());
        loop {
            // Made before the look, so that no room comes unheard in between.
            let grown = window.grown();
            let room = tokio::select! {
                biased;
                room = self.room(bytes.min(PART_BYTES_MAX)) => room?,
                () = &mut needed => break,
            };
            let taken = window.take(self.sent, room.min(bytes));
            if taken > 0 {
                self.sent += taken as u64;
                return Ok(taken);
            }
            // What it was given of the connection's window is for others.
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

    /// Room for some of so many bytes.
    async fn room(&mut self, bytes: usize) -> Result<usize, BodySendError> {
        let (stream, timeout) = (&mut self.stream, self.timeout);
        stream.reserve_capacity(bytes);
        if stream.capacity() > 0 {
            return Ok(stream.capacity());
        }
        let made = poll_fn(|cx| {
            loop {
                match std::task::ready!(stream.poll_capacity(cx)) {
                    Some(Ok(0)) => {}
                    Some(Ok(room)) => return Poll::Ready(Ok(room)),
                    Some(Err(_)) | None => return Poll::Ready(Err(BodySendError::Gone)),
                }
            }
        });
        match timeout {
            Some(timeout) => tokio::time::timeout(timeout, made).await.unwrap_or(Err(BodySendError::Stalled)),
            None => made.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_small_request_does_not_wait_until_its_head_is_written() {
        let (near, _far) = tokio::io::duplex(1 << 10);
        // Nobody drives it.
        let (sender, _connection) = h2::client::handshake(near).await.expect("the preface fits");
        let window = SendWindow::new(Arc::default());
        let is_taken = |bytes: usize| {
            let head = http::Request::post("http://instance/t.Echo/Unary").body(()).expect("it is a request");
            let (_answer, stream) = sender.clone().send_request(head, false).expect("the connection is open");
            SendBody::sharing(stream, window.clone()).data(vec![0; bytes].into(), true).now_or_never().is_some()
        };
        assert_eq!([100, 16 << 10, (16 << 10) + 1].map(is_taken), [true, true, false]);
        window.take(1 << 20, 1 << 20);
        assert!(!is_taken(100), "the other end does not read");
    }
}
