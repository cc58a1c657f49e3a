//! Proxies Thrift calls, translating messages between the protocols of the client and the instance.
//!
//! Each connection carries one call at a time, because Thrift clients and servers cannot match interleaved responses.

mod connection;
mod exchange;
mod head;
mod pool;

pub use head::{ThriftAnswer, ThriftRequest};
pub use pool::ThriftPool;
