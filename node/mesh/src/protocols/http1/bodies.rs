//! Adapters between HTTP bodies and the sources and sinks of calls.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use weft_host::BoxFuture;
use weft_net::http1::InterimResponses;

use super::hop_by_hop::strip_hop_by_hop;
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient};
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;

/// An HTTP body as the source of a call's body.
pub struct HttpBodySource<B: Body> {
    body: B,
    failure: fn(B::Error) -> CallError,
}

impl<B: Body> HttpBodySource<B> {
    /// Wraps `body`. `failure` converts its errors.
    pub fn new(body: B, failure: fn(B::Error) -> CallError) -> HttpBodySource<B> {
        HttpBodySource { body, failure }
    }

    pub(super) fn body(&mut self) -> &mut B {
        &mut self.body
    }
}

impl<P, B> BodySource<P> for HttpBodySource<B>
where
    P: Protocol<Trailers = HeaderMap>,
    B: Body<Data = Bytes> + Send + Unpin,
{
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        loop {
            let Some(frame) = self.body.frame().await else { return Ok(BodyPart::End) };
            match frame.map_err(self.failure)?.into_data() {
                Ok(data) if data.is_empty() => {}
                // A body that is transcoded in transit does not know which part is its last.
                Ok(data) => return Ok(BodyPart::Data(data, self.body.is_end_stream())),
                Err(frame) => return Ok(frame.into_trailers().map_or(BodyPart::End, BodyPart::Trailers)),
            }
        }
    }

    fn release(&mut self, _: usize) {}
}

/// What the call has produced and the reader has not taken. With room for both, a small response needs one poll of the call.
#[derive(Default)]
struct Pieces {
    head: Option<Response<()>>,
    frame: Option<Frame<Bytes>>,
}

/// The reader itself polls the call, so no waker is needed.
type PieceSlot = Arc<Mutex<Pieces>>;

/// Runs the call `work` until its response headers arrive. Reading the returned body drives the call, and dropping it cancels
/// the call.
///
/// # Errors
/// Returns the error of `work` if it fails before the response begins.
pub async fn start_response<W>(work: impl FnOnce(HttpResponseSink) -> W) -> Result<Response<PendingResponse>, CallError>
where
    W: Future<Output = Result<(), CallError>> + Send + 'static,
{
    let slot = PieceSlot::default();
    let sink = HttpResponseSink { slot: slot.clone(), answered: false, interim: None };
    let work = crate::pin_in_place(|| work(sink));
    let mut answering = PendingResponse { work: Some(work), slot, failure: None, has_yielded: false };
    match poll_fn(|cx| answering.poll_piece(cx, |pieces| pieces.head.take())).await {
        Some(head) => Ok(head.map(|()| answering)),
        None => Err(answering.failure.take().unwrap_or(CallError::Gone)),
    }
}

/// A sink that passes a response to its reader with backpressure.
pub struct HttpResponseSink {
    slot: PieceSlot,
    answered: bool,
    interim: Option<InterimResponses>,
}

impl HttpResponseSink {
    /// Queues interim (1xx) responses in `queue` instead of dropping them.
    pub fn forward_interim(&mut self, queue: InterimResponses) {
        self.interim = Some(queue);
    }

    /// Puts a frame into the slot, waiting until the previous one has been read.
    async fn send(&self, frame: Frame<Bytes>) -> Result<(), CallError> {
        let mut frame = Some(frame);
        poll_fn(|_| {
            let mut slot = self.slot.lock();
            if slot.frame.is_some() {
                return Poll::Pending;
            }
            slot.frame = frame.take();
            Poll::Ready(Ok(()))
        })
        .await
    }
}

impl<P: Protocol<Trailers = HeaderMap>> BodySink<P> for HttpResponseSink {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        match part {
            BodyPart::Data(data, _) if data.is_empty() => Ok(()),
            BodyPart::Data(data, _) => self.send(Frame::data(data)).await,
            BodyPart::Trailers(trailers) => self.send(Frame::trailers(trailers)).await,
            BodyPart::End => Ok(()),
        }
    }

    async fn due(&mut self) -> Result<(), CallError> {
        // The call is dropped together with its response, so there is no disconnect to detect.
        pending().await
    }
}

impl<P: Protocol<Response = Response<()>, Trailers = HeaderMap>> CallClient<P> for HttpResponseSink {
    async fn head(&mut self, head: Response<()>, _: bool) -> Result<(), CallError> {
        self.answered = true;
        self.slot.lock().head = Some(head);
        Ok(())
    }

    async fn interim(&mut self, mut head: Response<()>) -> Result<(), CallError> {
        if let Some(queue) = &self.interim {
            // An interim response has no body, and a client must not be led to expect one.
            head.headers_mut().remove(CONTENT_LENGTH);
            strip_hop_by_hop(head.headers_mut(), false);
            queue.push(head);
        }
        Ok(())
    }

    fn is_answered(&self) -> bool {
        self.answered
    }
}

/// A response body that drives its call while it is polled.
pub struct PendingResponse {
    work: Option<BoxFuture<'static, Result<(), CallError>>>,
    slot: PieceSlot,
    failure: Option<CallError>,
    /// Whether the reader has had a chance to write the data that preceded the failure.
    has_yielded: bool,
}

impl PendingResponse {
    /// Runs a call without a response body to its end.
    pub(crate) async fn finish(mut self) -> Result<(), CallError> {
        match self.work.take() {
            Some(work) => work.await,
            None => self.failure.take().map_or(Ok(()), Err),
        }
    }

    fn poll_piece<T>(&mut self, cx: &mut Context<'_>, take: fn(&mut Pieces) -> Option<T>) -> Poll<Option<T>> {
        if let Some(work) = &mut self.work
            && let Poll::Ready(ended) = work.as_mut().poll(cx)
        {
            self.failure = ended.err();
            self.work = None;
        }
        match take(&mut self.slot.lock()) {
            None if self.work.is_some() => Poll::Pending,
            piece => Poll::Ready(piece),
        }
    }
}

impl Body for PendingResponse {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, &'static str>>> {
        Poll::Ready(match ready!(self.poll_piece(cx, |pieces| pieces.frame.take())) {
            Some(frame) => Some(Ok(frame)),
            // Yield once, because hyper discards unwritten data when a body fails.
            None if self.failure.is_some() && !self.has_yielded => {
                self.has_yielded = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            // End with an error, so that a truncated response does not look complete.
            None => self.failure.take().map(|_| Err("the response was cut short")),
        })
    }
}
