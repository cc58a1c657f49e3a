//! The sockets at the ends of a relay.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::time::Instant;
use weft_host::Io;

/// One TLS record with its header and tag.
const RECORD_BYTES: usize = (16 << 10) + 32;

/// Buffers the socket beneath TLS, because rustls reads only 4 KiB at a time.
pub(crate) fn for_tls(io: Box<dyn Io>) -> Box<dyn Io> {
    Box::new(BufReader::with_capacity(RECORD_BYTES, io))
}

/// The inverse of [`for_tls`].
pub(crate) fn beneath_tls(io: &dyn Io) -> Option<&dyn Io> {
    (io as &dyn Any).downcast_ref::<BufReader<Box<dyn Io>>>().map(|buffered| &**buffered.get_ref())
}

/// A plaintext socket. If its relay fails or the agent is killed, it is reset, so that truncated data does not look complete.
///
/// A reference to it is a stream, so that it can be muted during its relay.
pub(crate) struct PlainSocket(Mutex<SocketState>);

struct SocketState {
    io: Box<dyn Io>,
    is_muted: bool,
    is_shut_down: bool,
    has_written: bool,
    /// The time of the last read, unless a write has followed it.
    read_at: Option<Instant>,
    /// Whether all that the workload has sent was read.
    is_drained: bool,
}

impl SocketState {
    fn set_muted(&mut self, is_muted: bool) {
        if is_muted != self.is_muted {
            self.is_muted = weft_host::set_muted(&*self.io, is_muted);
        }
    }

    /// What has arrived from the other end must reach the workload.
    fn for_writing(&mut self) -> Pin<&mut Box<dyn Io>> {
        self.set_muted(false);
        (self.has_written, self.read_at) = (true, None);
        Pin::new(&mut self.io)
    }
}

impl PlainSocket {
    pub(crate) fn new(io: Box<dyn Io>) -> PlainSocket {
        weft_host::set_reset_on_close(&*io, true);
        let state = SocketState {
            io,
            is_muted: false,
            is_shut_down: false,
            has_written: false,
            read_at: None,
            is_drained: true,
        };
        PlainSocket(Mutex::new(state))
    }

    pub(crate) fn configure(&self, change: impl FnOnce(&dyn Io)) {
        change(&*self.0.lock().io);
    }

    /// Stops acknowledging the workload's packets, or resumes it. A write resumes it too.
    pub(crate) fn set_muted(&self, is_muted: bool) {
        let state = &mut *self.0.lock();
        state.set_muted(is_muted && !state.is_shut_down);
    }

    /// Returns whether the workload has had responses, and awaits one for a request that it has finished `within` this time.
    pub(crate) fn awaits_response(&self, within: Duration) -> bool {
        let state = self.0.lock();
        state.has_written && state.is_drained && state.read_at.is_some_and(|at| at.elapsed() <= within)
    }

    /// Returns whether the workload has sent all its data, which may be unread.
    pub(crate) fn has_finished(&self) -> bool {
        weft_host::has_peer_finished(&*self.0.lock().io)
    }

    /// Closes the socket after its pending data.
    pub(crate) fn close(self) {
        self.configure(|io| weft_host::set_reset_on_close(io, false));
    }
}

impl AsyncRead for &PlainSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.lock();
        let filled = buffer.filled().len();
        let poll = Pin::new(&mut state.io).poll_read(cx, buffer);
        state.is_drained = buffer.filled().len() == filled;
        if !state.is_drained {
            state.read_at = Some(Instant::now());
        }
        poll
    }
}

impl AsyncWrite for &PlainSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.lock().for_writing().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        state.is_shut_down = true;
        state.for_writing().poll_shutdown(cx)
    }
}
