//! Adapters for hyper's client: connections and an executor.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::rt::Executor;
use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_host::{Io, Tasks};

/// An open connection, with a guard that lives as long as it does.
pub struct OpenConnection<T = ()> {
    io: Box<dyn Io>,
    _held: T,
}

impl<T> OpenConnection<T> {
    /// Wraps `io`. `held` is dropped with the connection.
    pub fn new(io: Box<dyn Io>, held: T) -> OpenConnection<T> {
        OpenConnection { io, _held: held }
    }
}

/// An executor that runs hyper's connection tasks under the given task name.
#[derive(Clone)]
pub struct TaskSpawner(pub Tasks, pub &'static str);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for TaskSpawner {
    fn execute(&self, task: F) {
        self.0.spawn(self.1, task);
    }
}

impl<T> Connection for OpenConnection<T> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl<T: Unpin> AsyncRead for OpenConnection<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<T: Unpin> AsyncWrite for OpenConnection<T> {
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
