//! Reads the reason for which a node rejects a new connection, such as its connection limit.
//!
//! A node before 0.6 sends a GOAWAY with the reason as its second frame, and closes the connection. The HTTP/2 client loses the reason
//! unless a request happens to be in flight, so it is taken from the first bytes that arrive.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

const FRAME_HEADER_BYTES: usize = 9;
const GOAWAY: u8 = 7;

/// How a node responded to the latest connection of a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// Nothing has arrived yet.
    Pending,
    /// Anything but a rejection, including the end of the stream.
    Other,
    /// A sentence with the node's address and its reason.
    Rejection(String),
}

/// A connection that reports its [`Greeting`].
pub(crate) struct GreetingReader<S> {
    io: S,
    /// The node's address and where to report to, until the first read.
    pending: Option<(String, watch::Sender<Greeting>)>,
}

impl<S> GreetingReader<S> {
    /// Wraps a new connection to `address`.
    pub(crate) fn new(io: S, address: String, greeting: watch::Sender<Greeting>) -> GreetingReader<S> {
        GreetingReader { io, pending: Some((address, greeting)) }
    }
}

/// Returns the debug data of a GOAWAY with `ENHANCE_YOUR_CALM`, if it is the second frame of `bytes`.
fn rejection(bytes: &[u8]) -> Option<&str> {
    let (_, _, rest) = split_frame(bytes)?;
    let (frame_type, payload, _) = split_frame(rest)?;
    let (code, reason) = payload.get(4..)?.split_first_chunk()?;
    let is_rejection = frame_type == GOAWAY && u32::from_be_bytes(*code) == u32::from(h2::Reason::ENHANCE_YOUR_CALM);
    std::str::from_utf8(reason).ok().filter(|reason| is_rejection && !reason.is_empty())
}

/// Returns the type and payload of the first frame, and the bytes after it.
fn split_frame(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>()?;
    let (payload, rest) = rest.split_at_checked(u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize)?;
    Some((header[3], payload, rest))
}

impl<S: AsyncRead + Unpin> AsyncRead for GreetingReader<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.io).poll_read(cx, buffer));
        if let Some((address, greeting)) = self.pending.take() {
            greeting.send_replace(match rejection(&buffer.filled()[before..]) {
                Some(reason) => Greeting::Rejection(format!("{address} rejected the connection: {reason}")),
                None => Greeting::Other,
            });
        }
        Poll::Ready(result)
    }
}

impl<S> Drop for GreetingReader<S> {
    fn drop(&mut self) {
        if let Some((_, greeting)) = self.pending.take() {
            greeting.send_replace(Greeting::Other);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GreetingReader<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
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
    use super::*;

    #[test]
    fn only_a_complete_rejection_has_a_reason() {
        let frames = b"\0\0\0\x04\0\0\0\0\0\0\0\x0c\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0bfull";
        assert_eq!(rejection(frames), Some("full"));
        assert!((0..frames.len()).all(|length| rejection(&frames[..length]).is_none()));
        let mut graceful = *frames;
        graceful[25] = 0;
        assert_eq!(rejection(&graceful), None);
    }
}
