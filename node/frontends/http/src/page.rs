//! The client port's index page, and the errors for unmatched paths and methods.

use axum::Extension;
use axum::response::{IntoResponse, Response};
use http::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::uri::Scheme;
use http::{Method, StatusCode, Uri};
use weft_api::Problem;
use weft_cluster_registry::registry::names::shown;
use weft_telemetry::version;

/// `GET /`.
pub(super) async fn index(scheme: Option<Extension<Scheme>>, headers: HeaderMap) -> Response {
    let is_encrypted = scheme.is_some_and(|Extension(scheme)| scheme == Scheme::HTTPS);
    let (kind, page) = match header(&headers, ACCEPT.as_str()).contains("text/html") {
        true => ("text/html; charset=utf-8", html(is_encrypted)),
        false => ("text/plain; charset=utf-8", plain(is_encrypted)),
    };
    ([(CONTENT_TYPE, HeaderValue::from_static(kind))], page).into_response()
}

/// Returns the error for an unmatched path, with a hint if the request looks like gRPC.
pub(super) async fn not_found(uri: Uri, headers: HeaderMap) -> Problem {
    let kind = header(&headers, CONTENT_TYPE.as_str());
    if kind.starts_with("application/grpc-web") {
        return Problem::from_http_status(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "gRPC-Web is not supported at this path: use gRPC over HTTP/2",
        );
    }
    if kind.starts_with("application/grpc") {
        let message = "gRPC needs HTTP/2: connect without an HTTP/1.1 proxy";
        return Problem::from_http_status(StatusCode::HTTP_VERSION_NOT_SUPPORTED, message);
    }
    Problem::from_http_status(
        StatusCode::NOT_FOUND,
        format!("there is nothing at {}: no route or HTTP service matches; see GET / for the paths", shown(uri.path())),
    )
}

/// Handles a method that the path does not support. The router adds the `Allow` header.
pub(super) async fn method_not_allowed(method: Method, uri: Uri) -> Response {
    if method == Method::OPTIONS {
        return StatusCode::NO_CONTENT.into_response();
    }
    let message = format!(
        "{} does not support {}: see the Allow header for the supported methods",
        shown(uri.path()),
        shown(method.as_str())
    );
    Problem::from_http_status(StatusCode::METHOD_NOT_ALLOWED, message).into_response()
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn plain(is_encrypted: bool) -> String {
    let version = version();
    let flags = if is_encrypted { "-cacert FILE" } else { "-plaintext" };
    format!(
        "This is Weft {version}: a node's client port.\n\n\
         It serves gRPC and HTTP. On this node, as on every node of the cluster:\n\
         \x20 - applications publish and handle events          weft publish TOPIC --data hello\n\
         \x20 - applications call each other's gRPC services    weft service list\n\
         \x20 - Weft's own API (package weft.v1) supports gRPC reflection and health:\n\
         \x20     grpcurl {flags} HOST:PORT list\n\
         \x20 - the HTTP API is at /v1/topics, /v1/services, /v1/topics/TOPIC/events and files, and more: see /v1/openapi.json\n\n\
         The admin port (7403 by default) serves /console /livez /readyz /metrics /debug/view\n"
    )
}

fn html(is_encrypted: bool) -> String {
    let escaped = plain(is_encrypted).replace('&', "&amp;").replace('<', "&lt;");
    format!("<!doctype html><html lang=en><meta charset=utf-8><title>Weft</title><pre>{escaped}</pre></html>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_browser_gets_html_and_others_text() {
        for (accept, start) in [("text/html,*/*", "<!doctype html>"), ("*/*", "This is Weft")] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            let page = axum::body::to_bytes(index(None, headers).await.into_body(), 1 << 16).await.unwrap();
            assert!(page.starts_with(start.as_bytes()), "{page:?}");
        }
    }

    #[tokio::test]
    async fn unmatched_requests_get_a_hint() {
        let cases = [
            ("", 404, "GET /"),
            ("application/grpc", 505, "needs HTTP/2"),
            ("application/grpc-web+proto", 415, "gRPC-Web"),
        ];
        for (kind, status, part) in cases {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(kind))]);
            let problem = not_found(Uri::from_static("/shop.Cart/Get"), headers).await;
            assert_eq!(problem.status(), status);
            assert!(problem.json()["detail"].as_str().unwrap().contains(part), "{kind}");
        }
    }
}
