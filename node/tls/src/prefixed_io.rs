//! A stream that replays bytes which protocol detection has already read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_host::Io;

/// Yields a buffered prefix, then the rest of the stream.
pub struct PrefixedIo {
    read: Bytes,
    pub(crate) io: Box<dyn Io>,
}

impl PrefixedIo {
    /// Wraps `io`, from which `read` has already been read.
    pub fn new(read: Bytes, io: Box<dyn Io>) -> PrefixedIo {
        PrefixedIo { read, io }
    }
}

impl AsyncRead for PrefixedIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        }
        let count = self.read.len().min(buffer.remaining());
        buffer.put_slice(&self.read[..count]);
        self.read.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrefixedIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn replays_prefix_once() {
        let (mut near, far) = tokio::io::duplex(64);
        near.write_all(b"rest").await.expect("a write");
        near.shutdown().await.expect("it ends");
        let mut ahead = PrefixedIo::new(Bytes::from_static(b"first, "), Box::new(far));
        let mut begin = [0; 3];
        ahead.read_exact(&mut begin).await.expect("it is there");
        let mut text = String::new();
        ahead.read_to_string(&mut text).await.expect("text");
        assert_eq!((&begin, text.as_str()), (b"fir", "st, rest"));
    }
}
