//! Builds the headers of a gRPC request to an instance.

use std::time::Duration;

use http::uri::Scheme;
use http::{Method, Request, Uri};
use weft_net::endpoint::InstanceEndpoint;
use weft_net::http2::timeout;

/// Builds the request for an instance from the client's headers. `left` is the time until the deadline.
pub(super) fn to_instance(head: &Request<()>, left: Option<Duration>, endpoint: &InstanceEndpoint) -> Request<()> {
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.headers_mut() = head.headers().clone();
    if let Some(left) = left {
        request.headers_mut().insert(timeout::NAME, timeout::write(left));
    }
    *request.uri_mut() = uri_for(head.uri(), endpoint);
    request
}

/// Returns the client's URI with the scheme that the instance uses, and with the instance's address if it has no
/// authority.
fn uri_for(uri: &Uri, endpoint: &InstanceEndpoint) -> Uri {
    let scheme = if endpoint.tls && !endpoint.is_agent() { Scheme::HTTPS } else { Scheme::HTTP };
    if uri.scheme() == Some(&scheme) {
        return uri.clone();
    }
    let mut parts = uri.clone().into_parts();
    parts.scheme = Some(scheme);
    if parts.authority.is_none() {
        parts.authority = endpoint.address.parse().ok();
    }
    Uri::from_parts(parts).unwrap_or_else(|_| uri.clone())
}
