//! Notices whether a connection receives anything, and breaks a silent one, which fails all of its calls.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Shared between a channel's socket and its watchdog.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The interval between the channel's HTTP/2 pings.
    pub(crate) keep_alive: Duration,
    has_received: AtomicBool,
    is_aborted: AtomicBool,
    is_retired: AtomicBool,
    waker: AtomicWaker,
}

impl Liveness {
    /// Creates the state of a channel that pings at this interval.
    pub(crate) fn new(keep_alive: Duration) -> Liveness {
        Liveness { keep_alive, ..Liveness::default() }
    }

    /// Returns whether bytes have arrived since the last call.
    ///
    /// Any bytes count, because on a slow network a heartbeat can wait behind a large event.
    pub(crate) fn take_activity(&self) -> bool {
        self.has_received.swap(false, Ordering::Relaxed)
    }

    /// Records that the client has moved to a nearer node. The channel's calls continue.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Whether streams that can resume elsewhere should do so.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }

    /// Fails the socket, and every later one of this channel.
    pub(crate) fn abort(&self) {
        self.is_aborted.store(true, Ordering::SeqCst);
        self.waker.wake();
    }

    /// Checks that the channel may be used.
    ///
    /// # Errors
    ///
    /// `TimedOut` if it was aborted.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.is_aborted.load(Ordering::SeqCst) {
            true => Err(io::Error::new(io::ErrorKind::TimedOut, "the node stopped responding")),
            false => Ok(()),
        }
    }

    fn interrupt<T>(&self, cx: &Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_pending() {
            self.waker.register(cx.waker());
            self.check()?;
        }
        poll
    }
}

/// A socket that reports to a [`Liveness`].
pub(crate) struct WatchedIo<S> {
    /// The socket.
    pub(crate) io: S,
    /// The state of the socket's channel.
    pub(crate) liveness: Arc<Liveness>,
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedIo<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_read(cx, buffer);
        if poll.is_ready() {
            self.liveness.has_received.store(true, Ordering::Relaxed);
        }
        self.liveness.interrupt(cx, poll)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedIo<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.liveness.interrupt(cx, poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.liveness.interrupt(cx, poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_flush(cx);
        self.liveness.interrupt(cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_shutdown(cx);
        self.liveness.interrupt(cx, poll)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn abort_fails_a_pending_read() {
        let (near, mut far) = tokio::io::duplex(8);
        let liveness = Arc::new(Liveness::default());
        let mut io = WatchedIo { io: Box::new(near), liveness: liveness.clone() };
        far.write_u8(7).await.expect("the buffer is empty");
        assert_eq!(io.read_u8().await.expect("it was written"), 7);
        assert!(liveness.take_activity() && !liveness.take_activity());

        let reading = tokio::spawn(async move { io.read_u8().await });
        tokio::task::yield_now().await;
        liveness.abort();
        let error = reading.await.expect("no panic").expect_err("it was aborted");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
