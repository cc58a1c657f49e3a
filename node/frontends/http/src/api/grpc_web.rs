//! gRPC-Web, the variant of gRPC for browsers that carries trailers in the body.

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Version};
use tonic_web::GrpcWebLayer;
use tower::{Layer, ServiceExt};
use weft_net::http2::headers::CONNECTION_HEADERS;

use super::Node;
use super::errors::JsonApiError;

/// The prefix of a gRPC-Web request's content type.
const GRPC_WEB: &[u8] = b"application/grpc-web";

/// Whether a request is gRPC-Web.
pub(super) fn is_grpc_web(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map_or(&b""[..], |kind| kind.as_bytes());
    kind.get(..GRPC_WEB.len()).is_some_and(|start| start.eq_ignore_ascii_case(GRPC_WEB))
}

/// Serves a gRPC-Web request for a built-in or a user's service. The body is buffered, since browsers send only one
/// message.
pub(super) async fn handle(node: &Node, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    CONNECTION_HEADERS.iter().for_each(|name| drop(head.headers.remove(name)));
    head.version = Version::HTTP_2;
    let body = match node.read_body(body).await {
        Ok(body) => body,
        Err(problem) => return problem.into_response(),
    };
    let request = Request::from_parts(head, Body::from(body.bytes.clone()));
    match GrpcWebLayer::new().layer(node.grpc.clone()).oneshot(request).await {
        Ok(response) => response.map(Body::new),
        Err(status) => JsonApiError::from(status).into_response(),
    }
}
