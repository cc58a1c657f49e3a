//! The client side of a proxied call: one HTTP/2 stream.

use std::future::poll_fn;

use bytes::Bytes;
use h2::Reason;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use weft_mesh::{BodyPart, BodySink, CallClient, CallError, Http2Pool};
use weft_net::http2::SendBody;
use weft_proto::v1::Error;

/// The client of a call.
pub(super) enum H2Client {
    /// Nothing has been sent.
    Waiting(SendResponse<Bytes>),
    /// The response headers have been sent.
    Responding(SendBody),
}

impl H2Client {
    pub(super) fn new(respond: SendResponse<Bytes>) -> Self {
        H2Client::Waiting(respond)
    }

    /// Ends the call with one of Weft's errors: as a trailers-only response, or as trailers if the headers have been
    /// sent.
    pub(super) fn fail(&mut self, error: Error) {
        let mut headers = HeaderMap::new();
        // This fails only if the message is not a valid header value, which percent-encoding rules out.
        let _ = weft_api::status(error).add_header(&mut headers);
        match self {
            H2Client::Waiting(respond) => {
                let mut response = Response::new(());
                headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                *response.headers_mut() = headers;
                // Sending fails only if the client has disconnected.
                let _ = respond.send_response(response, true);
            }
            // Sending fails only if the client has disconnected.
            H2Client::Responding(out) => drop(out.trailers(headers)),
        }
    }

    /// Forwards the instance's stream reset to the client.
    pub(super) fn reset(&mut self, reason: Reason) {
        match self {
            H2Client::Waiting(respond) => respond.send_reset(reason),
            H2Client::Responding(out) => out.reset(reason),
        }
    }
}

impl BodySink<Http2Pool> for H2Client {
    async fn put(&mut self, part: BodyPart<Http2Pool>) -> Result<(), CallError> {
        match self {
            H2Client::Waiting(_) => unreachable!("response headers precede the body"),
            H2Client::Responding(out) => out.put(part).await,
        }
    }

    async fn due(&mut self) -> Result<(), CallError> {
        match self {
            H2Client::Waiting(respond) => {
                let _ = poll_fn(|context| respond.poll_reset(context)).await;
                Err(CallError::Gone)
            }
            H2Client::Responding(out) => out.due().await,
        }
    }
}

impl CallClient<Http2Pool> for H2Client {
    async fn head(&mut self, head: Response<()>, end: bool) -> Result<(), CallError> {
        let H2Client::Waiting(respond) = self else { unreachable!("response headers are sent once") };
        let stream = respond.send_response(head, end).map_err(|_| CallError::Gone)?;
        *self = H2Client::Responding(if end { SendBody::ended(stream) } else { SendBody::new(stream, None) });
        Ok(())
    }

    fn is_answered(&self) -> bool {
        matches!(self, H2Client::Responding(_))
    }
}
