//! Proxies HTTP/1.1 requests and WebSockets to instances, with one request per connection at a time.

pub(crate) mod bodies;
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

use http::HeaderName;

pub use head::HttpRequest;
pub use hop_by_hop::strip_hop_by_hop;
pub use pool::Http1Pool;

/// The header with the client's timeout, such as `1500ms` or `5s`. The instance receives the remaining time.
pub const TIMEOUT: HeaderName = HeaderName::from_static("weft-timeout");
