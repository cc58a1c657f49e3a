//! Passes requests for Weft's own services from h2 to tonic's routes, and returns the responses.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;
use weft_auth::Authenticator;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names;
use weft_net::http2;
use weft_net::http2::BodySendError;
use weft_proto::v1::{Error, ErrorCode};

use super::ListenerState;
use super::body::{self, H2RequestBody};
use super::gzip::{self, GzipMessages};
use super::message_limits::MessageLimiter;
use super::split::{SUBSCRIBE_PATH, SplitMessages};

/// The services that the node itself implements.
const SERVICES: &[&str] = &[
    "weft.v1.Events",
    "weft.v1.Topics",
    "weft.v1.Cluster",
    "weft.v1.Schedules",
    "weft.v1.Schemas",
    "weft.v1.Services",
    "weft.v1.Handlers",
    "weft.v1.Access",
    "weft.v1.Backups",
    "weft.v1.KafkaGroups",
    "weft.v1.KafkaTransactions",
    "weft.v1.Ownership",
    "weft.v1.Calls",
    "weft.v1.Traffic",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];
/// The path of publish streams.
pub(super) const PUBLISH_STREAM: &str = "/weft.v1.Events/PublishStream";
/// The prefix of Weft's own package, which users' services cannot use.
const OWN_PACKAGE: &str = "weft.v1.";

/// An extension of a request whose client compresses its messages.
#[derive(Clone, Copy)]
pub struct CompressedRequest;

/// Whether a path (`/package.Service/Method`) belongs to Weft's own API.
pub fn is_builtin_path(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/')).map_or("", |(service, _)| service);
    service.starts_with(OWN_PACKAGE) || is_service(service)
}

/// Rejects a request to Weft's own API from a caller without access to it. Health checks and reflection are open to everyone.
///
/// # Errors
/// Returns the error of `Authenticator::check_method`.
pub fn check_known(access: &Authenticator, caller: &Caller, path: &str) -> Result<(), Error> {
    let is_api = || path.strip_prefix('/').is_some_and(|path| path.starts_with(OWN_PACKAGE));
    if access.is_enforced() && is_api() {
        access.check_method(caller, path.rsplit('/').next().unwrap_or_default())
    } else {
        Ok(())
    }
}

/// Whether the node itself implements the service with this full name.
pub fn is_service(name: &str) -> bool {
    SERVICES.contains(&name)
}

/// Serves one request, until its response is sent, its client disconnects or its deadline passes.
pub(super) async fn serve(
    listener: Arc<ListenerState>,
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    caller: Caller,
    remote: SocketAddr,
) {
    let timeout = http2::grpc_timeout(request.headers());
    let path = request.uri().path().to_owned();
    let bytes_max = listener.config.message_bytes_max.as_u64();
    let is_compressed = path == PUBLISH_STREAM && gzip::take_encoding(request.headers_mut());
    if is_compressed {
        request.extensions_mut().insert(CompressedRequest);
    }
    let gzip = is_compressed.then(|| GzipMessages::new(bytes_max, &listener.budget));
    let messages = MessageLimiter::new(&path, bytes_max, &listener.budget);
    let messages = SplitMessages::new(&path, messages);
    let refused = listener.metrics.messages_refused.clone();
    let mut request = request.map(|stream| H2RequestBody::new(stream, gzip, messages, refused));
    request.extensions_mut().insert(caller);
    request.extensions_mut().insert(remote);
    let mut routes = listener.routes.clone();
    let responding = async {
        let response = {
            let mut response = pin!(routes.call(request));
            std::future::poll_fn(|cx| match response.as_mut().poll(cx) {
                Poll::Ready(Ok(response)) => Poll::Ready(Some(response)),
                // Cancel the request if the client resets the stream.
                Poll::Pending => respond.poll_reset(cx).map(|_| None),
            })
            .await
        };
        match response {
            Some(response) => {
                body::send(clarify_error(response, &path), &mut respond, listener.config.stream_write_timeout).await
            }
            None => Ok(()),
        }
    };
    let outcome = match timeout {
        None => responding.await,
        Some(timeout) => match tokio::time::timeout(timeout, responding).await {
            Ok(outcome) => outcome,
            Err(_) => {
                // If the response headers have already been sent, the stream can only be reset.
                if respond.send_response(deadline_exceeded().into_http::<()>(), true).is_err() {
                    respond.send_reset(h2::Reason::CANCEL);
                }
                return;
            }
        },
    };
    if outcome == Err(BodySendError::Stalled) {
        listener.metrics.stalled.inc();
        if path == SUBSCRIBE_PATH {
            listener.metrics.slow_consumers.inc();
        }
        respond.send_reset(h2::Reason::CANCEL);
    }
}

/// The status of a request whose deadline has passed.
pub fn deadline_exceeded() -> Status {
    weft_api::status(weft_api::error(ErrorCode::Deadline, "the request's deadline (grpc-timeout) was exceeded"))
}

/// Improves two of tonic's errors: names the path of an unknown method, and reports an undecodable request as a client error.
pub fn clarify_error(mut response: Response<Body>, path: &str) -> Response<Body> {
    /// The prefix of prost's decode errors.
    const UNREADABLE: &str = "failed to decode Protobuf message: ";
    let headers = response.headers_mut();
    if !headers.contains_key("grpc-status") {
        return response;
    }
    let Some(status) = Status::from_header_map(headers) else { return response };
    let path = names::shown(path);
    let clarified = match (status.code(), status.message().strip_prefix(UNREADABLE)) {
        (Code::Unimplemented, None) if status.message().is_empty() => {
            Status::unimplemented(format!("this node's API has no method {path}"))
        }
        (Code::Internal, Some(reason)) => {
            let message = format!("the request is not a valid message for {path}: {reason}");
            weft_api::status(weft_api::error(ErrorCode::InvalidArgument, message))
        }
        _ => return response,
    };
    // This fails only if the message is not a valid header value, which percent-encoding rules out.
    let _ = clarified.add_header(headers);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_builtin_paths_from_proxied_ones() {
        let own = [
            "/weft.v1.Events/Publish",
            "/grpc.reflection.v1alpha.ServerReflection/X",
            "/weft.v1.Nothing/X",
            "/grpc.health.v1.Health/Check",
        ];
        let calls =
            ["/shop.Cart/Get", "/weft.v1.Events", "/weft.v1x.Events/Get", "", "*", "//", "/grpc.health.v1/Check"];
        assert!(own.iter().all(|path| is_builtin_path(path)));
        assert!(!calls.iter().any(|path| is_builtin_path(path)));
    }
}
