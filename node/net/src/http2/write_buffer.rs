//! Coalesces a connection's writes during one poll, so that many frames leave in one system call.
//!
//! The h2 crate writes each DATA frame of 256 bytes or more separately, and the frames that follow it, including trailers, in
//! another write.

use parking_lot::{Mutex, MutexGuard};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_host::Io;

use super::traffic::IoStats;

/// Maximum number of buffered bytes. A full buffer is flushed immediately, and a larger write is not copied.
pub const GATHERED_BYTES_MAX: usize = 16 << 10;

/// The write side of a connection. Cheap to clone.
#[derive(Clone)]
pub struct WriteBuffer {
    wire: Arc<Mutex<Wire>>,
}

struct Wire {
    io: Box<dyn Io>,
    stats: Arc<IoStats>,
    waiting: BytesMut,
    gathers: bool,
    /// Whether data has been written since the last flush. The TLS layer may still be buffering it.
    owes_flush: bool,
    /// An error from `send`, which the next write returns.
    broken: Option<io::Error>,
}

impl WriteBuffer {
    pub(super) fn new(io: Box<dyn Io>, stats: Arc<IoStats>) -> WriteBuffer {
        let wire = Wire { io, stats, waiting: BytesMut::new(), gathers: false, owes_flush: false, broken: None };
        WriteBuffer { wire: Arc::new(Mutex::new(wire)) }
    }

    /// Buffers writes until [`WriteBuffer::send`] is called.
    pub fn gather(&self) {
        self.lock().gathers = true;
    }

    /// Writes as much of the buffer as the socket accepts. The rest is written on the next poll, and an error is returned by
    /// the next write.
    pub fn send(&self, cx: &mut Context<'_>) {
        let mut wire = self.lock();
        wire.gathers = false;
        if !wire.owes_flush {
            return;
        }
        if let Poll::Ready(Err(error)) = wire.flush(cx) {
            wire.broken = Some(error);
            cx.waker().wake_by_ref();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Wire> {
        self.wire.lock()
    }
}

impl AsyncRead for WriteBuffer {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for WriteBuffer {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.lock().write(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.lock().io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wire = self.lock();
        wire.check()?;
        if wire.gathers { Poll::Ready(Ok(())) } else { wire.flush(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wire = self.lock();
        wire.check()?;
        ready!(wire.send(cx))?;
        Pin::new(&mut wire.io).poll_shutdown(cx)
    }
}

impl Wire {
    fn write(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.check()?;
        self.owes_flush = true;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if self.gathers && self.waiting.len() + bytes <= GATHERED_BYTES_MAX {
            parts.iter().for_each(|part| self.waiting.extend_from_slice(part));
            return Poll::Ready(Ok(bytes));
        }
        while !self.waiting.is_empty() {
            let before = self.waiting.len();
            let all: Vec<IoSlice<'_>> =
                std::iter::once(IoSlice::new(&self.waiting)).chain(parts.iter().copied()).collect();
            let written = ready!(self.stats.record_write(Pin::new(&mut self.io).poll_write_vectored(cx, &all)))?;
            self.waiting.advance(written.min(before));
            if written > before || written == 0 {
                return Poll::Ready(Ok(written.saturating_sub(before)));
            }
        }
        self.stats.record_write(Pin::new(&mut self.io).poll_write_vectored(cx, parts))
    }

    /// Writes the buffered bytes.
    fn send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.waiting.is_empty() {
            let written = ready!(self.stats.record_write(Pin::new(&mut self.io).poll_write(cx, &self.waiting)))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.waiting.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send(cx))?;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.owes_flush = false;
        Poll::Ready(Ok(()))
    }

    fn check(&mut self) -> io::Result<()> {
        self.broken.take().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::AsyncWriteExt;

    use super::*;

    /// A fake socket that accepts up to `at_once` bytes per write, counts writes, and fails after `broken` of them.
    struct Socket {
        taken: Arc<Mutex<Vec<u8>>>,
        writes: Arc<AtomicUsize>,
        flushes: Arc<AtomicUsize>,
        at_once: usize,
        broken: usize,
    }

    impl AsyncRead for Socket {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Socket {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(data)])
        }
        fn poll_write_vectored(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            parts: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            if self.writes.fetch_add(1, Ordering::Relaxed) >= self.broken {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let all: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).take(self.at_once).collect();
            self.taken.lock().extend_from_slice(&all);
            Poll::Ready(Ok(all.len()))
        }
        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.flushes.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Ok(()))
        }
        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    struct Fixture {
        outbox: WriteBuffer,
        stats: Arc<IoStats>,
        taken: Arc<Mutex<Vec<u8>>>,
        writes: Arc<AtomicUsize>,
        flushes: Arc<AtomicUsize>,
    }

    fn fixture(at_once: usize, broken: usize) -> Fixture {
        let taken = Arc::default();
        let writes = Arc::default();
        let stats = Arc::new(IoStats::default());
        let flushes: Arc<AtomicUsize> = Arc::default();
        let its_taken = Arc::clone(&taken);
        let its_writes = Arc::clone(&writes);
        let its_flushes = flushes.clone();
        let socket = Socket { taken: its_taken, writes: its_writes, flushes: its_flushes, at_once, broken };
        Fixture { outbox: WriteBuffer::new(Box::new(socket), stats.clone()), stats, taken, writes, flushes }
    }

    impl Fixture {
        /// Writes all of `data` with vectored writes of two slices, and flushes.
        async fn write(&self, data: &[u8]) -> io::Result<()> {
            let mut rest = data;
            while !rest.is_empty() {
                let (head, tail) = rest.split_at(rest.len() / 2);
                let parts = [IoSlice::new(head), IoSlice::new(tail)];
                let written = self.outbox.clone().write_vectored(&parts).await?;
                rest = &rest[written..];
            }
            self.outbox.clone().flush().await
        }

        async fn send(&self) {
            poll_fn(|cx| {
                self.outbox.send(cx);
                Poll::Ready(())
            })
            .await;
        }
    }

    #[tokio::test]
    async fn gathered_data_is_sent_in_one_write() {
        let world = fixture(usize::MAX, usize::MAX);
        world.write(b"at once, ").await.expect("taken");
        assert_eq!(world.writes.load(Ordering::Relaxed), 1);
        world.outbox.gather();
        for part in ["one, ", "two, ", "three"] {
            world.write(part.as_bytes()).await.expect("taken");
        }
        assert_eq!((world.writes.load(Ordering::Relaxed), world.stats.written_bytes()), (1, 9), "nothing has left");
        world.send().await;
        world.send().await;
        assert_eq!((world.writes.load(Ordering::Relaxed), world.stats.written_bytes()), (2, 24));
        assert_eq!(&world.taken.lock()[..], b"at once, one, two, three");
    }

    #[tokio::test]
    async fn large_writes_bypass_the_buffer_in_order() {
        for at_once in [1, 1_000, 40_000, usize::MAX] {
            let world = fixture(at_once, usize::MAX);
            let data: Vec<u8> = (0..100_000u32).map(|at| at as u8).collect();
            world.outbox.gather();
            for part in
                [&data[..100], &data[100..60_000], &data[60_000..60_001], &data[60_001..99_000], &data[99_000..]]
            {
                world.write(part).await.expect("taken");
                assert!(world.outbox.lock().waiting.len() <= GATHERED_BYTES_MAX);
            }
            assert_eq!(world.flushes.load(Ordering::Relaxed), 0);
            world.send().await;
            assert_eq!(world.flushes.load(Ordering::Relaxed), 1, "unbuffered writes are flushed too");
            assert!(*world.taken.lock() == data, "{at_once} at once");
        }
    }

    #[tokio::test]
    async fn send_error_is_returned_by_next_write() {
        let world = fixture(usize::MAX, 1);
        world.outbox.gather();
        world.write(b"one").await.expect("taken");
        world.send().await;
        world.outbox.gather();
        world.write(b"two").await.expect("gathered");
        world.send().await;
        let error = world.write(b"three").await.expect_err("it is broken");
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
