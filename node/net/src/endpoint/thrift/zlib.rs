//! TZlibTransport: each direction of a connection is one zlib stream, which is flushed after each message.
//!
//! Data is expanded only into the reader's buffer, so the limit on a message's size also bounds its expanded size.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use flate2::write::ZlibEncoder;
use flate2::{Compression, Decompress, FlushDecompress, Status};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use weft_host::Io;
use weft_thrift_wire::ZlibLayer;

/// The most bytes that one read or write processes, so that a large message does not block its thread.
const STEP_BYTES: usize = 64 << 10;
/// The buffer capacity to reserve before each read of compressed data.
const READ_BYTES: usize = 8 << 10;

/// A connection with TZlibTransport.
pub struct ZlibStream {
    io: Box<dyn Io>,
    layer: ZlibLayer,
    decoder: Decompress,
    /// Compressed bytes that have not been expanded.
    input: BytesMut,
    /// The bytes of the current input frame that have not been expanded.
    frame_bytes_left: usize,
    has_input_ended: bool,
    encoder: ZlibEncoder<Vec<u8>>,
    /// Whether the encoder has taken data since its last flush.
    has_unflushed_data: bool,
    /// Compressed bytes that have not been written.
    output: BytesMut,
}

impl ZlibStream {
    /// An upper bound of a stream's memory use.
    pub const MEMORY_BYTES: u64 = 512 << 10;

    /// Wraps `io`, from which `received` has already been read.
    pub fn new(io: Box<dyn Io>, layer: ZlibLayer, received: &[u8]) -> ZlibStream {
        ZlibStream {
            io,
            layer,
            decoder: Decompress::new(true),
            input: received.into(),
            frame_bytes_left: 0,
            has_input_ended: false,
            encoder: ZlibEncoder::new(Vec::new(), Compression::fast()),
            has_unflushed_data: false,
            output: BytesMut::new(),
        }
    }

    pub(in crate::endpoint) fn get_mut(&mut self) -> &mut Box<dyn Io> {
        &mut self.io
    }

    /// Returns the number of bytes at the start of `input` that belong to the zlib stream.
    fn compressed_bytes(&mut self) -> usize {
        if self.layer == ZlibLayer::Socket {
            return self.input.len();
        }
        while self.frame_bytes_left == 0 && self.input.len() >= 4 {
            self.frame_bytes_left = self.input.get_u32() as usize;
        }
        self.input.len().min(self.frame_bytes_left)
    }

    /// Expands buffered input into `buffer`. Returns whether it consumed or produced any bytes.
    fn expand(&mut self, buffer: &mut ReadBuf<'_>) -> io::Result<bool> {
        let available = self.compressed_bytes();
        let consumed_before = self.decoder.total_in();
        let produced_before = self.decoder.total_out();
        let space = buffer.initialize_unfilled_to(buffer.remaining().min(STEP_BYTES));
        let status = self.decoder.decompress(&self.input[..available], space, FlushDecompress::None);
        self.has_input_ended = status.map_err(io::Error::other)? == Status::StreamEnd;

        let consumed = (self.decoder.total_in() - consumed_before) as usize;
        let produced = (self.decoder.total_out() - produced_before) as usize;
        self.input.advance(consumed);
        self.frame_bytes_left = self.frame_bytes_left.saturating_sub(consumed);
        buffer.advance(produced);
        Ok(consumed + produced > 0)
    }

    /// Writes what the encoder has produced.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let compressed = std::mem::take(self.encoder.get_mut());
        if self.layer == ZlibLayer::Frames && !compressed.is_empty() {
            self.output.extend_from_slice(&(compressed.len() as u32).to_be_bytes());
        }
        self.output.extend_from_slice(&compressed);
        while !self.output.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut self.io), cx, &mut self.output))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ZlibStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // A few compressed bytes can keep a reader busy for long without touching the socket.
        let budget = ready!(tokio::task::coop::poll_proceed(cx));
        let filled = buffer.filled().len();
        while !this.has_input_ended && buffer.remaining() > 0 && buffer.filled().len() == filled {
            if this.expand(buffer)? {
                continue;
            }
            this.input.reserve(READ_BYTES);
            // Most peers close the connection without ending the stream.
            this.has_input_ended |= ready!(poll_read_buf(Pin::new(&mut this.io), cx, &mut this.input))? == 0;
        }
        budget.made_progress();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ZlibStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let budget = ready!(tokio::task::coop::poll_proceed(cx));
        ready!(this.poll_output(cx))?;
        let step = &bytes[..bytes.len().min(STEP_BYTES)];
        this.encoder.write_all(step)?;
        this.has_unflushed_data = true;
        budget.made_progress();
        Poll::Ready(Ok(step.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if std::mem::take(&mut this.has_unflushed_data) {
            this.encoder.flush()?;
        }
        ready!(this.poll_output(cx))?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// The call `hello("mesh")` from Apache Thrift's Python library.
    const PYTHON_CALL: &[u8] =
        b"\x78\xda\x6a\x60\x64\x60\x64\x60\x60\x60\xcd\x48\xcd\xc9\xc9\x07\x32\x18\xb8\xc1\x7c\x96\xdc\
        \xd4\xe2\x0c\x06\x00\x00\x00\x00\xff\xff";

    async fn read_to_end(layer: ZlibLayer, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut expanded = Vec::new();
        ZlibStream::new(Box::new(tokio::io::empty()), layer, bytes).read_to_end(&mut expanded).await?;
        Ok(expanded)
    }

    #[tokio::test]
    async fn reads_a_python_call_however_it_is_split_into_frames() {
        let expected = b"\x80\x01\0\x01\0\0\0\x05hello\0\0\0\0\x0b\0\x01\0\0\0\x04mesh\0";
        assert_eq!(read_to_end(ZlibLayer::Socket, PYTHON_CALL).await.expect("a stream"), expected);
        for size in 1..=PYTHON_CALL.len() {
            let frame = |part: &[u8]| [&(part.len() as u32).to_be_bytes(), part].concat();
            let frames: Vec<u8> = PYTHON_CALL.chunks(size).flat_map(frame).collect();
            assert_eq!(read_to_end(ZlibLayer::Frames, &frames).await.expect("a stream"), expected, "{size}");
        }
        assert!(read_to_end(ZlibLayer::Socket, b"\x78\xda\xff\xff").await.is_err());
    }

    #[tokio::test]
    async fn each_flushed_message_arrives_whole_before_the_next_is_sent() {
        let message = |(bytes, variety): (u64, u64)| -> Vec<u8> {
            (0..bytes).map(|at| (((at * at).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) % variety) as u8).collect()
        };
        let messages = [(1, 1), (300, 256), (32 << 10, 1), (200_000, 256), (1 << 20, 2), (5, 256)].map(message);
        for layer in [ZlibLayer::Socket, ZlibLayer::Frames] {
            let (near, far) = duplex(100);
            let mut writer = ZlibStream::new(Box::new(near), layer, &[]);
            let mut reader = ZlibStream::new(Box::new(far), layer, &[]);
            let arrived = tokio::sync::Notify::new();
            let send = async {
                for message in &messages {
                    writer.write_all(message).await.expect("sent");
                    writer.flush().await.expect("sent");
                    arrived.notified().await;
                }
                writer.shutdown().await.expect("closed");
            };
            let receive = async {
                for message in &messages {
                    let mut received = vec![0; message.len()];
                    reader.read_exact(&mut received).await.expect("received");
                    assert!(received == *message, "{layer:?}, {} bytes", message.len());
                    arrived.notify_one();
                }
                assert_eq!(reader.read(&mut [0]).await.expect("the end"), 0);
            };
            tokio::join!(send, receive);
        }
    }

    #[test]
    fn fuzz_zlib() {
        weft_fuzz::run(&[PYTHON_CALL.to_vec()], |bytes| {
            for layer in [ZlibLayer::Socket, ZlibLayer::Frames] {
                assert!(read_to_end(layer, bytes).now_or_never().is_some());
            }
        });
    }
}
