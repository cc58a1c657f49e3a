//! Rejects requests to a gRPC path that are not gRPC. The error is an HTTP status, because such a client does not read gRPC
//! statuses.
//!
//! Source: the gRPC over HTTP/2 specification, "Requests"; RFC 9110 §9.1 and §15.5.6.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use weft_cluster_registry::registry::names;
use weft_proto::v1::ErrorCode;

/// Whether a request goes to the gRPC handling, which serves or rejects it.
///
/// That is the case for a gRPC content type, for a gRPC-like path unless `matches_http_service` claims it, and for
/// CONNECT, which is always rejected.
pub(super) fn is_for_grpc<T>(request: &Request<T>, matches_http_service: impl FnOnce(&Request<T>) -> bool) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
    request.method() == Method::CONNECT
        || is_grpc(content_type)
        || is_grpc_path(request.uri().path()) && !is_grpc_web(content_type) && !matches_http_service(request)
}

/// Whether a request's client reads gRPC statuses.
pub(super) fn has_grpc_content_type<T>(request: &Request<T>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|value| is_grpc(value.as_bytes()))
}

/// Whether `path` has the form `/package.Service/Method`. A service without a package is recognized only by its content
/// type.
fn is_grpc_path(path: &str) -> bool {
    let parts = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    parts.is_some_and(|(service, method)| service.contains('.') && !method.is_empty() && !method.contains('/'))
}

/// Whether this is gRPC-Web, which the HTTP frontend serves.
fn is_grpc_web(content_type: &[u8]) -> bool {
    const GRPC_WEB: &[u8] = b"application/grpc-web";
    content_type.get(..GRPC_WEB.len()).is_some_and(|start| start.eq_ignore_ascii_case(GRPC_WEB))
}

/// The prefix of a gRPC request's content type.
const GRPC: &[u8] = b"application/grpc";

/// Returns the error response if `request` is not valid gRPC. The body and the gRPC status contain the same message.
pub(super) fn rejection<T>(request: &Request<T>) -> Option<Response<Bytes>> {
    let (code, message) = find_violation(request)?;
    let text = if request.method() == Method::HEAD { Bytes::new() } else { format!("{message}\n").into() };
    let mut response =
        weft_api::status(weft_api::error(ErrorCode::InvalidArgument, message)).into_http::<()>().map(|()| text);
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if code == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    }
    Some(response)
}

fn find_violation<T>(request: &Request<T>) -> Option<(StatusCode, String)> {
    let method = request.method();
    if method == Method::CONNECT {
        return Some((
            StatusCode::NOT_IMPLEMENTED,
            "the method is CONNECT, but a node does not support tunnels".into(),
        ));
    }
    if method != Method::POST {
        let method = names::shown(method.as_str());
        return Some((
            StatusCode::METHOD_NOT_ALLOWED,
            format!("the method is {method}, but gRPC requests must use POST"),
        ));
    }
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
    if is_grpc(content_type) {
        return None;
    }
    let content_type = names::shown(&String::from_utf8_lossy(content_type));
    let message = format!("the content type is {content_type}, but gRPC requests must use application/grpc");
    Some((StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
}

/// Whether this is `application/grpc`, optionally with a message format (`+proto`) or parameters.
fn is_grpc(content_type: &[u8]) -> bool {
    let rest = content_type.get(GRPC.len()..).filter(|_| content_type[..GRPC.len()].eq_ignore_ascii_case(GRPC));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';' | b' ')))
}
