//! The stylesheet, script and icon. They are embedded in the binary, so pages load nothing from other hosts.

use bytes::Bytes;
use http::Response;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http_body_util::{BodyExt, Full};
use weft_batch::key_hash;

use crate::query::Query;
use crate::{Body, ROOT};

struct Asset {
    name: &'static str,
    kind: &'static str,
    text: &'static str,
}

const ASSETS: [Asset; 3] = [
    Asset { name: "console.css", kind: "text/css; charset=utf-8", text: include_str!("assets/console.css") },
    Asset { name: "console.js", kind: "text/javascript; charset=utf-8", text: include_str!("assets/console.js") },
    Asset { name: "icon.svg", kind: "image/svg+xml", text: include_str!("assets/icon.svg") },
];

/// Returns an asset's URL. It contains a hash of the content, so browsers may cache the asset indefinitely.
pub(crate) fn link(name: &str) -> String {
    let text = ASSETS.iter().find(|asset| asset.name == name).map_or("", |asset| asset.text);
    format!("{ROOT}/{name}?v={:x}", key_hash(text.as_bytes()))
}

/// Returns the asset that `query` requests, if any.
pub(crate) fn find(query: &Query) -> Option<Response<Body>> {
    let &[name] = query.segments().as_slice() else { return None };
    let asset = ASSETS.iter().find(|asset| asset.name == name)?;
    let mut response = Response::new(Full::new(Bytes::from_static(asset.text.as_bytes())).boxed_unsync());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(asset.kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("max-age=31536000, immutable"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Some(response)
}
