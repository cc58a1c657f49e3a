//! A connection that is closed when its client's certificate expires.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use weft_host::Io;

/// Fails all reads and writes after the expiry. Certificates cannot be revoked, so expiry is the only limit on a stolen
/// one.
pub(crate) struct ExpiringIo<T> {
    pub(crate) io: T,
    end: Pin<Box<Sleep>>,
}

impl<T: Io> ExpiringIo<T> {
    /// Wraps `io` for a certificate that expires after `left`.
    pub(crate) fn new(io: T, left: Duration) -> ExpiringIo<T> {
        ExpiringIo { io, end: Box::pin(sleep(left)) }
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.end.deadline() - tokio::time::Instant::now()
    }

    /// Returns the inner stream, or an error after the expiry. Registers the task to be woken at the expiry.
    fn open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut T>> {
        match self.end.as_mut().poll(cx) {
            Poll::Ready(()) => Err(expired()),
            Poll::Pending => Ok(Pin::new(&mut self.io)),
        }
    }
}

/// Returns the error for an expired client certificate.
pub(crate) fn expired() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the client's certificate has expired")
}

impl<T: Io> AsyncRead for ExpiringIo<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_read(cx, buffer)
    }
}

impl<T: Io> AsyncWrite for ExpiringIo<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
