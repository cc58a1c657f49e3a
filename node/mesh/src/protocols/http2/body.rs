//! HTTP/2 streams as sources and sinks of bodies.

use std::future::{Future, pending, poll_fn};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use weft_net::budget::MemoryBudget;
use weft_net::http2::{BodySendError, SendBody};

use super::pool::Http2Pool;
use super::read_ahead::ReadAheadBuffer;
use crate::call::body::{BodyPart, BodySink, BodySource};
use crate::call::failure::CallError;

/// The body of an incoming HTTP/2 message.
pub struct H2Source {
    stream: RecvStream,
    /// Data buffered while the sink was blocked.
    ahead: ReadAheadBuffer,
    /// Whether the data has ended, so that only trailers can follow.
    trailers: bool,
    /// The error that followed the buffered data.
    broken: Option<CallError>,
    failure: fn(h2::Error) -> CallError,
}

impl H2Source {
    /// Wraps `stream`. `failure` converts its errors, and `unread` limits the data buffered across all calls.
    pub fn new(stream: RecvStream, unread: &MemoryBudget, failure: fn(h2::Error) -> CallError) -> Self {
        H2Source { stream, ahead: ReadAheadBuffer::new(unread), trailers: false, broken: None, failure }
    }

    /// Whether no data or trailers remain.
    pub(crate) fn is_ended(&self) -> bool {
        self.ahead.is_empty() && self.stream.is_end_stream()
    }

    fn poll_ahead(&mut self, context: &mut Context<'_>) -> Poll<CallError> {
        while !self.trailers && self.broken.is_none() {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    if !self.ahead.push(data) {
                        return Poll::Ready(self.ahead.budget_error());
                    }
                }
                Some(Err(error)) => self.broken = Some((self.failure)(error)),
                None => self.trailers = true,
            }
        }
        // `next` returns the trailers or the error after the buffered data.
        Poll::Pending
    }
}

impl BodySource<Http2Pool> for H2Source {
    fn next(&mut self) -> impl Future<Output = Result<BodyPart<Http2Pool>, CallError>> + Send {
        poll_fn(|context| {
            if let Some(data) = self.ahead.pop() {
                let end = !self.trailers && self.broken.is_none() && self.is_ended();
                return Poll::Ready(Ok(BodyPart::Data(data, end)));
            }
            if let Some(failure) = self.broken.take() {
                return Poll::Ready(Err(failure));
            }
            while !self.trailers {
                match self.stream.poll_data(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Some(Ok(data))) => {
                        let end = self.stream.is_end_stream();
                        if !data.is_empty() || end {
                            return Poll::Ready(Ok(BodyPart::Data(data, end)));
                        }
                    }
                    Poll::Ready(Some(Err(error))) => return Poll::Ready(Err((self.failure)(error))),
                    Poll::Ready(None) => self.trailers = true,
                }
            }
            self.stream.poll_trailers(context).map(|trailers| match trailers {
                Ok(Some(trailers)) => Ok(BodyPart::Trailers(trailers)),
                Ok(None) => Ok(BodyPart::End),
                Err(error) => Err((self.failure)(error)),
            })
        })
    }

    fn release(&mut self, bytes: usize) {
        // This fails only if the bytes were already released.
        let _ = self.stream.flow_control().release_capacity(bytes);
    }

    fn read_ahead(&mut self) -> impl Future<Output = CallError> + Send {
        poll_fn(|context| self.poll_ahead(context))
    }
}

impl From<BodySendError> for CallError {
    /// Every send error means that the receiver accepts no more data.
    fn from(_: BodySendError) -> CallError {
        CallError::Gone
    }
}

/// The body of an outgoing HTTP/2 message.
impl BodySink<Http2Pool> for SendBody {
    async fn put(&mut self, part: BodyPart<Http2Pool>) -> Result<(), CallError> {
        match part {
            BodyPart::Data(data, end) => Ok(self.data(data, end).await?),
            BodyPart::Trailers(trailers) => Ok(self.trailers(trailers)?),
            BodyPart::End => Ok(self.data(Bytes::new(), true).await?),
        }
    }

    async fn due(&mut self) -> Result<(), CallError> {
        if self.is_ended() {
            return pending().await;
        }
        Err(poll_fn(|context| self.poll_gone(context)).await.into())
    }
}
