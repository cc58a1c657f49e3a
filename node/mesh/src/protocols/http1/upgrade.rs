//! HTTP upgrades such as WebSockets. Once the instance accepts, the bytes in each direction are the bodies of the call.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use http::header::UPGRADE;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::io::ReaderStream;

use super::bodies::HttpBodySource;
use super::connection::ResponseBody;
use super::exchange::{failure, reason, set_framing, to_instance};
use super::handshakes::HandshakeClient;
use super::pool::Http1Pool;
use super::{HttpRequest, request_body};
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient, ReplayableRequest, send_request_body};
use crate::call::failure::CallError;
use crate::call::relay::relay;
use crate::call::trusted::TrustedHeaders;

/// Size of the read buffer for an upgraded connection.
const READ_BYTES: usize = 16 << 10;

/// Whether a request is an upgrade request.
pub(super) fn is_requested(head: &HttpRequest) -> bool {
    head.0.headers().contains_key(UPGRADE)
}

/// Sends an upgrade request to the instance, and relays its response and the upgraded connection to `client`.
pub(super) async fn send(
    pool: &Arc<Http1Pool>,
    request: &mut ReplayableRequest<'_, Http1Pool, impl BodySource<Http1Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<(), CallError> {
    let mut head = to_instance(request.head(), trusted, request.time_left(Instant::now())?, pool);
    set_framing(&mut head, true);
    let (upgraded, opened) = oneshot::channel();
    let begin = async {
        let mut lease = pool.lease(HandshakeClient::of(head.headers(), trusted.caller)).await?;
        let result = lease.send_request(head.map(|()| request_body::body(Some(Vec::new())).1)).await;
        let mut response = result.map_err(|error| failure(&error))?;
        let mut reply = Response::new(());
        (*reply.status_mut(), *reply.headers_mut()) = (response.status(), response.headers().clone());
        let body: UnsyncBoxBody<Bytes, String> = match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => {
                let io = lease.drive(hyper::upgrade::on(&mut response)).await;
                let io = io.map_err(|error| CallError::unknown(reason(&error)))?;
                let (read, write) = tokio::io::split(TokioIo::new(io));
                // The receiver is part of this same call, so the send cannot fail.
                let _ = upgraded.send(write);
                let read = ReaderStream::with_capacity(read, READ_BYTES);
                let frames = read.map(|data| data.map(Frame::data).map_err(|error| error.to_string()));
                StreamBody::new(frames).boxed_unsync()
            }
            // The instance declined the upgrade, so relay an ordinary response.
            _ => ResponseBody { body: response.into_body(), lease }.map_err(|error| reason(&error)).boxed_unsync(),
        };
        Ok((reply, HttpBodySource::new(body, CallError::unknown), false))
    };
    let up = async {
        let mut out = match opened.await {
            Ok(write) => UpgradedSink(write),
            Err(_) => std::future::pending().await,
        };
        send_request_body(request, &mut out, false).await
    };
    relay(pin!(up), pin!(begin), client).await
}

/// The direction of an upgraded connection that goes to the instance.
struct UpgradedSink(WriteHalf<TokioIo<Upgraded>>);

impl BodySink<Http1Pool> for UpgradedSink {
    async fn put(&mut self, part: BodyPart<Http1Pool>) -> Result<(), CallError> {
        let written = match part {
            BodyPart::Data(data, _) => match self.0.write_all(&data).await {
                Ok(()) => self.0.flush().await,
                broken => broken,
            },
            BodyPart::Trailers(_) | BodyPart::End => self.0.shutdown().await,
        };
        written.map_err(|_| CallError::Gone)
    }

    async fn due(&mut self) -> Result<(), CallError> {
        // A closed connection is detected on the response side.
        std::future::pending().await
    }
}
