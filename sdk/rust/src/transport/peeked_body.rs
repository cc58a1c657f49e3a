//! Request bodies for calls that may have to be sent again.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;

type NextFrame = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// A request body that can be sent again if it was complete from the start, like that of a unary call.
pub(crate) struct PeekedBody {
    /// The results of the first two polls. `Pending` stands for none.
    peeked: [NextFrame; 2],
    rest: Body,
}

impl PeekedBody {
    /// Takes up to two frames that are ready, without waiting.
    pub(crate) fn new(mut rest: Body) -> PeekedBody {
        let mut cx = Context::from_waker(Waker::noop());
        let first = Pin::new(&mut rest).poll_frame(&mut cx);
        let second = match first {
            Poll::Ready(Some(Ok(_))) => Pin::new(&mut rest).poll_frame(&mut cx),
            _ => Poll::Pending,
        };
        PeekedBody { peeked: [first, second], rest }
    }

    /// Returns a copy if the whole body is one frame that was ready.
    pub(crate) fn try_clone(&self) -> Option<PeekedBody> {
        let [Poll::Ready(Some(Ok(frame))), Poll::Ready(None)] = &self.peeked else { return None };
        let copy = Frame::data(frame.data_ref()?.clone());
        Some(PeekedBody { peeked: [Poll::Ready(Some(Ok(copy))), Poll::Ready(None)], rest: Body::empty() })
    }
}

impl HttpBody for PeekedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        match self.peeked.iter_mut().find(|frame| frame.is_ready()) {
            Some(frame) => std::mem::replace(frame, Poll::Pending),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }
}
