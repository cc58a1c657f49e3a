//! Adapts message bodies between h2 streams and tonic.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::Response;
use http_body::Frame;
use prometheus_client::metrics::counter::Counter;
use tonic::Status;
use weft_net::http2::{BodySendError, SendBody};

use super::gzip::{self, GzipMessages};
use super::split::SplitMessages;

/// The body of an HTTP/2 request. Reading it releases flow control capacity to the client.
pub(super) struct H2RequestBody {
    stream: RecvStream,
    /// For a gRPC request: its message checks, and the counter of rejected messages.
    messages: Option<(SplitMessages, Counter)>,
    /// For a compressed gRPC request. Its output goes to `messages`.
    gzip: Option<GzipMessages>,
    data_ended: bool,
}

impl H2RequestBody {
    pub(super) fn new(
        stream: RecvStream,
        gzip: Option<GzipMessages>,
        messages: SplitMessages,
        refused: Counter,
    ) -> H2RequestBody {
        H2RequestBody { data_ended: stream.is_end_stream(), stream, gzip, messages: Some((messages, refused)) }
    }

    /// Wraps a non-gRPC body, which passes unchecked.
    pub(super) fn from_http(stream: RecvStream) -> H2RequestBody {
        H2RequestBody { data_ended: stream.is_end_stream(), stream, gzip: None, messages: None }
    }
}

impl http_body::Body for H2RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let body = &mut *self;
        while !body.data_ended {
            if let Some((messages, refused)) = &mut body.messages {
                match next_checked(&mut body.gzip, messages) {
                    Ok(Some(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                    Ok(None) => {}
                    Err(status) => {
                        body.data_ended = true;
                        refused.inc();
                        return Poll::Ready(Some(Err(status)));
                    }
                }
            }
            match ready!(body.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    // This fails only if the stream is closed, and then the capacity is not needed.
                    let _ = body.stream.flow_control().release_capacity(data.len());
                    match (&mut body.gzip, &mut body.messages) {
                        (Some(gzip), _) => gzip.push(data),
                        (None, Some((messages, _))) => messages.push(data),
                        (None, None) if data.is_empty() => {}
                        (None, None) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                    }
                }
                Some(Err(error)) => {
                    body.data_ended = true;
                    return match error.reason() {
                        // `NO_ERROR` means that the client needs no more of the response, which is a normal end of the
                        // request.
                        Some(h2::Reason::NO_ERROR) => Poll::Ready(None),
                        // tonic would treat CANCELLED as a normal end of the request, so a crashed consumer would seem
                        // to have left.
                        Some(h2::Reason::CANCEL) => {
                            Poll::Ready(Some(Err(Status::aborted("the client cancelled the request"))))
                        }
                        _ => Poll::Ready(Some(Err(Status::from_error(error.into())))),
                    };
                }
                None => {
                    body.data_ended = true;
                    if body.gzip.take().is_some_and(|gzip| !gzip.is_empty()) {
                        return Poll::Ready(Some(Err(gzip::corrupt("the request ends within it"))));
                    }
                    // The decoder reports a truncated message.
                    if let Some(data) = body.messages.as_mut().and_then(|(messages, _)| messages.take_incomplete()) {
                        return Poll::Ready(Some(Ok(Frame::data(data))));
                    }
                }
            }
        }
        match ready!(body.stream.poll_trailers(cx)) {
            Ok(trailers) => Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers)))),
            Err(error) => Poll::Ready(Some(Err(Status::from_error(error.into())))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
            && self.messages.as_ref().is_none_or(|(messages, _)| messages.is_empty())
            && self.gzip.as_ref().is_none_or(GzipMessages::is_empty)
    }
}

/// Returns the next bytes that have passed the checks, or `None` if more input is needed.
fn next_checked(gzip: &mut Option<GzipMessages>, messages: &mut SplitMessages) -> Result<Option<Bytes>, Status> {
    loop {
        if let Some(data) = messages.next_chunk()? {
            return Ok(Some(data));
        }
        let Some(gzip) = gzip else { return Ok(None) };
        let Some(plain) = gzip.next_chunk()? else { return Ok(None) };
        messages.push(plain);
    }
}

/// Sends a response under the client's flow control.
///
/// # Errors
/// Returns `Gone` if the client resets the stream or disconnects, and `Stalled` if it grants no window for `timeout`.
pub(super) async fn send(
    response: Response<impl http_body::Body<Data = Bytes>>,
    respond: &mut SendResponse<Bytes>,
    timeout: Duration,
) -> Result<(), BodySendError> {
    let (head, body) = response.into_parts();
    let waiver = head.extensions.get::<weft_api::WriteTimeoutWaiver>().cloned();
    let end = body.is_end_stream();
    let stream = respond.send_response(Response::from_parts(head, ()), end)?;
    if end {
        return Ok(());
    }
    let mut out = SendBody::new(stream, Some(timeout));
    let mut body = pin!(body);
    loop {
        let frame = std::future::poll_fn(|cx| match body.as_mut().poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(Ok(frame)),
            Poll::Pending => out.poll_gone(cx).map(Err),
        });
        match frame.await? {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    if waiver.as_ref().is_some_and(|waiver| waiver.is_granted()) {
                        out.remove_timeout();
                    }
                    out.data(data, false).await?;
                }
                Err(frame) => match frame.into_trailers() {
                    Ok(trailers) => return out.trailers(trailers),
                    Err(_) => continue,
                },
            },
            // gRPC reports failures in trailers. A body that fails instead has no status to send, so reset the stream.
            Some(Err(_)) => {
                out.reset(h2::Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return out.data(Bytes::new(), true).await,
        }
    }
}
