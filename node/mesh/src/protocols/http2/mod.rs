//! Proxies gRPC over HTTP/2: multiplexed connections to instances, and validation of responses.

mod body;
mod connect;
mod connection;
mod connections;
mod exchange;
mod failure;
mod head;
pub(crate) mod pool;
mod read_ahead;
mod request;
mod response;
pub(crate) mod unary;

use h2::RecvStream;
use weft_net::http2::hops;

use super::http2::pool::Http2Pool;
use crate::CallProxy;
use crate::config::HOPS_MOST;
use body::H2Source;

const _: () = assert!(HOPS_MOST <= hops::HOPS_MAX);

impl CallProxy<Http2Pool> {
    /// Wraps the body of a client's request.
    pub fn source(&self, body: RecvStream) -> H2Source {
        H2Source::new(body, &self.router.shared.unread, failure::of_client)
    }
}
