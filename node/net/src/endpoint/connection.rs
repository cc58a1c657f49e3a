//! Connections as hyper's client keeps them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use weft_host::{Io, Tasks};
use hyper::rt::Executor;
use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// An open connection, and what lasts as long as it does.
pub struct Wire<T = ()> {
    io: Box<dyn Io>,
    _held: T,
}

impl<T> Wire<T> {
    /// `held`: is dropped with it.
    pub fn new(io: Box<dyn Io>, held: T) -> Wire<T> {
        Wire { io, _held: held }
    }
}

/// Runs what keeps connections going, as tasks of this name.
#[derive(Clone)]
pub struct Spawner(pub Tasks, pub &'static str);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Spawner {
    fn execute(&self, task: F) {
        self.0.spawn(self.1, task);
    }
}

impl<T> Connection for Wire<T> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl<T: Unpin> AsyncRead for Wire<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<T: Unpin> AsyncWrite for Wire<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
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
}
