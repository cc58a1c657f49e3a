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

use super::split::SplitMessages;

/// A request's body. What is read of it makes room for more.
pub(super) struct Received {
    stream: RecvStream,
    /// What is gRPC has messages, and counts those that are refused.
    messages: Option<(SplitMessages, Counter)>,
    data_ended: bool,
}

impl Received {
    pub(super) fn new(stream: RecvStream, messages: SplitMessages, refused: Counter) -> Received {
        Received { data_ended: stream.is_end_stream(), stream, messages: Some((messages, refused)) }
    }

    /// The body of a request that is no gRPC: any bytes.
    pub(super) fn of_http(stream: RecvStream) -> Received {
        Received { data_ended: stream.is_end_stream(), stream, messages: None }
    }
}

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let body = &mut *self;
        while !body.data_ended {
            if let Some((messages, refused)) = &mut body.messages {
                match messages.next_chunk() {
                    Ok(Some(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                    Ok(None) => {}
                    Err(refusal) => {
                        body.data_ended = true;
                        refused.inc();
                        return Poll::Ready(Some(Err(refusal)));
                    }
                }
            }
            match ready!(body.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    // It fails only when the stream is over, and then nobody waits for room.
                    let _ = body.stream.flow_control().release_capacity(data.len());
                    match &mut body.messages {
                        Some((messages, _)) => messages.push(data),
                        None if data.is_empty() => {}
                        None => return Poll::Ready(Some(Ok(Frame::data(data)))),
                    }
                }
                Some(Err(error)) => {
                    body.data_ended = true;
                    return match error.reason() {
                        // The client says that it needs no more of the answer: its request has ended in order.
                        Some(h2::Reason::NO_ERROR) => Poll::Ready(None),
                        // tonic would take CANCELLED for the end of the request, and a crashed consumer for one that left.
                        Some(h2::Reason::CANCEL) => {
                            Poll::Ready(Some(Err(Status::aborted("the client cancelled the request"))))
                        }
                        _ => Poll::Ready(Some(Err(Status::from_error(error.into())))),
                    };
                }
                None => {
                    body.data_ended = true;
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
        self.stream.is_end_stream() && self.messages.as_ref().is_none_or(|(messages, _)| messages.is_empty())
    }
}

/// Sends an answer as fast as the client takes it.
///
/// # Errors
/// `Gone` when the client has reset the stream or left, `Stalled` when it made no room for `timeout`.
pub(super) async fn send(
    answer: Response<impl http_body::Body<Data = Bytes>>,
    respond: &mut SendResponse<Bytes>,
    timeout: Duration,
) -> Result<(), BodySendError> {
    let (head, body) = answer.into_parts();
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
            // gRPC has its failures in trailers; a body that fails without them has no status to tell.
            Some(Err(_)) => {
                out.reset(h2::Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return out.data(Bytes::new(), true).await,
        }
    }
}
