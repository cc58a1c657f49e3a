//! Headers: their sizes, and those that no call takes along.
//!
//! What is larger than h2's own limit it cuts off, and of trailers it says nothing about that. So that limit is set where
//! nothing should come, and the limits of the configuration are kept by who takes the headers.

use http::header::{self, HeaderName};
use http::{HeaderMap, Request, Uri};

/// Headers of an HTTP/1.1 request that are for its connection: HTTP/2 refuses them, or has them elsewhere.
pub const OF_CONNECTION: [HeaderName; 8] = [
    header::CONNECTION,
    header::EXPECT,
    header::HOST,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
];

/// What a header counts beside its name and its value.
const BESIDE_BYTES: usize = 32;

/// Bytes of headers as HTTP/2 counts them: names, values and 32 for each.
///
/// Source: RFC 9113 §6.5.2.
pub fn list_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + BESIDE_BYTES).sum()
}

/// The same with what stands before the headers of a request: where it goes.
pub fn request_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
    let path = uri.path_and_query().map_or(0, |path| path.as_str().len());
    let authority = uri.authority().map_or(0, |authority| authority.as_str().len());
    path + authority + list_bytes(headers)
}

/// Bytes of all that a request begins with, as its receiver counts them: `:method`, `:scheme`, `:path` and `:authority` are
/// headers, too.
pub fn sent_bytes(request: &Request<()>) -> usize {
    const NAMES: usize = ":method".len() + ":scheme".len() + ":path".len() + ":authority".len();
    let scheme = request.uri().scheme_str().map_or(0, str::len);
    NAMES
        + 4 * BESIDE_BYTES
        + request.method().as_str().len()
        + scheme
        + request_bytes(request.uri(), request.headers())
}
