//! Writes a lane's frames to its QUIC stream or TCP connection.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;

use super::{Outgoing, encode_frames};
use crate::tcp::TcpStream;

/// The sending side of a lane.
pub(crate) enum FrameWriter {
    Quic(quinn::SendStream),
    Tcp(Arc<TcpStream>),
}

/// The stream or connection has ended.
pub(crate) struct WriteFailed;

/// Frames that are about to be written, or that wait for the peer's flow control.
#[derive(Default)]
pub(super) struct WriteBuffer {
    chunks: Vec<Bytes>,
    /// Above 0 for as long as a write is needed.
    pub(super) bytes: usize,
}

impl WriteBuffer {
    pub(super) fn add(&mut self, frames: &[Outgoing]) {
        let before = self.chunks.len();
        encode_frames(frames, &mut self.chunks);
        self.bytes += self.chunks[before..].iter().map(Bytes::len).sum::<usize>();
    }

    /// Writes some or all of the buffer, and discards it on failure. Cancel-safe.
    pub(super) async fn write(&mut self, writer: &mut FrameWriter) -> Result<(), WriteFailed> {
        let written = match writer {
            FrameWriter::Quic(stream) => stream.write_chunks(&mut self.chunks).await.ok().map(|written| {
                self.chunks.drain(..written.chunks);
                written.bytes
            }),
            FrameWriter::Tcp(stream) => {
                poll_fn(|cx| stream.poll_write(cx, &mut self.chunks)).await.ok().map(|()| self.bytes)
            }
        };
        let Some(bytes) = written else {
            *self = WriteBuffer::default();
            return Err(WriteFailed);
        };
        self.bytes -= bytes;
        Ok(())
    }

    /// Writes `frames` completely.
    pub(super) async fn write_all(&mut self, frames: &[Outgoing], writer: &mut FrameWriter) -> Result<(), WriteFailed> {
        self.add(frames);
        while self.bytes > 0 {
            self.write(writer).await?;
        }
        Ok(())
    }
}

impl Drop for FrameWriter {
    /// A QUIC stream finishes by itself when it is dropped.
    fn drop(&mut self) {
        if let FrameWriter::Tcp(stream) = self {
            stream.close();
        }
    }
}
