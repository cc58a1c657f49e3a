//! Calls made by the node itself, with the request and the response in memory.

use std::future::pending;

use bytes::{Bytes, BytesMut};
use weft_proto::v1::ErrorCode;

use crate::CallProxy;
use crate::call::CallSpec;
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient};
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;

/// Maximum size of a buffered response.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// A complete response.
pub struct BufferedResponse<P: Protocol> {
    /// The response headers.
    pub head: P::Response,
    /// The body, with the protocol's framing.
    pub data: Bytes,
    /// The trailers, if any.
    pub trailers: Option<P::Trailers>,
}

impl<P: Protocol> CallProxy<P> {
    /// Makes a call and buffers the response. `body` must have the protocol's framing.
    ///
    /// # Errors
    /// As for [`CallProxy::proxy`], and `TOO_LARGE` if the response exceeds 4 MiB.
    pub async fn exchange(
        &self,
        call: &CallSpec<'_>,
        head: &P::Request,
        body: Bytes,
    ) -> Result<BufferedResponse<P>, CallError> {
        let mut buffer = ResponseBuffer::new();
        self.proxy(call, head, Body(Some(body)), &mut buffer).await?;
        let ResponseBuffer { head, data, trailers } = buffer;
        Ok(BufferedResponse { head: head.expect("a response starts with its headers"), data: data.freeze(), trailers })
    }
}

/// A complete in-memory body. `None` once it has been read.
pub(crate) struct Body(pub(crate) Option<Bytes>);

impl<P: Protocol> BodySource<P> for Body {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        let body = self.0.take().filter(|body| !body.is_empty());
        Ok(body.map_or(BodyPart::End, |body| BodyPart::Data(body, true)))
    }

    fn release(&mut self, _: usize) {}
}

/// A client that never cancels.
pub(crate) struct ResponseBuffer<P: Protocol> {
    head: Option<P::Response>,
    data: BytesMut,
    trailers: Option<P::Trailers>,
}

impl<P: Protocol> ResponseBuffer<P> {
    pub(crate) fn new() -> Self {
        ResponseBuffer { head: None, data: BytesMut::new(), trailers: None }
    }
}

impl<P: Protocol> BodySink<P> for ResponseBuffer<P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        match part {
            BodyPart::Data(data, _) if self.data.len() + data.len() > RESPONSE_BYTES_MAX => {
                let message = format!("the response exceeds the limit of {RESPONSE_BYTES_MAX} bytes");
                return Err(CallError::refused(ErrorCode::TooLarge, message));
            }
            BodyPart::Data(data, _) => self.data.extend_from_slice(&data),
            BodyPart::Trailers(trailers) => self.trailers = Some(trailers),
            BodyPart::End => {}
        }
        Ok(())
    }

    async fn due(&mut self) -> Result<(), CallError> {
        pending().await
    }
}

impl<P: Protocol> CallClient<P> for ResponseBuffer<P> {
    async fn head(&mut self, head: P::Response, _: bool) -> Result<(), CallError> {
        self.head = Some(head);
        Ok(())
    }

    fn is_answered(&self) -> bool {
        self.head.is_some()
    }
}
