//! Counts the bytes and frames that pass over a connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_host::Io;

use super::frames::{self, FrameStats, HEAD_BYTES};
use super::write_buffer::WriteBuffer;

/// Traffic statistics of one connection, which [`MeteredIo`] updates.
#[derive(Debug)]
pub struct IoStats {
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
    resets: AtomicU64,
    blocked: AtomicBool,
    /// The HTTP/2 connection windows for data from the peer, and for data to it.
    receive_window: Window,
    send_window: Window,
    /// The limits in the peer's HTTP/2 settings.
    streams_max: AtomicU32,
    header_bytes_max: AtomicU32,
}

impl Default for IoStats {
    fn default() -> IoStats {
        IoStats {
            read_bytes: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            resets: AtomicU64::new(0),
            blocked: AtomicBool::new(false),
            receive_window: Window::default(),
            send_window: Window::default(),
            streams_max: AtomicU32::new(u32::MAX),
            header_bytes_max: AtomicU32::new(u32::MAX),
        }
    }
}

/// A flow control window: the total data in one direction, and the total window updates in the other.
#[derive(Debug, Default)]
struct Window {
    data_bytes: AtomicU64,
    update_bytes: AtomicU64,
}

impl Window {
    fn left(&self) -> i64 {
        let data = &self.data_bytes;
        let updates = &self.update_bytes;
        frames::window_left(data.load(Ordering::Relaxed), updates.load(Ordering::Relaxed))
    }
}

impl IoStats {
    /// Returns the number of bytes received.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes written to the socket.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Acquire)
    }

    /// Returns the number of HTTP/2 streams that the peer has reset.
    pub fn resets(&self) -> u64 {
        self.resets.load(Ordering::Relaxed)
    }

    /// Returns the remaining receive window of the HTTP/2 connection in bytes.
    pub fn receive_window_bytes(&self) -> i64 {
        self.receive_window.left()
    }

    /// Returns the remaining send window of the HTTP/2 connection in bytes.
    pub(crate) fn send_window_bytes(&self) -> i64 {
        self.send_window.left()
    }

    /// Returns the peer's limit on concurrent HTTP/2 streams.
    pub fn streams_max(&self) -> u32 {
        self.streams_max.load(Ordering::Relaxed)
    }

    /// Returns the peer's limit on the header size of an HTTP/2 stream in bytes.
    pub fn header_bytes_max(&self) -> u32 {
        self.header_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns whether writes are blocked by a full socket buffer.
    pub fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Relaxed)
    }

    fn record_received(&self, frames: &FrameStats) {
        self.resets.store(frames.resets, Ordering::Relaxed);
        self.receive_window.data_bytes.store(frames.data_bytes, Ordering::Relaxed);
        self.send_window.update_bytes.store(frames.window_bytes, Ordering::Relaxed);
        self.streams_max.store(frames.streams_max, Ordering::Relaxed);
        self.header_bytes_max.store(frames.header_bytes_max, Ordering::Relaxed);
    }

    fn record_sent(&self, frames: &FrameStats) {
        self.send_window.data_bytes.store(frames.data_bytes, Ordering::Relaxed);
        self.receive_window.update_bytes.store(frames.window_bytes, Ordering::Relaxed);
    }

    /// Records the result of a socket write, and returns it.
    pub(super) fn record_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &written {
            Poll::Ready(Ok(bytes)) => {
                self.written_bytes.fetch_add(*bytes as u64, Ordering::Release);
                self.blocked.store(false, Ordering::Relaxed);
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => self.blocked.store(true, Ordering::Relaxed),
        }
        written
    }
}

/// A connection that counts its traffic and can replay bytes that were read for protocol detection.
pub struct MeteredIo {
    out: WriteBuffer,
    /// Bytes to return before reading from the connection.
    first: Bytes,
    /// The parsers of incoming and outgoing frames, if the connection uses HTTP/2.
    frames: Option<(FrameStats, FrameStats)>,
    /// Whether this side is the server, so that the peer opens the streams.
    is_server: bool,
    /// The last stream that the client opened before it acknowledged the shutdown PING.
    last_stream: Option<u32>,
    /// The partly read header of the next frame. Used only during a graceful shutdown.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// The maximum encoded size of an incoming header block, and the error message for a larger one.
    block_bytes_max: usize,
    block_rule: &'static str,
    stats: Arc<IoStats>,
    /// Cancels a token when this connection is dropped.
    _dropped: Option<DropGuard>,
}

impl MeteredIo {
    /// Wraps `io`.
    pub fn new(io: Box<dyn Io>) -> MeteredIo {
        let block_bytes_max = usize::MAX;
        let block_rule = "";
        let stats: Arc<IoStats> = Arc::default();
        let out = WriteBuffer::new(io, stats.clone());
        let head = [0; HEAD_BYTES];
        let head_bytes = 0;
        let first = Bytes::new();
        let frames = None;
        let is_server = false;
        MeteredIo {
            out,
            first,
            frames,
            is_server,
            last_stream: None,
            head,
            head_bytes,
            block_bytes_max,
            block_rule,
            stats,
            _dropped: None,
        }
    }

    /// Replays `first`, which was already read from the connection, before any new bytes.
    pub fn after(self, first: &[u8]) -> MeteredIo {
        MeteredIo { first: Bytes::copy_from_slice(first), ..self }
    }

    /// Cancels `dropped` when this connection is dropped.
    pub fn until(self, dropped: &CancellationToken) -> MeteredIo {
        MeteredIo { _dropped: Some(dropped.clone().drop_guard()), ..self }
    }

    /// Inspects frames of an HTTP/2 client, starting after the replayed bytes.
    pub fn for_http2_client(self) -> MeteredIo {
        MeteredIo { frames: Some(Default::default()), is_server: true, ..self }
    }

    /// Inspects frames of an HTTP/2 server. An encoded header block over `bytes_max` bytes fails the connection with the
    /// message `rule`.
    pub fn for_http2_server(self, bytes_max: usize, rule: &'static str) -> MeteredIo {
        let frames = Some((FrameStats::default(), FrameStats::for_client()));
        MeteredIo { frames, block_bytes_max: bytes_max, block_rule: rule, ..self }
    }

    /// Returns the connection's write buffer.
    pub fn outbox(&self) -> WriteBuffer {
        self.out.clone()
    }

    /// Returns the connection's statistics.
    pub fn stats(&self) -> Arc<IoStats> {
        self.stats.clone()
    }
}

impl MeteredIo {
    /// Returns the incoming frames if this is a server that is shutting down gracefully.
    fn leaving(&mut self) -> Option<&mut FrameStats> {
        let (incoming, outgoing) = self.frames.as_mut()?;
        (self.is_server && outgoing.shutdown_ping.is_some()).then_some(incoming)
    }

    /// During a graceful shutdown, inspects each frame header before h2 reads it.
    ///
    /// Frames on streams above the last accepted one must be ignored (RFC 9113 §6.8). For WINDOW_UPDATE, h2 instead fails the
    /// connection with all its calls. h2 stops accepting streams when it reads the acknowledgement of its shutdown PING, and reads
    /// further frames before it writes the final GOAWAY, so masking has to start at that acknowledgement.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.first.is_empty() || self.leaving().is_none_or(|incoming| incoming.left() > 0) {
            return Poll::Ready(Ok(()));
        }
        while self.head_bytes < HEAD_BYTES {
            let mut rest = ReadBuf::new(&mut self.head[self.head_bytes..]);
            ready!(Pin::new(&mut self.out).poll_read(cx, &mut rest))?;
            let bytes = rest.filled().len();
            if bytes == 0 {
                return Poll::Ready(Ok(()));
            }
            self.head_bytes += bytes;
        }
        let mut head = self.head;
        self.head_bytes = 0;
        if let Some((incoming, outgoing)) = &mut self.frames {
            if incoming.ping_ack == outgoing.shutdown_ping {
                self.last_stream.get_or_insert(incoming.highest_stream);
            }
            if let Some(last_stream) = self.last_stream {
                frames::mask_late_window(&mut head, last_stream);
            }
            incoming.read(&head);
        }
        self.stats.read_bytes.fetch_add(HEAD_BYTES as u64, Ordering::Relaxed);
        self.first = Bytes::copy_from_slice(&head);
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for MeteredIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let wire = &mut *self;
        ready!(wire.poll_head(cx))?;
        if !wire.first.is_empty() {
            let count = wire.first.len().min(buffer.remaining());
            buffer.put_slice(&wire.first.split_to(count));
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let polled = match wire.leaving() {
            None => Pin::new(&mut wire.out).poll_read(cx, buffer),
            // The client closed the connection between frames.
            Some(incoming) if incoming.left() == 0 => return Poll::Ready(Ok(())),
            // Read no further than the end of the frame, so that the next header can be inspected.
            Some(incoming) => {
                let mut part = ReadBuf::new(buffer.initialize_unfilled_to(incoming.left().min(buffer.remaining())));
                let polled = Pin::new(&mut wire.out).poll_read(cx, &mut part);
                let bytes = part.filled().len();
                buffer.advance(bytes);
                polled
            }
        };
        let read = &buffer.filled()[before..];
        if !read.is_empty() {
            wire.stats.read_bytes.fetch_add(read.len() as u64, Ordering::Relaxed);
            if let Some((frames, _)) = &mut wire.frames {
                frames.read(read);
                wire.stats.record_received(frames);
                if frames.largest_block_bytes > wire.block_bytes_max {
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, wire.block_rule)));
                }
            }
        }
        polled
    }
}

impl AsyncWrite for MeteredIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wire = &mut *self;
        let written = Pin::new(&mut wire.out).poll_write_vectored(cx, parts);
        if let (Poll::Ready(Ok(bytes)), Some((_, frames))) = (&written, &mut wire.frames) {
            let mut left = *bytes;
            for part in parts {
                let taken = left.min(part.len());
                frames.read(&part[..taken]);
                left -= taken;
            }
            wire.stats.record_sent(frames);
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.out.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.out).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.out).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const PING: [u8; 17] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    const PING_ACK: [u8; 17] = [0, 0, 8, 6, 1, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    /// A window update for stream 1.
    const WINDOW_UPDATE: [u8; 13] = [0, 0, 4, 8, 0, 0, 0, 0, 1, 0, 0, 0, 9];

    /// Only a server masks late frames. A client that sends GOAWAY still has its own streams, which need their window
    /// updates.
    #[tokio::test]
    async fn only_streams_that_a_client_opens_can_be_too_late() {
        for (serves, kind) in [(true, 0xff), (false, 8)] {
            let (mut near, far) = duplex(100);
            let wire = MeteredIo::new(Box::new(far));
            let mut wire = if serves { wire.for_http2_client() } else { wire.for_http2_server(100, "") };
            if !serves {
                wire.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("a write");
            }
            wire.write_all(&[GOAWAY, PING].concat()).await.expect("a write");
            near.write_all(&[&PING_ACK[..], &WINDOW_UPDATE].concat()).await.expect("a write");
            drop(near);
            let mut read = Vec::new();
            wire.read_to_end(&mut read).await.expect("an orderly close");
            let read = read.strip_prefix(&PING_ACK).expect("the acknowledgement is unchanged");
            assert_eq!((read.len(), read[3]), (WINDOW_UPDATE.len(), kind), "serves: {serves}");
        }
    }
}
