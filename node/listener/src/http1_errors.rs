//! Adds problem details to the bare status that hyper returns for a malformed HTTP/1.1 request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_api::Problem;

use super::http1::Talk;
use super::http1_io::ClientIo;

/// What hyper says behind the status, and no answer to a request that was read.
const BARE: &[u8] = b"connection: close\r\ncontent-length: 0\r\ndate: ";
/// Where the status is: "HTTP/1.1 400 Bad Request".
const START: &[u8] = b"HTTP/1.1 ";

/// A connection whose bare refusals become problem documents.
pub(super) struct Explained {
    wire: ClientIo,
    talk: Arc<Talk>,
    /// The requests so far when the last answer had gone out. Until there is another one, all that is written is hyper's own: what
    /// services say may look the same.
    answered: u64,
    /// What is to go out in place of a refusal.
    left: Bytes,
}

impl Explained {
    pub(super) fn new(wire: ClientIo, talk: Arc<Talk>) -> Explained {
        Explained { wire, talk, answered: 0, left: Bytes::new() }
    }
}

/// What is said in place of `written`, if that is a bare refusal.
fn explained(written: &[u8]) -> Option<Bytes> {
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
    let problem = Problem::of_http(status, message).json().to_string();
    let head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\r\n",
        problem.len()
    );
    Some((head + &problem).into())
}

impl AsyncWrite for Explained {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        // It is written by itself: nothing follows it.
        if this.left.is_empty()
            && this.talk.requests() == this.answered
            && let Some(first) =
                parts.first().filter(|first| parts.iter().map(|part| part.len()).sum::<usize>() == first.len())
        {
            this.left = explained(first).unwrap_or_default();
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
        // All that hyper has written is said by it.
        Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.wire.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.wire).poll_flush(cx))?;
        // Not earlier: the end of an answer waits to be written when nothing else is left of it.
        self.answered = self.talk.answered().unwrap_or(self.answered);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

impl AsyncRead for Explained {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_read(cx, buffer)
    }
}
