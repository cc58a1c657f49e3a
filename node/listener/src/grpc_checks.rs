//! Rejects requests to a gRPC path that are not gRPC. The error is an HTTP status, because such a client does not read gRPC
//! statuses.
//!
//! Source: the gRPC over HTTP/2 specification, "Requests"; RFC 9110 §9.1 and §15.5.6.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use weft_cluster_registry::registry::names;
use weft_proto::v1::ErrorCode;

/// Whether a request is one of gRPC, or is refused as one: by its content type, or by a path as only gRPC has them,
/// unless an HTTP service `takes` it. A tunnel nobody has here.
pub(super) fn is_for_grpc<T>(request: &Request<T>, takes: impl FnOnce(&Request<T>) -> bool) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
    request.method() == Method::CONNECT
        || is_grpc(content_type)
        || is_grpc_path(request.uri().path()) && !is_grpc_web(content_type) && !takes(request)
}

/// `/package.Service/Method`. A service without a package is known by the content type alone.
fn is_grpc_path(path: &str) -> bool {
    let parts = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    parts.is_some_and(|(service, method)| service.contains('.') && !method.is_empty() && !method.contains('/'))
}

/// gRPC for browsers is HTTP that is translated.
fn is_grpc_web(content_type: &[u8]) -> bool {
    const GRPC_WEB: &[u8] = b"application/grpc-web";
    content_type.get(..GRPC_WEB.len()).is_some_and(|start| start.eq_ignore_ascii_case(GRPC_WEB))
}

/// What the content type of every gRPC request begins with.
const GRPC: &[u8] = b"application/grpc";

/// The answer to a request that no gRPC server serves; none if it may be one. Its text and its gRPC status say the same.
pub(super) fn refusal<T>(request: &Request<T>) -> Option<Response<Bytes>> {
    let (code, message) = wrong(request)?;
    let text = if request.method() == Method::HEAD { Bytes::new() } else { format!("{message}\n").into() };
    let mut refusal =
        weft_api::status(weft_api::error(ErrorCode::InvalidArgument, message)).into_http::<()>().map(|()| text);
    *refusal.status_mut() = code;
    refusal.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if code == StatusCode::METHOD_NOT_ALLOWED {
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    }
    Some(refusal)
}

fn wrong<T>(request: &Request<T>) -> Option<(StatusCode, String)> {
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

/// "application/grpc", alone, with the form of its messages ("+proto") or with parameters (";").
fn is_grpc(content_type: &[u8]) -> bool {
    let rest = content_type.get(GRPC.len()..).filter(|_| content_type[..GRPC.len()].eq_ignore_ascii_case(GRPC));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';' | b' ')))
}
