//! Proxies HTTP/1.1 requests and WebSockets to instances, with one request per connection at a time.

pub(super) mod bodies;
mod connection;
mod exchange;
mod head;
mod hop_by_hop;
mod instance_io;
mod interim;
mod keep_alive;
mod key;
mod pool;
mod request_body;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod trusted;
mod upgrade;

use http::header::HOST;
use http::{Extensions, HeaderMap, HeaderName, Uri};
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_routing::route;
use weft_net::http1::RawTarget;
use weft_proto::v1::{Error, ErrorCode};

pub use head::HttpRequest;
pub use hop_by_hop::strip_hop_by_hop;
pub use key::RequestKey;
pub use pool::Http1Pool;

use super::{CallProxy, CallRouter};

/// The header with the client's timeout, such as `1500ms` or `5s`. The instance receives the remaining time.
pub const TIMEOUT: HeaderName = HeaderName::from_static("weft-timeout");
/// The header with the namespace in which the service is looked up.
const NAMESPACE: HeaderName = HeaderName::from_static("weft-namespace");

/// The service that matches an HTTP request.
pub struct HttpRoute {
    /// The service's namespace.
    pub namespace: String,
    /// The service's name, such as `http:shop`.
    pub service: String,
    /// The request's key, or why it is ambiguous.
    pub key: Result<Option<RequestKey>, Box<Error>>,
}

impl CallProxy<Http1Pool> {
    /// Removes a request's [`RawTarget`] unless every node can receive it. The instance then gets the escaped target.
    pub fn restrict_to_feature_level(&self, extensions: &mut Extensions) {
        if extensions.get::<RawTarget>().is_some() && !self.router.has_http_extensions() {
            extensions.remove::<RawTarget>();
        }
    }

    /// Returns the service whose route matches a request. See `weft_cluster_routing::route::http_service`.
    pub fn find(&self, uri: &Uri, headers: &HeaderMap) -> Option<HttpRoute> {
        let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let namespace = text(NAMESPACE).unwrap_or_default();
        let host = uri.authority().map(|authority| authority.as_str()).or_else(|| text(HOST)).unwrap_or_default();
        let view = self.router.view.borrow();
        let service = route::http_service(&view.registry, namespace, host, uri.path())?;
        let record = service.record();
        let key = key::read(&view, service, uri, headers);
        Some(HttpRoute { namespace: record.namespace.clone(), service: record.name.clone(), key })
    }

    /// Repeats [`find`](Self::find) after catching up with the registry, in case the service was just registered through
    /// another node.
    ///
    /// # Errors
    /// `NOT_READY` if nothing matches and the registry's leader does not respond. `OVERLOADED` if too many calls are waiting.
    pub async fn find_newest(&self, uri: &Uri, headers: &HeaderMap) -> Result<Option<HttpRoute>, Error> {
        let is_newest = self.router.catch_up(None).await?;
        match self.find(uri, headers) {
            None if !is_newest => {
                let message =
                    "this node knows no service that matches the request, and the registry's leader is not responding";
                Err(error(ErrorCode::NotReady, message))
            }
            found => Ok(found),
        }
    }
}

impl CallRouter {
    /// Returns whether every node understands raw request targets and interim responses on links.
    pub(super) fn has_http_extensions(&self) -> bool {
        self.view.borrow().registry.supports(Feature::HttpExtensions)
    }
}
