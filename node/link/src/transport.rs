//! The byte streams below frames: QUIC streams, TCP connections, and streams that share a TCP connection.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use quinn::VarInt;

use super::lane::WriteFailed;
use super::multiplex::{ReceiveHalf, SendHalf};
use super::tcp::TcpStream;

/// Chunks read from quinn at a time.
const CHUNKS: usize = 32;
/// The reset code of a stream that its sender dropped.
const RESET_DROPPED: VarInt = VarInt::from_u32(1);
/// The stop code of a stream on which the peer violated the protocol.
const RESET_BROKEN: VarInt = VarInt::from_u32(2);

/// Both directions of a dedicated stream.
pub(super) struct StreamHalves {
    pub(super) sink: Sink,
    pub(super) source: Source,
}

impl From<(quinn::SendStream, quinn::RecvStream)> for StreamHalves {
    fn from((stream, receive): (quinn::SendStream, quinn::RecvStream)) -> StreamHalves {
        StreamHalves { sink: Sink::Quic { stream, is_finished: false }, source: Source::quic(receive) }
    }
}

impl From<(SendHalf, ReceiveHalf)> for StreamHalves {
    fn from((send, receive): (SendHalf, ReceiveHalf)) -> StreamHalves {
        StreamHalves { sink: Sink::Multiplexed(send), source: Source::Multiplexed(receive) }
    }
}

/// The sending side of a dedicated stream. Dropping it without `finish` resets the stream.
pub(super) enum Sink {
    Quic { stream: quinn::SendStream, is_finished: bool },
    Multiplexed(SendHalf),
}

impl Sink {
    /// Writes all chunks, as fast as the peer's flow control allows.
    pub(super) async fn write(&mut self, mut chunks: Vec<Bytes>) -> Result<(), WriteFailed> {
        match self {
            Sink::Quic { stream, .. } => stream.write_all_chunks(&mut chunks).await.map_err(|_| WriteFailed),
            Sink::Multiplexed(stream) => stream.write(chunks).await,
        }
    }

    /// Sets the priority of a QUIC stream, and returns the previous one. The streams of a TCP connection take turns instead.
    pub(super) fn replace_priority(&mut self, priority: i32) -> i32 {
        let Sink::Quic { stream, .. } = self else { return priority };
        // If the stream is closed, the next write fails.
        let previous = stream.priority().unwrap_or(priority);
        let _ = stream.set_priority(priority);
        previous
    }

    pub(super) fn finish(&mut self) {
        match self {
            Sink::Quic { stream, is_finished } => {
                *is_finished = true;
                let _ = stream.finish();
            }
            Sink::Multiplexed(stream) => stream.finish(),
        }
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        if let Sink::Quic { stream, is_finished: false } = self {
            let _ = stream.reset(RESET_DROPPED);
        }
    }
}

/// The receiving side of a byte stream.
pub(super) enum Source {
    /// With a reusable read buffer, empty between reads. Most reads find no data, so building it each time would be wasted work.
    Quic(quinn::RecvStream, Box<[Bytes; CHUNKS]>),
    Tcp(Arc<TcpStream>),
    Multiplexed(ReceiveHalf),
}

/// The outcome of a read.
pub(super) enum Read {
    Data,
    /// The peer has ended the stream cleanly.
    Finished,
    /// The link was lost, or the peer reset the stream.
    Lost,
}

impl Source {
    pub(super) fn quic(stream: quinn::RecvStream) -> Source {
        Source::Quic(stream, Box::default())
    }

    /// Waits for data, and passes it to `push`. Cancel-safe.
    pub(super) async fn read(&mut self, mut push: impl FnMut(Bytes)) -> Read {
        match self {
            Source::Quic(stream, chunks) => match stream.read_chunks(&mut **chunks).await {
                Ok(Some(count)) => chunks[..count].iter_mut().map(std::mem::take).for_each(push),
                Ok(None) => return Read::Finished,
                Err(_) => return Read::Lost,
            },
            Source::Tcp(stream) => match poll_fn(|cx| stream.poll_read(cx)).await {
                Ok(record) => push(record),
                Err(_) => return Read::Lost,
            },
            Source::Multiplexed(stream) => return stream.read(push).await,
        }
        Read::Data
    }

    /// Stops the peer, which has violated the protocol.
    pub(super) fn stop(&mut self) {
        match self {
            Source::Quic(stream, _) => drop(stream.stop(RESET_BROKEN)),
            Source::Tcp(stream) => stream.close(),
            Source::Multiplexed(stream) => stream.stop(),
        }
    }
}
