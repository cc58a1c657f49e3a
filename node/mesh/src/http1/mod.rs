//! Proxies HTTP/1.1 requests and WebSockets to instances, with one request per connection at a time.

pub(super) mod bodies;
mod connection;
mod exchange;
mod handshakes;
mod head;
mod hop_by_hop;
mod instance_io;
mod interim;
mod keep_alive;
mod pool;
mod request_body;
mod reserve;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod trusted;
mod upgrade;

use http::{Extensions, HeaderName};
use weft_cluster_base::Feature;
use weft_net::http1::RawTarget;

pub use head::HttpRequest;
pub use hop_by_hop::strip_hop_by_hop;
pub use pool::Http1Pool;

use super::{CallProxy, CallRouter};

/// The header with the client's timeout, such as `1500ms` or `5s`. The instance receives the remaining time.
pub const TIMEOUT: HeaderName = HeaderName::from_static("weft-timeout");

impl CallProxy<Http1Pool> {
    /// Removes a request's [`RawTarget`] unless every node can receive it. The instance then gets the escaped target.
    pub fn restrict_to_feature_level(&self, extensions: &mut Extensions) {
        if extensions.get::<RawTarget>().is_some() && !self.router.has_http_extensions() {
            extensions.remove::<RawTarget>();
        }
    }
}

impl CallRouter {
    /// Returns whether every node understands raw request targets and interim responses on links.
    pub(super) fn has_http_extensions(&self) -> bool {
        self.view.borrow().registry.supports(Feature::HttpExtensions)
    }
}
