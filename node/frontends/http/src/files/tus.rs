//! The parts of tus 1.0 that apply to every request: version negotiation, feature discovery and method override.
//!
//! Source: <https://tus.io/protocols/resumable-upload>.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use weft_api::Problem;
use weft_cluster_registry::registry::names::shown;

use crate::request::invalid;

/// The version that a request or response uses.
pub(super) const TUS_RESUMABLE: HeaderName = HeaderName::from_static("tus-resumable");
/// The supported versions.
pub(super) const TUS_VERSION: HeaderName = HeaderName::from_static("tus-version");
/// The supported extensions.
pub(super) const TUS_EXTENSION: HeaderName = HeaderName::from_static("tus-extension");
/// The maximum size of a file in bytes.
pub(super) const TUS_MAX_SIZE: HeaderName = HeaderName::from_static("tus-max-size");
const METHOD_OVERRIDE: HeaderName = HeaderName::from_static("x-http-method-override");

pub(super) const VERSION: HeaderValue = HeaderValue::from_static("1.0.0");
const EXTENSIONS: HeaderValue = HeaderValue::from_static("creation,creation-with-upload,creation-defer-length");
/// The headers of unsupported extensions, each with its extension and the remedy. Ignoring one would store different
/// data than the client intends.
const UNSUPPORTED: [(&str, &str, &str); 2] = [
    ("upload-concat", "concatenation", "disable parallel uploads in the client"),
    ("upload-checksum", "checksum", "disable checksums in the client, and compare the file's SHA-256 instead"),
];

/// Adds the headers that describe this server. Must wrap the CORS layer, which responds to `OPTIONS` itself.
pub(super) async fn advertise(State(file_bytes_max): State<u64>, request: Request, next: Next) -> Response {
    let is_discovery = request.method() == Method::OPTIONS;
    let is_tus = request.headers().contains_key(TUS_RESUMABLE);
    let mut response = next.run(request).await;
    let is_wrong_version = is_tus && response.status() == StatusCode::PRECONDITION_FAILED;
    let headers = response.headers_mut();
    if is_discovery || is_tus {
        headers.insert(TUS_RESUMABLE, VERSION);
    }
    if is_discovery || is_wrong_version {
        headers.insert(TUS_VERSION, VERSION);
        headers.insert(TUS_EXTENSION, EXTENSIONS);
        headers.insert(TUS_MAX_SIZE, file_bytes_max.into());
    }
    response
}

/// Applies `X-HTTP-Method-Override`, and rejects unsupported versions and extensions. Must run before the method is routed.
pub(super) async fn negotiate(mut request: Request, next: Next) -> Response {
    if let Some(method) = request.headers().get(METHOD_OVERRIDE).filter(|_| request.method() != Method::OPTIONS) {
        match Method::from_bytes(method.as_bytes()) {
            Ok(method) => *request.method_mut() = method,
            Err(_) => return invalid(format!("the header {METHOD_OVERRIDE} is not an HTTP method")).into_response(),
        }
    }
    match check(request.method(), request.headers()) {
        Ok(()) => next.run(request).await,
        Err(problem) => problem.into_response(),
    }
}

fn check(method: &Method, headers: &HeaderMap) -> Result<(), Problem> {
    if method == Method::OPTIONS {
        return Ok(());
    }
    if let Some(version) = headers.get(TUS_RESUMABLE).filter(|version| **version != VERSION) {
        let version = shown(&String::from_utf8_lossy(version.as_bytes()));
        let message = format!("tus version {version} is not supported: use 1.0.0");
        return Err(Problem::from_http_status(StatusCode::PRECONDITION_FAILED, message));
    }
    if let Some((_, extension, remedy)) = UNSUPPORTED.iter().find(|(header, ..)| headers.contains_key(*header)) {
        return Err(invalid(format!("the tus extension {extension} is not supported: {remedy}")));
    }
    Ok(())
}
