//! Header sizes, and the hop-by-hop headers that are not proxied.
//!
//! The h2 crate truncates headers over its own limit, and does so silently for trailers. That limit is therefore set out of
//! reach, and the code that receives headers enforces the configured limits.

use http::header::{self, HeaderName};
use http::{HeaderMap, Request, Uri};

/// Connection-specific HTTP/1.1 request headers, which HTTP/2 forbids or represents differently.
pub const CONNECTION_HEADERS: [HeaderName; 8] = [
    header::CONNECTION,
    header::EXPECT,
    header::HOST,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
];

/// The overhead that HTTP/2 counts for each header, in addition to its name and value.
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Returns the size of headers as HTTP/2 counts it: names, values and 32 bytes per header.
///
/// Source: RFC 9113 §6.5.2.
pub fn list_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES).sum()
}

/// Returns [`list_bytes`] plus the size of the request's path and authority.
pub fn request_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
    let path = uri.path_and_query().map_or(0, |path| path.as_str().len());
    let authority = uri.authority().map_or(0, |authority| authority.as_str().len());
    path + authority + list_bytes(headers)
}

/// Returns the size of a request's headers as the receiver counts it, including `:method`, `:scheme`, `:path` and `:authority`.
pub fn sent_bytes(request: &Request<()>) -> usize {
    const NAMES: usize = ":method".len() + ":scheme".len() + ":path".len() + ":authority".len();
    let scheme = request.uri().scheme_str().map_or(0, str::len);
    NAMES
        + 4 * HEADER_OVERHEAD_BYTES
        + request.method().as_str().len()
        + scheme
        + request_bytes(request.uri(), request.headers())
}
