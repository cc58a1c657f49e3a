//! A connection that ends with the certificate which its client has shown.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use weft_host::Io;

/// Reads and writes fail from then on. Certificates cannot be revoked, so their end is all that stops whoever has stolen one.
pub(crate) struct Expiring<T> {
    io: T,
    end: Pin<Box<Sleep>>,
}

impl<T: Io> Expiring<T> {
    /// `left`: for how long the certificate is still good.
    pub(crate) fn new(io: T, left: Duration) -> Expiring<T> {
        Expiring { io, end: Box::pin(sleep(left)) }
    }

    /// The connection while it counts. Whoever waits for it is woken at its end.
    fn open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut T>> {
        match self.end.as_mut().poll(cx) {
            Poll::Ready(()) => Err(expired()),
            Poll::Pending => Ok(Pin::new(&mut self.io)),
        }
    }
}

/// Why such a connection is over.
pub(crate) fn expired() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the client's certificate has expired")
}

impl<T: Io> AsyncRead for Expiring<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_read(cx, buffer)
    }
}

impl<T: Io> AsyncWrite for Expiring<T> {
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
