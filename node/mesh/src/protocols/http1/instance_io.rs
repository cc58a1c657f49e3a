//! The socket of an HTTP/1.1 instance as hyper sees it. Restores a request target that hyper can only write in escaped form.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::Request;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_net::endpoint::OpenConnection;
use weft_net::http1::RawTarget;
use weft_telemetry::GaugeGuard;

/// Controls the writes of an [`InstanceIo`] that hyper owns. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct RequestLineRewriter(Arc<Mutex<WriteState>>);

#[derive(Default)]
struct WriteState {
    /// Written instead of hyper's next `skipped_bytes`.
    replacement: Bytes,
    skipped_bytes: usize,
    has_unflushed_writes: bool,
}

impl RequestLineRewriter {
    /// Returns whether hyper has written all of the previous request, so that its next write starts a request line.
    pub(crate) fn is_between_requests(&self) -> bool {
        !self.0.lock().has_unflushed_writes
    }

    /// Replaces the target in the next request line, if `request` has a raw one.
    pub(crate) fn prepare<B>(&self, request: &Request<B>) {
        let Some(target) = request.extensions().get::<RawTarget>().filter(|target| target.matches(request.uri()))
        else {
            return;
        };
        let method = request.method().as_str().as_bytes();
        let parts: [&[u8]; 3] = [method, b" ", &target.0];
        let mut state = self.0.lock();
        state.replacement = parts.concat().into();
        state.skipped_bytes = method.len() + 1 + request.uri().to_string().len();
    }
}

/// A connection to an HTTP/1.1 instance.
pub(crate) struct InstanceIo {
    pub(crate) wire: OpenConnection<GaugeGuard>,
    pub(crate) rewriter: RequestLineRewriter,
}

impl AsyncRead for InstanceIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_read(cx, buffer)
    }
}

/// A server can respond and close its socket without reading the body. The read that follows has the outcome.
fn ignore_closure<T>(error: io::Error, success: T) -> io::Result<T> {
    if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) {
        Ok(success)
    } else {
        Err(error)
    }
}

impl AsyncWrite for InstanceIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let InstanceIo { wire, rewriter } = self.get_mut();
        let mut state = rewriter.0.lock();
        state.has_unflushed_writes = true;
        while !state.replacement.is_empty() {
            match ready!(Pin::new(&mut *wire).poll_write(cx, &state.replacement))? {
                0 => return Poll::Ready(Ok(0)),
                written => state.replacement.advance(written),
            }
        }
        if state.skipped_bytes == 0 {
            drop(state);
            return Pin::new(wire).poll_write_vectored(cx, parts).map(|written| {
                written.or_else(|error| ignore_closure(error, parts.iter().map(|part| part.len()).sum()))
            });
        }
        let skipped = state.skipped_bytes.min(parts.iter().map(|part| part.len()).sum());
        state.skipped_bytes -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn is_write_vectored(&self) -> bool {
        self.wire.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes the socket only when its own buffer is empty.
        self.rewriter.0.lock().has_unflushed_writes = false;
        // TLS still has the data of a failed write.
        Pin::new(&mut self.wire).poll_flush(cx).map(|flushed| flushed.or_else(|error| ignore_closure(error, ())))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}
