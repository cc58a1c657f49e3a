//! In-memory channels between a call's client and the task that runs the call.

use std::future::pending;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};

use crate::call::body::{BodyPart, BodySink, BodySource, CallClient};
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;

/// A part of a response.
pub(super) enum ResponsePart<P: Protocol> {
    Interim(P::Response),
    Head(P::Response, bool),
    Body(BodyPart<P>),
    Failure(CallError),
}

/// The client's end of the request body.
pub(super) struct RequestSender<P: Protocol>(mpsc::Sender<BodyPart<P>>);

/// The task's end of the request body. It fails if the sender is dropped before the body ends.
pub(super) struct RequestReceiver<P: Protocol>(mpsc::Receiver<BodyPart<P>>);

/// The task's end of the response. It discards the response once the client is gone.
pub(super) struct ResponseSender<P: Protocol> {
    parts: mpsc::Sender<ResponsePart<P>>,
    is_answered: bool,
    began: Arc<Notify>,
}

/// The client's end of the response.
pub(super) struct ResponseReceiver<P: Protocol>(mpsc::Receiver<ResponsePart<P>>);

/// Returns a channel for a request body, which already holds all of it if `whole` is given.
pub(super) fn request_channel<P: Protocol>(whole: Option<Vec<Bytes>>) -> (RequestSender<P>, RequestReceiver<P>) {
    let (sender, receiver) = mpsc::channel(whole.as_ref().map_or(0, Vec::len) + 1);
    if let Some(body) = whole {
        for part in body.into_iter().map(|data| BodyPart::Data(data, false)).chain([BodyPart::End]) {
            assert!(sender.try_send(part).is_ok(), "the channel has capacity for the whole body");
        }
    }
    (RequestSender(sender), RequestReceiver(receiver))
}

/// Returns a channel for a response, and a second sender with which the task watches the client and reports a failure.
pub(super) fn response_channel<P: Protocol>() -> (ResponseSender<P>, mpsc::Sender<ResponsePart<P>>, ResponseReceiver<P>)
{
    // A unary response (head, data and trailers) fits without waiting for the client.
    let (parts, receiver) = mpsc::channel(3);
    (
        ResponseSender { parts: parts.clone(), is_answered: false, began: Arc::default() },
        parts,
        ResponseReceiver(receiver),
    )
}

impl<P: Protocol> BodySink<P> for RequestSender<P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        self.0.send(part).await.map_err(|_| CallError::Gone)
    }

    async fn due(&mut self) -> Result<(), CallError> {
        pending().await
    }
}

impl<P: Protocol> BodySource<P> for RequestReceiver<P> {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        self.0.recv().await.ok_or(CallError::Gone)
    }

    fn release(&mut self, _bytes: usize) {}
}

impl<P: Protocol> ResponseSender<P> {
    /// Returns a signal that is notified once, when the response headers arrive.
    pub(super) fn began(&self) -> Arc<Notify> {
        self.began.clone()
    }

    async fn send(&mut self, part: ResponsePart<P>) -> Result<(), CallError> {
        let _ = self.parts.send(part).await;
        Ok(())
    }
}

impl<P: Protocol> BodySink<P> for ResponseSender<P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        self.send(ResponsePart::Body(part)).await
    }

    async fn due(&mut self) -> Result<(), CallError> {
        pending().await
    }
}

impl<P: Protocol> CallClient<P> for ResponseSender<P> {
    async fn head(&mut self, head: P::Response, end: bool) -> Result<(), CallError> {
        self.is_answered = true;
        self.began.notify_one();
        self.send(ResponsePart::Head(head, end)).await
    }

    async fn interim(&mut self, head: P::Response) -> Result<(), CallError> {
        self.send(ResponsePart::Interim(head)).await
    }

    fn is_answered(&self) -> bool {
        self.is_answered
    }
}

impl<P: Protocol> ResponseReceiver<P> {
    /// Returns the next part, or the failure that ends the response. Cancel-safe.
    pub(super) async fn receive(&mut self) -> Result<ResponsePart<P>, CallError> {
        match self.0.recv().await {
            Some(ResponsePart::Failure(failure)) => Err(failure),
            Some(part) => Ok(part),
            None => Err(CallError::unknown("the instance's home node stopped before the response was complete")),
        }
    }
}

impl<P: Protocol> BodySource<P> for ResponseReceiver<P> {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        match self.receive().await? {
            ResponsePart::Body(part) => Ok(part),
            _ => Err(CallError::unknown("the response has two sets of headers")),
        }
    }

    fn release(&mut self, _bytes: usize) {}
}
