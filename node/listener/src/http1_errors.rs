//! Adds problem details to the bare status that hyper returns for a malformed HTTP/1.1 request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_api::Problem;

use super::http1::Http1State;
use super::http1_io::ClientIo;

/// The headers that follow the status line in hyper's own error responses.
const BARE: &[u8] = b"connection: close\r\ncontent-length: 0\r\ndate: ";
/// The prefix of a status line, such as `HTTP/1.1 400 Bad Request`.
const START: &[u8] = b"HTTP/1.1 ";

/// A connection that replaces hyper's bare error responses with problem details.
pub(super) struct ProblemRewriter {
    wire: ClientIo,
    state: Arc<Http1State>,
    /// The request count when the last response was flushed. Until the next request, only hyper itself writes. The
    /// check is needed because a service's response could look like one of hyper's errors.
    answered: u64,
    /// The unsent part of the replacement response.
    left: Bytes,
}

impl ProblemRewriter {
    pub(super) fn new(wire: ClientIo, state: Arc<Http1State>) -> ProblemRewriter {
        ProblemRewriter { wire, state, answered: 0, left: Bytes::new() }
    }
}

/// Returns the replacement for `written`, if it is one of hyper's bare error responses.
fn replacement_for(written: &[u8]) -> Option<Bytes> {
    let line = written.iter().position(|byte| *byte == b'\n')?;
    let status = written.get(START.len()..START.len() + 3).filter(|_| written.starts_with(START))?;
    let message = match (written.get(line + 1..)?.starts_with(BARE), status) {
        (true, b"400") => {
            "the request is not valid HTTP/1.1: URLs need percent-encoding (%20) for spaces and control \
             characters, header names cannot contain spaces, and the body must have exactly one length"
        }
        (true, b"414") => "the request's URL is too long",
        (true, b"431") => "the request's headers exceed api.header_bytes_max",
        _ => return None,
    };
    let status = StatusCode::from_bytes(status).ok()?;
    let problem = Problem::from_http_status(status, message).json().to_string();
    let head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\r\n",
        problem.len()
    );
    Some((head + &problem).into())
}

impl AsyncWrite for ProblemRewriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        // hyper writes such an error as a single slice, with nothing after it.
        if this.left.is_empty()
            && this.state.requests() == this.answered
            && let Some(first) =
                parts.first().filter(|first| parts.iter().map(|part| part.len()).sum::<usize>() == first.len())
        {
            this.left = replacement_for(first).unwrap_or_default();
        }
        if this.left.is_empty() {
            return Pin::new(&mut this.wire).poll_write_vectored(cx, parts);
        }
        while !this.left.is_empty() {
            let written = ready!(Pin::new(&mut this.wire).poll_write(cx, &this.left))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            this.left.advance(written);
        }
        // Report hyper's bytes as written, since the replacement was sent instead.
        Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.wire.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.wire).poll_flush(cx))?;
        // Update only after a flush: the end of a response can still be buffered after its body has been dropped.
        self.answered = self.state.answered().unwrap_or(self.answered);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

impl AsyncRead for ProblemRewriter {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_read(cx, buffer)
    }
}
