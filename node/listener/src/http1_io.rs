//! The socket of an HTTP/1.1 client, as hyper sees it. Adds normalized requests, interim responses and half-close
//! support.
//!
//! A client that has closed its socket looks the same as one that has only shut down its sending side, until a write fails. So
//! after the end of the input, the first bytes of the status line are sent ahead of the response, one at a time. A client that
//! still reads gets its response, and the request of one that has left is cancelled about one round trip later.
//!
//! If the input ends directly behind the request, the client has most likely half-closed. Such simple clients often expect the status
//! line in one read, so the first byte is held back for a while.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::{Response, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use weft_net::http2::MeteredIo;

use super::http1::{Http1State, RequestPhase};

/// The bytes that start every response.
const STATUS_LINE_PREFIX: &[u8; 7] = b"HTTP/1.";
/// The delay after each of those bytes if it is sent ahead.
const PROBE_DELAYS_MS: [u64; 7] = [1, 5, 25, 150, 1_000, 5_000, 0];
/// Input that ends within this time of the request is probably a half-close.
const HALF_CLOSE_WINDOW: Duration = Duration::from_millis(100);
/// How long such a request may run before the first byte is sent ahead.
const HALF_CLOSE_PROBE_DELAY: Duration = Duration::from_secs(1);
/// How long a response may be silent if the input ended only after the response began. Such a client has most likely left.
const LATE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of a read that only looks for the end of the input.
const READ_AHEAD_BYTES: usize = 256;

/// A client's HTTP/1.1 connection.
pub(super) struct ClientIo {
    wire: MeteredIo,
    state: Arc<Http1State>,
    input_ended: bool,
    /// The input ended within a request. Its handler gets an error from the body and is not cancelled, so that it can store the
    /// part that has arrived.
    is_truncated: bool,
    /// The unsent part of an interim response.
    interim: Bytes,
    /// Bytes of the next status line that the client already has.
    prefix_bytes_sent: usize,
    next_probe: Option<Pin<Box<Sleep>>>,
    /// When the current request began to wait for its response.
    waiting_since: Option<Instant>,
    /// How long the response to a client that has shut down its sending side may be silent.
    half_close_timeout: Duration,
    /// Whether the input ended before a response began.
    is_half_closed: bool,
    silence: Option<Pin<Box<Sleep>>>,
}

impl ClientIo {
    pub(super) fn new(wire: MeteredIo, state: Arc<Http1State>, half_close_timeout: Duration) -> ClientIo {
        ClientIo {
            wire,
            state,
            input_ended: false,
            is_truncated: false,
            interim: Bytes::new(),
            prefix_bytes_sent: 0,
            next_probe: None,
            waiting_since: None,
            half_close_timeout,
            is_half_closed: false,
            silence: None,
        }
    }

    /// Reads from the socket, and records the end of the input.
    fn poll_socket(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        match ready!(Pin::new(&mut self.wire).poll_read(cx, buffer)) {
            // Many TLS clients shut down without a close_notify alert. HTTP's own framing reveals a truncated request.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            result => result?,
        }
        self.input_ended = buffer.filled().len() == before;
        Poll::Ready(Ok(()))
    }

    /// Writes the start of `bytes`, and counts the bytes that were sent ahead as written.
    fn poll_write_after_prefix(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.prefix_bytes_sent == 0 {
            return Pin::new(&mut self.wire).poll_write(cx, bytes);
        }
        let skipped = self.prefix_bytes_sent.min(bytes.len());
        self.prefix_bytes_sent -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn poll_write_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.interim.is_empty() {
            let bytes = self.interim.clone();
            match ready!(self.poll_write_after_prefix(cx, &bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.interim.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Looks for the end of the input once the request has been read, which hyper does not do if it allows half-closes.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.input_ended || !self.state.is_input_consumed() {
            return Ok(());
        }
        let mut space = [0; READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::new(&mut space);
        if self.poll_socket(cx, &mut buffer)?.is_ready() {
            self.state.normalizer.lock().buffer(buffer.filled());
        }
        Ok(())
    }

    /// Sends the next bytes of the status line ahead, if they are due. Fails if the client has closed its socket.
    fn poll_probe(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(byte) = STATUS_LINE_PREFIX.get(self.prefix_bytes_sent) {
            if self.next_probe.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_pending()) {
                break;
            }
            if ready!(Pin::new(&mut self.wire).poll_write(cx, &[*byte]))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.next_probe = Some(Box::pin(sleep(Duration::from_millis(PROBE_DELAYS_MS[self.prefix_bytes_sent]))));
            self.prefix_bytes_sent += 1;
        }
        Poll::Ready(Ok(()))
    }

    /// Fails if a response has been silent for too long: only its writes could show that the client has left.
    fn check_silence(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let timeout = if self.is_half_closed { self.half_close_timeout } else { LATE_CLOSE_TIMEOUT };
        match self.silence.get_or_insert_with(|| Box::pin(sleep(timeout))).as_mut().poll(cx) {
            Poll::Ready(()) => {
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the client closed the connection"))
            }
            Poll::Pending => Ok(()),
        }
    }
}

fn encode_interim(response: &Response<()>) -> Bytes {
    let status = response.status();
    let mut head = format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or("")).into_bytes();
    for (name, value) in response.headers() {
        let parts: [&[u8]; 4] = [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"];
        head.extend(parts.concat());
    }
    head.extend_from_slice(b"\r\n");
    head.into()
}

impl AsyncRead for ClientIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        loop {
            self.state.normalizer.lock().read(buffer);
            if buffer.filled().len() > start || buffer.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }
            if self.input_ended {
                self.is_truncated = true;
                // hyper reports an incomplete last line.
                let mut normalizer = self.state.normalizer.lock();
                normalizer.pass_through();
                normalizer.read(buffer);
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_socket(cx, buffer))?;
            let unchanged = self.state.normalizer.lock().receive(&buffer.filled()[start..]);
            buffer.set_filled(start + unchanged);
            if unchanged > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for ClientIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_interim(cx))?;
        self.silence = None;
        match parts.iter().find(|part| !part.is_empty()) {
            Some(first) if self.prefix_bytes_sent > 0 => self.poll_write_after_prefix(cx, first),
            _ => Pin::new(&mut self.wire).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.wire.is_write_vectored()
    }

    /// hyper flushes whenever the connection is polled and its own buffer is empty, so this is the one place where bytes can
    /// be inserted between its messages.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_interim(cx))?;
        let phase = self.state.phase();
        if phase != RequestPhase::Idle {
            self.read_ahead(cx)?;
        }
        if phase != RequestPhase::Waiting {
            self.waiting_since = None;
        }
        match phase {
            RequestPhase::Waiting => {
                while let Some(response) = self.state.next_interim() {
                    // hyper sends its own 100 when the body is first read.
                    if response.status() != StatusCode::CONTINUE {
                        self.interim = encode_interim(&response);
                        ready!(self.poll_write_interim(cx))?;
                    }
                }
                let waiting_since = *self.waiting_since.get_or_insert_with(Instant::now);
                if self.input_ended && !self.is_truncated {
                    if !self.is_half_closed && waiting_since.elapsed() < HALF_CLOSE_WINDOW {
                        self.next_probe = Some(Box::pin(sleep(HALF_CLOSE_PROBE_DELAY)));
                    }
                    self.is_half_closed = true;
                    ready!(self.poll_probe(cx))?;
                }
            }
            RequestPhase::Responding if self.input_ended => self.check_silence(cx)?,
            RequestPhase::Responding | RequestPhase::Idle => {}
        }
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}
