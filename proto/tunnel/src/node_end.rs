//! The node's end of an open tunnel.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures::task::AtomicWaker;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use crate::{DATA, HEADER_BYTES, MESSAGE, REQUEST_BYTES_MAX, TunnelRequest, malformed, parse_header};

/// The workload's bytes, without the tunnel's frames.
pub struct TunnelIo<T> {
    io: T,
    /// The incomplete header or message.
    partial: Vec<u8>,
    /// The unread bytes of the current data frame.
    data_bytes: usize,
    tokens: watch::Sender<String>,
    is_draining: watch::Sender<bool>,
    closure: Arc<Closure>,
}

/// Receives a tunnel's tokens. Dropping it makes all reads and writes fail, whichever task has the connection.
pub struct TunnelControl {
    /// The latest token that the agent has sent since its request.
    pub token: watch::Sender<String>,
    /// Set when the agent has a successor, to which the workload should reconnect.
    pub is_draining: watch::Receiver<bool>,
    closure: Arc<Closure>,
}

#[derive(Default)]
struct Closure {
    is_closed: AtomicBool,
    reader: AtomicWaker,
}

impl Drop for TunnelControl {
    fn drop(&mut self) {
        self.closure.is_closed.store(true, Ordering::Release);
        self.closure.reader.wake();
    }
}

impl<T: Unpin> TunnelIo<T> {
    /// Wraps a connection whose request has been read.
    pub fn new(io: T) -> (TunnelIo<T>, TunnelControl) {
        let tokens = watch::Sender::new(String::new());
        let closure = Arc::<Closure>::default();
        let is_draining = watch::Sender::new(false);
        let control =
            TunnelControl { token: tokens.clone(), is_draining: is_draining.subscribe(), closure: closure.clone() };
        (TunnelIo { io, partial: Vec::new(), data_bytes: 0, tokens, is_draining, closure }, control)
    }

    fn io(&mut self) -> io::Result<Pin<&mut T>> {
        if self.closure.is_closed.load(Ordering::Acquire) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the node has closed the tunnel"));
        }
        Ok(Pin::new(&mut self.io))
    }

    /// Consumes `partial` if it is complete. Otherwise returns the number of missing bytes.
    fn parse(&mut self) -> io::Result<Option<usize>> {
        let Some((header, body)) = self.partial.split_first_chunk() else {
            return Ok(Some(HEADER_BYTES - self.partial.len()));
        };
        match parse_header(*header) {
            (DATA, length) => self.data_bytes = length,
            (MESSAGE, length) if length == body.len() => {
                let update = TunnelRequest::decode(body)?;
                self.tokens.send_replace(update.token);
                self.is_draining.send_replace(update.is_draining);
            }
            (MESSAGE, length @ ..=REQUEST_BYTES_MAX) => return Ok(Some(length - body.len())),
            _ => return Err(malformed()),
        }
        self.partial.clear();
        Ok(None)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for TunnelIo<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.closure.reader.register(cx.waker());
        while self.data_bytes == 0 {
            let Some(missing) = self.parse()? else { continue };
            let mut bytes = [0; 64];
            let mut piece = ReadBuf::new(&mut bytes[..missing.min(64)]);
            ready!(self.io()?.poll_read(cx, &mut piece))?;
            match piece.filled() {
                [] if self.partial.is_empty() => return Poll::Ready(Ok(())),
                [] => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                piece => self.partial.extend_from_slice(piece),
            }
        }

        let free = buffer.remaining();
        let limit = self.data_bytes as u64;
        ready!(Pin::new(&mut self.io()?.take(limit)).poll_read(cx, buffer))?;
        let read = free - buffer.remaining();
        self.data_bytes -= read;
        Poll::Ready(if read == 0 && free > 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) })
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for TunnelIo<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.io()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_shutdown(cx)
    }
}
