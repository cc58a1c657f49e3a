//! Thrift: connections to an instance with one call on each, since its clients and servers cannot tell answers apart. A
//! message is written in what the instance speaks, and its answer in what the client does.

mod connection;
mod exchange;
mod head;
mod pool;

pub use head::{ThriftAnswer, ThriftRequest};
pub use pool::ThriftPool;
