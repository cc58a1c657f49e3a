//! A TLS stream that one task reads, one writes, and a third supervises.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncBufRead, AsyncWrite, BufReader};
use tokio::sync::Notify;
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;
use weft_host::Io;

/// The chunks that one call passes to rustls.
const WRITE_CHUNKS: usize = 16;

type Tls = TlsStream<BufReader<Box<dyn Io>>>;

/// One end of a connection. All counts are bytes of plain text.
pub(crate) struct TcpStream {
    state: Mutex<State>,
    /// Notified when there are bytes to report, after there were none.
    pub(super) wrote: Notify,
    pub(super) closed: CancellationToken,
    sent_metric: Counter,
    received_metric: Counter,
}

struct State {
    /// `None` once the connection is closed.
    tls: Option<Tls>,
    written: u64,
    reported: u64,
    read: u64,
    /// Set while the reader waits for data, rather than for capacity of its own.
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// The state of a stream's receiving side.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadProgress {
    pub(super) bytes: u64,
    pub(super) is_waiting: bool,
}

impl TcpStream {
    pub(super) fn new(tls: Tls, sent_metric: Counter, received_metric: Counter) -> TcpStream {
        let state = State { tls: Some(tls), written: 0, reported: 0, read: 0, reader: None, writer: None };
        let closed = CancellationToken::new();
        TcpStream { state: Mutex::new(state), wrote: Notify::new(), closed, sent_metric, received_metric }
    }

    /// Reads the next TLS record. The end of the connection is an error.
    pub(crate) fn poll_read(&self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let state = &mut *self.state.lock();
        let mut tls = Pin::new(state.tls.as_mut().ok_or(io::ErrorKind::NotConnected)?);
        let Poll::Ready(record) = tls.as_mut().poll_fill_buf(cx) else {
            register(&mut state.reader, cx);
            return Poll::Pending;
        };
        let record = Bytes::copy_from_slice(record?);
        if record.is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        tls.consume(record.len());
        state.reader = None;
        state.read += record.len() as u64;
        self.received_metric.inc_by(record.len() as u64);
        Poll::Ready(Ok(record))
    }

    /// Writes all chunks to the socket. Bytes are removed from `chunks` as they are accepted.
    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, chunks: &mut Vec<Bytes>) -> Poll<io::Result<()>> {
        let state = &mut *self.state.lock();
        let written = self.write(state, cx, chunks);
        if written.is_pending() {
            register(&mut state.writer, cx);
        }
        written
    }

    fn write(&self, state: &mut State, cx: &mut Context<'_>, chunks: &mut Vec<Bytes>) -> Poll<io::Result<()>> {
        let mut tls = Pin::new(state.tls.as_mut().ok_or(io::ErrorKind::NotConnected)?);
        chunks.retain(|chunk| !chunk.is_empty());
        while !chunks.is_empty() {
            let mut slices = [IoSlice::new(&[]); WRITE_CHUNKS];
            slices.iter_mut().zip(chunks.iter()).for_each(|(slice, chunk)| *slice = IoSlice::new(chunk));
            let bytes = ready!(tls.as_mut().poll_write_vectored(cx, &slices[..chunks.len().min(WRITE_CHUNKS)]))?;
            if bytes == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            remove_front(chunks, bytes);
            if state.written == state.reported {
                self.wrote.notify_one();
            }
            state.written += bytes as u64;
            self.sent_metric.inc_by(bytes as u64);
        }
        tls.poll_flush(cx)
    }

    /// Returns the bytes written so far. The next write notifies `wrote`.
    pub(super) fn take_report(&self) -> u64 {
        let mut state = self.state.lock();
        state.reported = state.written;
        state.written
    }

    pub(super) fn read_progress(&self) -> ReadProgress {
        let state = self.state.lock();
        ReadProgress { bytes: state.read, is_waiting: state.reader.is_some() }
    }

    /// Closes the socket. Reads and writes fail from now on, also those that are waiting.
    pub(crate) fn close(&self) {
        let (tls, wakers) = {
            let mut state = self.state.lock();
            (state.tls.take(), [state.reader.take(), state.writer.take()])
        };
        drop(tls);
        self.closed.cancel();
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

fn register(slot: &mut Option<Waker>, cx: &Context<'_>) {
    if !slot.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
        *slot = Some(cx.waker().clone());
    }
}

fn remove_front(chunks: &mut Vec<Bytes>, mut bytes: usize) {
    let mut whole = 0;
    for chunk in chunks.iter_mut() {
        if chunk.len() > bytes {
            chunk.advance(bytes);
            break;
        }
        bytes -= chunk.len();
        whole += 1;
    }
    chunks.drain(..whole);
}
