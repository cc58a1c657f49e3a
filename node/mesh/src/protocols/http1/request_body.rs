//! The body of an HTTP/1.1 request to an instance.

use std::future::pending;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use super::pool::Http1Pool;
use crate::call::body::{BodyPart, BodySink};
use crate::call::failure::CallError;

/// The request body as hyper reads it.
pub(super) enum RequestBody {
    /// A complete body.
    Whole(std::vec::IntoIter<Bytes>),
    /// A streamed body. The flag is true once the last part has been read.
    Parts(mpsc::Receiver<BodyPart<Http1Pool>>, bool),
}

/// The sending end of a streamed body. `None` if the body is complete or has ended.
pub(super) struct RequestBodySender(Option<mpsc::Sender<BodyPart<Http1Pool>>>);

/// Creates a request body: a complete and possibly empty one from `whole`, or else a streamed one that the sender
/// feeds.
pub(super) fn body(whole: Option<Vec<Bytes>>) -> (RequestBodySender, RequestBody) {
    match whole {
        Some(whole) => (RequestBodySender(None), RequestBody::Whole(whole.into_iter())),
        None => {
            let (parts, received) = mpsc::channel(1);
            (RequestBodySender(Some(parts)), RequestBody::Parts(received, false))
        }
    }
}

impl BodySink<Http1Pool> for RequestBodySender {
    async fn put(&mut self, part: BodyPart<Http1Pool>) -> Result<(), CallError> {
        let is_last = !matches!(part, BodyPart::Data(_, false));
        let Some(parts) = &self.0 else { return Err(CallError::Gone) };
        parts.send(part).await.map_err(|_| CallError::Gone)?;
        if is_last {
            self.0 = None;
        }
        Ok(())
    }

    async fn due(&mut self) -> Result<(), CallError> {
        match &self.0 {
            None => pending().await,
            Some(parts) => {
                parts.closed().await;
                Err(CallError::Gone)
            }
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, &'static str>>> {
        let (received, ended) = match &mut *self {
            RequestBody::Whole(parts) => return Poll::Ready(parts.next().map(|data| Ok(Frame::data(data)))),
            RequestBody::Parts(_, true) => return Poll::Ready(None),
            RequestBody::Parts(received, ended) => (received, ended),
        };
        let part = ready!(received.poll_recv(cx));
        *ended = !matches!(part, Some(BodyPart::Data(_, false)));
        Poll::Ready(match part {
            Some(BodyPart::Data(data, _)) => Some(Ok(Frame::data(data))),
            Some(BodyPart::Trailers(trailers)) => Some(Ok(Frame::trailers(trailers))),
            Some(BodyPart::End) => None,
            // Fail the body, so that the instance does not take a truncated one for complete.
            None => Some(Err("the call was cancelled")),
        })
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Whole(parts) => parts.as_slice().is_empty(),
            RequestBody::Parts(_, ended) => *ended,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Whole(parts) => {
                SizeHint::with_exact(parts.as_slice().iter().map(|data| data.len() as u64).sum())
            }
            RequestBody::Parts(_, true) => SizeHint::with_exact(0),
            RequestBody::Parts(..) => SizeHint::default(),
        }
    }
}
