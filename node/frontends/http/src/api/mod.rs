//! The JSON API. Each request becomes an in-process gRPC request, so both APIs share validation, limits and errors.
//!
//! The route table is in `weft_transcode::weft`.

mod call;
mod errors;
mod grpc_web;
mod invoke;
pub(crate) mod queued;
mod response;
mod value_limit;

use std::sync::LazyLock;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Method, StatusCode};
use prost_reflect::DescriptorPool;
use serde_json::Value;
use weft_api::Problem;
use weft_cluster_registry::registry::names::shown;
use weft_telemetry::version;
use weft_transcode::{Api, RouteError, document, weft};

pub(super) use call::call;

use self::errors::JsonApiError;
use super::{HttpState as Node, page};

/// The parts of the OpenAPI document that the route table lacks: its header, the error schema, and this frontend's own routes.
const REST: &str = include_str!("openapi.json");

/// The route table. Its descriptors take several MiB, so it is built at the first request.
static TABLE: LazyLock<Api> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("the built-in descriptors are valid");
    Api::new(&pool, weft::PACKAGE, weft::ROUTES).expect("the routes match the built-in descriptors")
});

/// The OpenAPI document.
static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let mut rest: Value = serde_json::from_str(REST).expect("openapi.json is valid");
    rest["info"]["version"] = version().into();
    document(&TABLE, rest).to_string()
});

/// `GET /v1/openapi.json`.
pub(super) async fn openapi() -> Response {
    ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], DOCUMENT.as_str()).into_response()
}

/// The fallback handler: serves gRPC-Web and the paths of the route table, and otherwise returns 404 or 405.
pub(super) async fn fallback(State(node): State<Node>, request: Request) -> Response {
    if grpc_web::is_grpc_web(request.headers()) {
        return grpc_web::handle(&node, request).await;
    }
    let head = request.method() == Method::HEAD;
    let method = if head { "GET" } else { request.method().as_str() };
    let found = TABLE.find(method, request.uri().path());
    let found = match found {
        Ok(found) => found,
        Err(RouteError::Path) => {
            return page::not_found(request.uri().clone(), request.headers().clone()).await.into_response();
        }
        Err(RouteError::Method(allowed)) => return not_allowed(&request, &allowed),
    };
    let response = response::handle_route(&node, &found, request).await.unwrap_or_else(JsonApiError::into_response);
    if head { response.map(|_| axum::body::Body::empty()) } else { response }
}

fn not_allowed(request: &Request, allowed: &[&str]) -> Response {
    let method = shown(request.method().as_str());
    let path = shown(request.uri().path());
    let allowed = allowed.join(", ");
    let message = format!("{path} does not support {method}: use {allowed}");
    let mut response = Problem::from_http_status(StatusCode::METHOD_NOT_ALLOWED, message).into_response();
    response.headers_mut().insert(ALLOW, HeaderValue::try_from(allowed).expect("the table's methods are plain text"));
    response
}

/// Checks that a non-empty body has a JSON content type and is within the limit on values.
///
/// Requiring the content type prevents cross-site request forgery: browsers send it cross-origin only after a
/// preflight, and an HTML form cannot set it.
fn check_json(headers: &HeaderMap, body: &[u8]) -> Result<(), Problem> {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let media = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if body.is_empty() || media == "application/json" || media.ends_with("+json") {
        return Ok(value_limit::check(body)?);
    }
    let kind = if kind.is_empty() { "missing".into() } else { shown(kind) };
    let message = format!("the content type is {kind}: send application/json (curl does so with --json)");
    Err(Problem::from_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
}

#[cfg(test)]
mod tests;
