//! Calls gRPC services by name, through the same path as JSON calls.

use axum::Router;
use axum::body::{Body, to_bytes};
use http::Request;
use http::header::{ACCEPT, CONTENT_TYPE};
use serde_json::Value;
use tower::ServiceExt;
use weft_api::{Problem, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names::shown;
use weft_proto::v1::{Error, ErrorCode};
use weft_thrift::CallResult;

use super::names::{Names, QualifiedName};

const JSON: &str = "application/json";

/// Builds the JSON request for `method`, such as `shop.Cart/Get` or `namespace/shop.Cart/Get`.
///
/// # Errors
/// Fails if `method` is not a valid gRPC method name.
pub(super) fn request(names: &Names, method: &str, json: String, timeout_ms: u32) -> Result<Request<Body>, Error> {
    let invalid = || {
        let message = format!(
            "method is {}: use a gRPC method such as shop.Cart/Get; call Thrift services with their own clients",
            shown(method)
        );
        error(ErrorCode::InvalidArgument, message)
    };
    let (service, method) = method.rsplit_once('/').ok_or_else(invalid)?;
    let QualifiedName { namespace, name: service } = names.read(service);
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"._-".contains(&it));
    if ![namespace.as_str(), service.as_str(), method].into_iter().all(is_name) {
        return Err(invalid());
    }
    let timeout = if timeout_ms > 0 { format!("&timeout={timeout_ms}ms") } else { String::new() };
    let request = Request::post(format!("/v1/call/{service}/{method}?namespace={namespace}{timeout}"));
    request.header(CONTENT_TYPE, JSON).header(ACCEPT, JSON).body(Body::from(json)).map_err(|_| invalid())
}

/// Sends the request. Any gRPC status from the service, including an error, is returned as a `CallResult`.
///
/// # Errors
/// Returns Weft's own errors.
pub(super) async fn send(json: Router, caller: Caller, mut request: Request<Body>) -> Result<CallResult, Error> {
    request.extensions_mut().insert(caller);
    let Ok(response) = json.oneshot(request).await;
    let (head, body) = response.into_parts();
    // The body is already buffered, and limited by `api.message_bytes_max`.
    let body = to_bytes(body, usize::MAX).await.map_err(|cause| error(ErrorCode::OutcomeUnknown, cause.to_string()))?;
    if head.status.is_success() {
        let json = String::from_utf8_lossy(&body).into_owned();
        return Ok(CallResult { json, status: "OK".into(), detail: String::new() });
    }
    let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
    match (Problem::read(&problem), problem["code"].as_str(), problem["detail"].as_str()) {
        (Some(own), ..) => Err(own),
        (None, Some(status), Some(detail)) => {
            Ok(CallResult { json: String::new(), status: status.into(), detail: detail.into() })
        }
        _ => Err(error(ErrorCode::Internal, format!("the call failed with HTTP status {}", head.status))),
    }
}
